"""The version of raylm."""

__version__ = "0.10.0"
