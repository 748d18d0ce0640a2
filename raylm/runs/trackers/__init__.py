"""Experiment tracker clients. uploader.py defines the `Tracker` protocol and the `TRACKERS` table."""
