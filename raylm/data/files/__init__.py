"""Finds a dataset's files, and reads each row as JSON text."""
