"""Clients for experiment trackers. uploader.py has their protocol `Tracker`, and the table `TRACKERS`."""
