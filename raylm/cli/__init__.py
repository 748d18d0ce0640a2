"""The `raylm` CLI. entry.py parses the command line, and the other modules each implement a group of commands."""

from raylm.cli.entry import main, parse, run_and_exit

__all__ = ["main", "parse", "run_and_exit"]
