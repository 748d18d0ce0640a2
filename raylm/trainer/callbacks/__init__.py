"""Callbacks: everything that happens around a training step. `build_callbacks` in trainer/main.py has the list."""
