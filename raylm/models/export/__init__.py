"""Writes trained models and adapters, reads them back, and compares them with the trainer."""
