"""`raylm export --quantize`: writes FP8, INT8 or INT4 weights for vLLM, and measures the quality loss.

The output folder is moved into place only after Transformers reads back the expected weights. All reported numbers come
from the saved files.
"""

import json
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor, nn

from raylm.cluster.ray_jobs import exclude_from_uploads, warn_about_job_files
from raylm.config.data import DataConfig, EvalSourceConfig, SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.shared import ModelConfig
from raylm.data.sources.resolve import list_files
from raylm.data.sources.selection import select_files
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import ConfigError, DataError, ModelError
from raylm.evaluation.settings import get_row_settings
from raylm.models.export.read_back import read_back_derived
from raylm.models.export.save import check_output_folder
from raylm.models.export.shards import write_shards
from raylm.models.files.folder import (
    copy_model_files,
    has_score_head,
    list_model_files,
    read_json,
    sign_card,
    write_model_folder,
)
from raylm.models.files.weight_files import list_weight_files
from raylm.models.layerwise import run_in_fp32
from raylm.models.load import build_meta_model, check_not_quantized, load_for_sharding, load_model_config
from raylm.models.quantized_layers import dequantize_weight, find_quantized_layers
from raylm.models.rope import get_max_positions
from raylm.runs.resolve import resolve_model
from raylm.runs.run_dir import CONFIG_FILE, RunDir
from raylm.runs.storage import open_existing_run
from raylm.storage.urls import hide_secrets
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import format_count, format_percent
from raylm.weights.quantization.calibration import (
    CALIBRATION_TOKENS,
    MAX_ROW_TOKENS,
    read_dataset_rows,
    read_rollout_rows,
)
from raylm.weights.quantization.folder_loss import FolderLoss, measure_loss
from raylm.weights.quantization.gptq import quantize_gptq
from raylm.weights.quantization.int4_int8_fp8 import (
    QUANTIZATION_TYPES,
    QuantizationLayout,
    QuantizedWeight,
    build_quantization_config,
    find_linear_layers,
    plan_layout,
    round_to_nearest,
)
from raylm.weights.source import resolve_dequantized_folder

if TYPE_CHECKING:
    from transformers import PreTrainedModel

logger = logging.getLogger(__name__)

_FEW_TOKENS = CALIBRATION_TOKENS // 4
"""Number of calibration tokens below which a warning is logged."""
_LARGE_LOSS = 0.02
"""Relative increase of the loss above which a warning is logged."""
_CARD = "README.md"

QuantizeLayer = Callable[[str], QuantizedWeight]
"""Returns the quantized weight of the layer with this name."""


@dataclass(frozen=True, slots=True)
class QuantizeResult(ReadableResult):
    """A quantized model.

    Attributes:
        loss_before: The original model's loss in nats per token, as `raylm evaluate` computes it, or None.
        loss_after: The quantized model's loss, or None.
        loss_note: Which rows the losses were measured on, or why they're missing.
        kept_ratio: Fraction of the fine-tuning update that the folder keeps, from 0 (the base model) to 1. None if
            unknown, for example if raylm didn't export the model.

    Example:
        print(raylm.quantize("runs/mine", "mine-int4").loss_after)
    """

    folder: str
    type: str
    num_bytes: int
    loss_before: float | None
    loss_after: float | None
    loss_note: str
    kept_ratio: float | None


@dataclass(frozen=True, slots=True)
class _Baseline:
    """The loss before quantization. `config` and `loss` are both None if it can't be measured.

    Attributes:
        note: Which rows the loss was measured on, or why it's missing.
        config: The evaluation settings that select the rows.
    """

    note: str
    config: EvaluateConfig | None = None
    loss: FolderLoss | None = None


