"""Commands that work on model weights: LoRA merging, GGUF export, Hub uploads and new tokens."""
