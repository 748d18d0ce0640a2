"""Helpers that know nothing about models: files, URLs, processes, devices and the Ray cluster."""
