"""Hyperparameter sweeps on Ray Tune: one training run for each point of a search space."""
