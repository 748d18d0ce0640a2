"""The one rule for copies of a user's rows: which columns they hold (columns.py), and who can read them (places.py).

Training's copies only have the columns that the model, rewards or judges use, while digests and the split still cover
the source's text. A cache is only shared for files from the Hub or the run's own bucket. What a run needs later stays
in its folder, where its workers can read it. Uploads and the inputs of `generate`, `score` and `evaluate` stay whole,
but private.
"""
