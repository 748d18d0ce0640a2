"""Finds and reads dataset files."""
