"""Checks whether the installed vLLM can run a model with adapters. models/lora/files.py checks the adapter itself."""

from collections.abc import Mapping
from typing import Any

from raylm.engines.versions import ignores_attention_adapters
from raylm.errors import ModelError
from raylm.models.files.opened import open_model
from raylm.models.lora.files import SERVE_MERGED

_WITHOUT_LORA = (
    *("BloomFor", "Cohere2Moe", "Dbrx", "FalconFor", "FalconMamba", "GPT2", "GPTJ", "Gemma3n", "LlavaOnevision"),
    *("Mamba", "StableLm", "Zamba2"),
)
"""How the names of classes begin for which vLLM has no LoRA."""


def check_vllm_lora_support(model: str, engine: Mapping[str, Any]) -> None:
    """Raises ModelError if vLLM doesn't support LoRA for a model (folder or Hub ID) with these engine arguments."""
    for name in open_model(model, engine.get("revision")).config.get("architectures") or ():
        if name.startswith(_WITHOUT_LORA) and "model_impl" not in engine:
            raise ModelError(model, f"vLLM cannot use an adapter with a {name}.", SERVE_MERGED)
        if ignores_attention_adapters(name):
            problem = f"this vLLM version would ignore an adapter's attention weights in a {name}."
            raise ModelError(model, problem, f"{SERVE_MERGED} Or use the packages from `make setup`.")
