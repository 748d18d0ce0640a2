"""The version of raylm."""

__version__ = "0.9.0"
