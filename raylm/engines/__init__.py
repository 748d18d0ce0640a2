"""Inference engines: vLLM, and llama.cpp for GGUF files.

Other packages import only the names that `vllm/__init__.py` exports. Every import of another module of vLLM, and every
attribute of vLLM that raylm replaces, is in this package, with its reason. Check these files after an upgrade of vLLM.
The only exception is rollouts/weight_sync.py, which runs in vLLM's workers.
"""
