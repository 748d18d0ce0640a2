"""Workarounds for vLLM bugs. Each has a test that shows when it's no longer needed."""