def run_quantization(model: str, target: Path, kind: str, data: str | None) -> QuantizeResult:
    """Quantizes a run, a folder or a Hub model into the folder `target`. Implements `raylm.quantize`.

    Args:
        kind: One of QUANTIZATION_TYPES.
        data: Dataset for INT4 calibration, and for the loss if the run has no validation set.
    """
    if kind not in QUANTIZATION_TYPES:
        raise ConfigError(
            f"type={kind}", "is not a supported quantization type.", f"Use {', '.join(QUANTIZATION_TYPES)}."
        )
    check_output_folder(target)
    if data:
        list_files([SourceConfig(path=data)], "data=")
    resolved = resolve_model(model, for_publishing=True)
    logger.info("quantizing %s", resolved)
    source = resolve_dequantized_folder(resolved, _check_architecture)
    _check_source(source)
    original = _load(source)
    layout = plan_layout(original, source, kind)
    with open_existing_run(resolved.run, [CONFIG_FILE]) if resolved.run else nullcontext() as run:
        data_config = _resolve_data_config(run, data)
        rows = []
        if kind == "int4":
            rows = _read_calibration_rows(source, data_config, None if data else run)
    baseline = _measure_baseline(source, data_config, data, kind)
    with write_model_folder(target) as folder:
        folder.mkdir()
        exclude_from_uploads(folder)
        calibrated = folder.with_name("calibrated")  # removed with the hidden folder around both
        calibrated.mkdir()
        if rows:
            calibrate(original, layout, rows, calibrated)
        quantize_layer = partial(_quantize_layer, layout, calibrated)
        _write_files(source, folder, layout, quantize_layer)
        quantized = _load(folder)
        _compare_weights(original, quantized, layout, quantize_layer)
        kept_ratio = read_back_derived(source, folder, quantized)
        before = baseline.loss.nll if baseline.loss else None
        after = measure_loss(folder, baseline.config).nll if baseline.config else None
        if after is not None and not np.isfinite(after):
            raise ModelError(model, f"has a loss of {after} with type={kind}.", "Use another type.")
        num_bytes = sum(file.stat().st_size for file in list_weight_files(folder))
        result = QuantizeResult(str(target), kind, num_bytes, before, after, baseline.note, kept_ratio)
        _write_card(source, folder, result)
    if before and after and after > (1 + _LARGE_LOSS) * before:
        advice = " type=int8 is more accurate." if kind == "int4" else ""
        logger.warning("the loss rose by %.1f%%, so completions may be worse.%s", 100 * (after / before - 1), advice)
    return result


