"""Gives a 16-bit engine the LoRA adapter itself, instead of merged weights (weight_sync.py).

An early LoRA update is smaller than the gaps between bf16 weights, so merging would round most of it away, and rollouts
would come from a model that lags behind the trained one. The cost: vLLM generates a little slower with an adapter.
"""

import itertools
import json
import logging
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from pydantic import JsonValue

from raylm.config.train import TrainConfig
from raylm.engines.engine_hooks import Generate, wrap_generate
from raylm.engines.fp32_support import find_fp32_obstacle
from raylm.engines.lora_support import check_vllm_lora_support
from raylm.engines.vllm_engine import make_lora_request
from raylm.errors import ModelError
from raylm.models.files.opened import open_model
from raylm.models.lora import files

if TYPE_CHECKING:
    from vllm import RequestOutput

    from raylm.engines.vllm_types import AsyncLLM, LoRARequest

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ServableAdapter:
    """A run's adapter, as vLLM needs to know it.

    Attributes:
        config: The content of adapter_config.json.
        rank: The highest rank of any module.
    """

    config: Mapping[str, JsonValue]
    rank: int


@dataclass(slots=True)
class _AdapterVersion:
    step: int
    request: "LoRARequest"
    folder: TemporaryDirectory[str]
    num_requests: int = 0


def find_servable_adapter(config: TrainConfig, folder: str, *, use_gpu: bool) -> ServableAdapter | None:
    """Returns a LoRA run's adapter if it passes serving's checks. Otherwise, warns that it will be merged.

    Args:
        folder: The base model that the engine loads.
    """
    assert config.rollout is not None
    try:
        check_vllm_lora_support(folder, config.rollout.engine)
        if not use_gpu:
            files.check_cpu_lora_support(folder)
        linear = files.read_linear_shapes(folder)
        if linear is None:  # vLLM would silently skip the modules that it doesn't know
            raise ModelError(folder, "its linear modules are unknown.")
        adapter_config, shapes = _describe_adapter(config)
        return ServableAdapter(adapter_config, files.check_servable(adapter_config, shapes, "adapter", linear=linear))
    except ModelError as error:
        message = "%s: %s It's merged into 16-bit weights instead, so early rollouts lag behind training."
        if not find_fp32_obstacle(open_model(folder).config, config.rollout.engine, on_gpu=use_gpu):
            message += " To avoid that, set rollout.engine.dtype=float32."
        logger.warning(message, error.where, error.problem)
        return None


class AdapterVersions:
    """Makes each of an engine's requests use the adapter that was newest when the request began."""

    def __init__(self, engine: "AsyncLLM", adapter: ServableAdapter) -> None:
        self._engine = engine
        self._adapter = adapter
        self._versions: list[_AdapterVersion] = []
        self._ids = itertools.count(1)
        wrap_generate(engine, self._generate)

    async def load(self, checkpoint: Path, step: int) -> None:
        """Loads a checkpoint's adapter, and unloads earlier ones whose requests have ended."""
        folder = TemporaryDirectory(prefix="raylm-adapter-")
        self._write(checkpoint, Path(folder.name))
        lora_id = next(self._ids)
        request = make_lora_request(f"policy@{lora_id}", lora_id, folder.name)  # the prefix cache is keyed by name
        await self._engine.add_lora(request)
        self._versions.append(_AdapterVersion(step, request, folder))
        for version in self._versions[:-1]:
            if not version.num_requests:
                self._versions.remove(version)
                await self._engine.remove_lora(version.request.lora_int_id)
                version.folder.cleanup()

    def _write(self, checkpoint: Path, folder: Path) -> None:
        from safetensors.torch import save_file

        from raylm.runs.checkpoints.layout import read_meta
        from raylm.runs.checkpoints.reader import SavedState

        state = SavedState(checkpoint, read_meta(checkpoint))
        names = [name for name in state if name.startswith("model/")]
        tensors = {name.removeprefix("model/").replace(".default.weight", ".weight"): state[name] for name in names}
        save_file(tensors, folder / files.WEIGHTS_FILE)
        (folder / files.CONFIG_FILE).write_text(json.dumps(self._adapter.config, default=sorted))  # PEFT uses sets

    async def _generate(self, generate: Generate, *args: object, **options: object) -> "AsyncIterator[RequestOutput]":
        version = self._versions[-1]
        version.num_requests += 1
        try:
            async for output in generate(*args, **(options | {"lora_request": version.request})):
                for completion in output.outputs:  # vLLM labels the tokens with the base model's version
                    spans = completion.weight_versions or ()
                    completion.weight_versions = [replace(span, version=str(version.step)) for span in spans]
                yield output
        finally:
            version.num_requests -= 1


def _describe_adapter(config: TrainConfig) -> tuple[dict[str, JsonValue], dict[str, files.Shape]]:
    """Returns the adapter's PEFT config and its tensors' shapes, without loading any weights."""
    from peft import get_peft_model_state_dict

    from raylm.models.load import build_meta_model
    from raylm.models.lora.apply import add_lora
    from raylm.models.lora.load import continue_adapter

    base = build_meta_model(config.model)
    if config.lora.adapter:
        model = continue_adapter(base, config.lora)
    else:
        model = add_lora(base, config.lora, seed=config.run.seed, vision_tower=config.training.vision_tower)
    tensors = get_peft_model_state_dict(model, save_embedding_layers=False)
    return model.active_peft_config.to_dict(), {name: tuple(tensor.shape) for name, tensor in tensors.items()}
