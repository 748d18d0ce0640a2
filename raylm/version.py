"""The version of raylm."""

__version__ = "1.0.0"
