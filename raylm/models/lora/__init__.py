"""LoRA adapters: applying them to a model, and reading their files."""
