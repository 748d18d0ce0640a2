"""Packs tokenized sequences into the micro-batches of each step."""
