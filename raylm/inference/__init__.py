"""Offline batch inference on Ray Data: generation with vLLM, and scoring with a reward model."""
