"""Finds the test rows that a model was trained on, or nearly so."""
