"""Finds, loads and fingerprints users' own code, such as rewards, losses and callbacks."""
