"""Writes models for other tools: a run's export, merged adapters, GGUF files, new tokens and Hub uploads."""
