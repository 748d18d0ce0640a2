"""The parts of training_steps.py."""
