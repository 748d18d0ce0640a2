"""The one rule for copies of a user's rows: which columns they hold (columns.py), and who can read them (places.py)."""
