"""Helpers that know nothing about models: processes, devices and the Ray cluster."""
