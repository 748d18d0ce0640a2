"""Converts rows to token IDs and loss masks."""
