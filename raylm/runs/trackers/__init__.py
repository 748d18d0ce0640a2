"""Clients for experiment trackers. Each module has a class `Tracker`, which uploader.py describes."""
