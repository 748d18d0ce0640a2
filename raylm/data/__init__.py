"""Turns dataset files into batches of tokens. Start at dataset.py, which is how every command opens a dataset.

The folders follow a row's path, and each imports only from earlier ones (docs/architecture.md#inside-data).
"""
