"""The version of raylm."""

__version__ = "0.11.0"
