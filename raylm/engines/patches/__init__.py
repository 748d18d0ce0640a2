"""Fixes for bugs of vLLM. The test of each shows when vLLM no longer needs it."""
