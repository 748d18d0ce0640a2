"""Commands that work on model weights: LoRA merging, quantization, GGUF export, Hub uploads and new tokens."""
