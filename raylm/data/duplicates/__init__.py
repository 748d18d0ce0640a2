"""Finds near-duplicate rows (docs/data.md#near-duplicates).

texts.py extracts a row's prompt, words.py picks the words to compare, and minhash.py compares them. datasets.py reads
the rows, and search.py implements the search behind `raylm data stats` and `raylm evaluate`.
"""
