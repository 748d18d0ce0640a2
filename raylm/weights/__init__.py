"""Commands on the weights of a model: LoRA merging, quantization, GGUF, hub uploads, new tokens and draft models."""
