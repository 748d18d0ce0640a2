"""Converts rows to token ids and loss masks, in Ray Data."""
