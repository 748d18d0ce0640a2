"""Starts workers on Ray Train and handles their failures."""
