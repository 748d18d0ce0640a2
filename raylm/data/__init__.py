"""Converts dataset files to batches of tokens.

A row passes through the subpackages in this order: sources (read), formats (parse), templates (render), tokenization,
batching. pipeline.py runs the first four on Ray Data.

schema.py has the types that they share, and prompts.py converts rows to prompts for inference and online RL.
duplicates finds near duplicates. The other modules implement `raylm data` and the data estimate of `raylm plan`.
"""
