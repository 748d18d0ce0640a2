"""Drift: chat requests that differ from the training rows of their model (docs/drift.md).

differences.py compares a request with an input profile (models/export/input_profile.py). monitor.py does this for the
requests of a replica, and reports.py has the ways in which the results reach the operator.
"""
