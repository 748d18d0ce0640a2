"""Adds tokens to a tokenizer and its model."""
