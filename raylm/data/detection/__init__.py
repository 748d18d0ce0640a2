"""Decides each file's columns from its first rows, and explains rows that don't fit."""
