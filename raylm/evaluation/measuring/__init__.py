"""Runs the models on the jobs, and grades each row."""
