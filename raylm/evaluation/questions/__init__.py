"""Reads tasks and datasets into an evaluation's jobs."""
