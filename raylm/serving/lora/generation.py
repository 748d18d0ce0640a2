"""Applies an adapter's sampling defaults and end tokens to its requests, so that it behaves like its merged model.

vLLM reads only the base model's generation_config.json. Changing the engine's defaults would change the base model's
replies too, and adapters can differ from each other, so the settings are applied to each request.
"""

from collections.abc import AsyncIterator
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import JsonValue

from raylm.config.serving import ModelArgs
from raylm.engines.engine_hooks import Generate, wrap_generate
from raylm.models.files.folder import read_json
from raylm.models.files.generation_config import GENERATION_FILE, add_default_sampling, list_eos_token_ids
from raylm.models.files.opened import open_model

if TYPE_CHECKING:
    from vllm import PromptType, RequestOutput, SamplingParams

    from raylm.engines.vllm_types import AsyncLLM

_SAMPLING_KEYS = frozenset({"temperature", "top_p", "top_k", "min_p", "repetition_penalty"})


class AdapterSampling:
    """The sampling defaults of a model's adapters. As with an export, defaults that are set in `engine` win."""

    def __init__(self, args: ModelArgs) -> None:
        model = open_model(args.model, args.engine.get("revision"))
        self._inherited = add_default_sampling(model.read_json(GENERATION_FILE))
        self._keys = _SAMPLING_KEYS.difference(args.engine.get("override_generation_config") or {})
        if args.engine.get("generation_config") not in (None, "auto"):
            self._keys = frozenset()

    def add_defaults(self, body: dict[str, JsonValue], adapter_folder: str) -> None:
        """Fills in the settings that a request leaves out. Raises ModelError if the adapter's file is invalid."""
        if not body.keys() & {"messages", "input", "prompt"}:
            return
        defaults = _read_settings(adapter_folder) or self._inherited  # PEFT saves no generation config
        for key in self._keys:
            if body.get(key) is None and defaults.get(key) is not None:
                body[key] = defaults[key]


def add_adapter_end_tokens(engine: "AsyncLLM") -> None:
    """Makes completions also stop at their adapter's end tokens. Not every route has a request field for them."""
    vocabulary = range(engine.model_config.get_vocab_size())  # with min_tokens, other ids could kill the engine

    def generate_until_end(
        generate: Generate, prompt: "PromptType", sampling_params: "SamplingParams", *args: Any, **kwargs: Any
    ) -> AsyncIterator["RequestOutput"]:
        if adapter := kwargs.get("lora_request"):
            listed = list_eos_token_ids(_read_settings(adapter.lora_path).get("eos_token_id"))
            end_ids = [token_id for token_id in listed if token_id in vocabulary]
            sampling_params.update_from_generation_config({"eos_token_id": end_ids})
        return generate(prompt, sampling_params, *args, **kwargs)

    wrap_generate(engine, generate_until_end)


@lru_cache(maxsize=1024)  # each version of an adapter has its own folder
def _read_settings(adapter_folder: str) -> dict[str, Any]:
    return read_json(Path(adapter_folder, GENERATION_FILE))
