"""Reads and writes checkpoint files."""
