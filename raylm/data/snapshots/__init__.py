"""Saves Python objects as files, so that every later stage only reads files."""
