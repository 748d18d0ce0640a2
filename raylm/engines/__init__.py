"""Inference engines: vLLM, and llama.cpp for GGUF files.

All imports of vLLM internals and all vLLM patches live here, each with its reason, so review these files after
upgrading vLLM. Other packages import only what `vllm/__init__.py` exports, except for rollouts/weight_sync.py, which
runs in vLLM's workers. vLLM 0.32 exports none of these internals; switch to each export as it appears.
"""
