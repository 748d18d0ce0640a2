"""Finds rows that nearly repeat other rows (docs/data.md#near-duplicates).

texts.py extracts the prompt of a row, words.py selects its words that are compared, and minhash.py compares them.
datasets.py reads the rows of datasets, and search.py has the search that `raylm data stats` and `raylm evaluate` use.
"""
