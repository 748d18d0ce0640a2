"""Commands that write new weights from a model: merging, quantization, GGUF, new tokens and draft models."""
