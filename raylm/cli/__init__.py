"""The `raylm` CLI. entry.py parses the command line, and the other modules each implement a group of commands."""

from raylm.cli.entry import main, parse

__all__ = ["main", "parse"]
