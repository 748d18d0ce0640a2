"""Training methods, one class each. base.py has the interface."""
