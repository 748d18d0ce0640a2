"""Commands on the weights of a model: LoRA merging, quantization, GGUF, hub uploads and new tokens."""