def calibrate(
    model: "PreTrainedModel", layout: QuantizationLayout, rows: Sequence[Sequence[int]], folder: Path
) -> None:
    """Runs GPTQ on the layers in forward order, feeding each the outputs of the already quantized layers. Saves each
    layer to `folder`, so only one is in memory.

    Args:
        rows: Token ids.
    """
    image_token = getattr(model.config, "image_token_id", None)  # without pixels, it stands for nothing
    tokens = [token for row in rows for token in row if token != image_token]
    logger.info("calibrating with %s from %s", format_count(len(tokens), "token"), format_count(len(rows), "row"))
    if len(tokens) < _FEW_TOKENS:
        advice = f"Add data=FILE with at least {_FEW_TOKENS:,} tokens, or use type=int8."
        logger.warning("%s are too few for a good calibration. %s", format_count(len(tokens), "token"), advice)
    length = min(MAX_ROW_TOKENS, len(tokens), get_max_positions(model.config) or MAX_ROW_TOKENS)
    ids = torch.tensor(tokens[: len(tokens) // length * length]).view(-1, length)  # without padding

    def quantize_before_call(name: str, dtype: torch.dtype, layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        # The first token of a text can have states a thousand times as large. Without this, only it would count.
        states = torch.nn.functional.normalize(inputs[0].flatten(0, -2))
        quantized_weight = quantize_gptq(layer.weight.data, states.T @ states, layout.group_size, dtype)
        np.savez(
            folder / f"{name}.npz", codes=quantized_weight.codes.numpy(), scales=quantized_weight.scales.float().numpy()
        )
        layer.weight.data = quantized_weight.dequantize()

    with run_in_fp32(model), torch.no_grad():
        hooks = [
            layer.register_forward_pre_hook(partial(quantize_before_call, name, layer.weight.dtype))
            for name, layer in layout.layers.items()
        ]
        model.base_model(input_ids=ids, use_cache=False)
        for hook in hooks:
            hook.remove()


def _check_architecture(config: ModelConfig) -> None:
    hf_config = load_model_config(config)
    find_linear_layers(build_meta_model(config, hf_config, scores=has_score_head(hf_config.architectures)))


def _check_source(folder: Path) -> None:
    check_not_quantized(folder)
    if (folder / "modules.json").is_file():
        problem = "is a sentence-transformers model, and its pooling would be lost."
        raise ModelError(str(folder), problem, "Serve it unquantized, or use llm-compressor.")


def _load(folder: Path) -> "PreTrainedModel":
    """Returns a language model or reward model whose files are memory-mapped."""
    scores = has_score_head(read_json(folder / "config.json").get("architectures"))
    return load_for_sharding(ModelConfig(path=str(folder)), torch.device("cpu"), precision="fp32", scores=scores)


def _resolve_data_config(run: RunDir | None, data: str | None) -> DataConfig | None:
    """Returns the data configuration of the run, with `data` as its training data and with its held-out rows."""
    if run is None:
        return DataConfig(train=data) if data else None
    data_config = run.read_config().data
    if data:
        data_config = data_config.model_copy(
            update={"train": (SourceConfig(path=data),), "sample": 1.0, "max_rows": None}
        )
    warn_about_job_files(source.path for source in (*data_config.train, *data_config.eval) if source.path != data)
    return data_config


def _read_calibration_rows(folder: Path, data_config: DataConfig | None, run: RunDir | None) -> list[list[int]]:
    """Returns token IDs from the run's rollouts, falling back to the training data.

    Raises:
        ConfigError: There are no rollouts, and the training data is missing or unusable.
    """
    remedy = "Add a dataset: data=FILE. Or use type=int8, which needs none."
    rows = read_rollout_rows(run.rollouts) if run else []
    if rows:
        return rows
    if data_config is None:
        raise ConfigError(str(folder), "has no training data, which 4-bit weights need.", remedy)
    try:
        return read_dataset_rows(data_config, TokenizerSource(str(folder), str(folder)))
    except DataError as error:
        raise ConfigError(error.where, f"cannot calibrate 4-bit weights: {error.problem}", remedy) from None


def _measure_baseline(folder: Path, data_config: DataConfig | None, data: str | None, kind: str) -> _Baseline:
    """Measures the original model on the first evaluation dataset of its run, or else on `data`."""
    if data_config is None or not (data_config.eval or data):
        return _Baseline("there is no validation set. Add data=FILE.")
    if data_config.eval:
        dataset = data_config.eval[0]
    else:
        dataset = EvalSourceConfig(path=data, split=select_files(SourceConfig(path=data), "data=").split)
    config = EvaluateConfig(model=str(folder), data=[dataset], **get_row_settings(data_config))
    try:
        loss = measure_loss(folder, config)
    except (DataError, ModelError) as error:
        if data and data_config.eval:  # such as preference pairs
            return _measure_baseline(folder, data_config.model_copy(update={"eval": ()}), data, kind)
        return _Baseline(f"{error.where}: {error.problem}")
    if not np.isfinite(loss.nll):
        return _Baseline(f"the original model has a loss of {loss.nll}.")
    note = f"{format_count(loss.num_rows, 'row')} of {hide_secrets(dataset.path)}"
    if loss.max_rows:
        note += f", max_rows={loss.max_rows}"
    if loss.num_skipped:
        note += f"; {loss.num_skipped} more cannot be scored"
    if kind == "int4" and not data_config.eval:
        note += "; this is the calibration data"
    return _Baseline(note, config, loss)


def _quantize_layer(layout: QuantizationLayout, calibrated: Path, name: str) -> QuantizedWeight:
    """Returns the result of `calibrate` for a layer. Rounds 8-bit weights, and layers that text does not reach."""
    weight = layout.layers[name].weight.data
    file = calibrated / f"{name}.npz"
    if not file.is_file():
        return round_to_nearest(weight.float(), layout.kind, layout.group_size, weight.dtype)
    with np.load(file) as arrays:
        scales = torch.from_numpy(arrays["scales"]).to(weight.dtype)
        return QuantizedWeight(layout.kind, torch.from_numpy(arrays["codes"]), scales)


def _write_files(source: Path, folder: Path, layout: QuantizationLayout, quantize_layer: QuantizeLayer) -> None:
    """Writes weights and configuration, and copies the tokenizer and the other files of the model."""
    copy_model_files(source, folder)
    settings = {**read_json(source / "config.json"), "quantization_config": build_quantization_config(layout)}
    (folder / "config.json").write_text(json.dumps(settings, indent=2))
    num_bytes = sum(file.stat().st_size for file in list_weight_files(source))
    write_shards(_iterate_tensors(source, layout, quantize_layer), folder, num_bytes=num_bytes)


def _iterate_tensors(
    source: Path, layout: QuantizationLayout, quantize_layer: QuantizeLayer
) -> Iterator[tuple[str, Tensor]]:
    """Yields the tensors in a model's files, replacing the layers' tensors with their quantized versions."""
    from safetensors import safe_open

    for path in list_weight_files(source):
        with safe_open(path, framework="pt") as file:
            for key in file.keys():  # noqa: SIM118  (it is not a dictionary)
                if key in layout.layer_of_key:
                    yield from quantize_layer(layout.layer_of_key[key]).to_stored_tensors(key).items()
                else:
                    yield key, file.get_tensor(key)


def _compare_weights(
    original: "PreTrainedModel", quantized: "PreTrainedModel", layout: QuantizationLayout, quantize_layer: QuantizeLayer
) -> None:
    """Raises ModelError unless the reloaded model has the quantized weights, and the original weights elsewhere.

    This also finds a tensor that the loader has not found, because it leaves such a weight uninitialized or random.
    """
    layers = find_quantized_layers(quantized)
    remedy = "Nothing was written. Serve the model unquantized, or use llm-compressor."
    for name in sorted(layers.keys() ^ layout.layers.keys()):
        raise ModelError(original.name_or_path, f"Transformers misreads whether {name} is quantized.", remedy)
    for name, weight in original.named_parameters():
        layer = name.removesuffix(".weight")
        if layer in layers:
            is_equal = torch.equal(dequantize_weight(layers[layer]), quantize_layer(layer).dequantize())
        else:
            is_equal = torch.equal(quantized.get_parameter(name).to(weight.dtype), weight)
        if not is_equal:
            problem = f"Transformers reads different values for {name} from the quantized files."
            raise ModelError(original.name_or_path, problem, remedy)


def _write_card(source: Path, folder: Path, result: QuantizeResult) -> None:
    """Writes a card with the facts of the quantization, followed by the card that raylm wrote for the original."""
    original = (source / _CARD).read_text() if source / _CARD in list_model_files(source) else ""
    original = original.rpartition("\n<!--")[0]  # without its signature
    header = re.match(r"(---\n.*?\n---\n\n)?", original, re.DOTALL)
    assert header is not None
    facts = [f"The decoder's linear layers are quantized to {result.type}, in compressed-tensors format."]
    if result.loss_before is not None:
        facts.append(f"The loss went from {result.loss_before:.4g} to {result.loss_after:.4g} nats per token.")
    if result.kept_ratio is not None:
        facts.append(f"The model keeps {format_percent(result.kept_ratio)} of the fine-tuning update.")
    text = f"{header[0]}# {Path(result.folder).name}\n\n{' '.join(facts)}\n"
    if original:
        text += f"\nThe rest of this card describes the model before quantization.\n\n{original[header.end() :]}"
    (folder / _CARD).write_text(sign_card(text))
