"""Turns dataset files into batches of tokens.

A row passes through the subpackages in order: sources (read), formats (parse), templates (render), tokenization and
batching. pipeline.py runs the first four on Ray Data, and schema.py defines their shared types.

prompts.py turns rows into prompts for inference and online RL, layouts.py fits a run's columns to other files, and
duplicates/ finds near duplicates. The other modules implement `raylm data` and the data estimate in `raylm plan`.
"""
