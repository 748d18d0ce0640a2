"""Attention and state-space layers over packed sequences."""
