"""Helpers that know nothing about models or Ray clusters: devices, sockets and formatting."""
