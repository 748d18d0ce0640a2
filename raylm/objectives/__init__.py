"""Losses, and the forward pass that computes them."""
