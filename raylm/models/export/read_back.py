"""Reloads exported models, measures how much of the fine-tuning update they keep, and writes their verify.json.

Updates smaller than half the gap between bf16 values are rounded away, so a short or gentle run can lose most of its
update in the base model's dtype. All models here are memory-mapped and run one decoder block at a time.

Full checks typically take four forward passes: the trained model, its base, the saved model, and a pass that simulates
a 16-bit engine's rounding. For a large model, each takes minutes on a CPU, so quick checks only sample the weights.
"""

import copy
import logging
import re
import shutil
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError, first_line
from raylm.models.experts.lora import use_low_rank_products
from raylm.models.export.base_files import report_differences
from raylm.models.export.comparison import compute_rms_distance, is_within_rounding, measure_change_fraction
from raylm.models.export.log_probs import compute_probe_log_probs, round_outputs, track_blocks
from raylm.models.export.probe import MIN_KEPT_RATIO, PROBE_FILE, Probe, read_probe
from raylm.models.export.save import export_model
from raylm.models.export.weight_change import StoredVersion, measure_weight_fractions, sample_weight
from raylm.models.files.folder import write_model_folder
from raylm.models.files.weight_files import get_fp32_names
from raylm.models.load import load_for_sharding
from raylm.models.lora.load import read_peft_config
from raylm.models.precision import overflows_in_fp16
from raylm.models.vision import accepts_images
from raylm.utils.display import details
from raylm.utils.dtypes import DTYPES
from raylm.utils.formatting import format_percent

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedConfig, PreTrainedModel, PreTrainedTokenizerBase

logger = logging.getLogger(__name__)

_MAX_FP16_PEAK = 2.0**15
"""Largest activation on the probe with which a model counts as safe in fp16, whose values end at 65,504."""
_MAX_FRACTION_ERROR = 0.25
"""Standard error above which a fraction is unknown."""
_ADAPTER_WEIGHT = re.compile(r"\.(lora_|trainable_tokens_delta|modules_to_save\.)")
"""Matches the names that PEFT gives to an adapter's weights."""


@dataclass(frozen=True, slots=True)
class TrainedModel:
    """A trained model to export, and the values that the export is compared with.

    Attributes:
        model: Has the configuration and the structure to write.
        weights: Yields the trained weights, see `write_model`.
        base: The weights of the base model, by name.
        probe: Has the log-probabilities of the trainer and of the base model.
        measure_peak: Returns the largest magnitude of an activation on the probe, or infinity if it's unknown.
        advance: Reports progress, in fractions of a forward pass.
        samples: `sample_weight` of each trained weight, for quick checks.
    """

    model: "PreTrainedModel"
    weights: Callable[[], Iterable[tuple[str, Tensor]]]
    base: Mapping[str, Tensor]
    probe: Probe
    measure_peak: Callable[[], float]
    trust_remote_code: bool = False
    advance: Callable[[float], None] = lambda fraction: None
    samples: Mapping[str, Tensor] | None = None

    def measure_fractions(self, *versions: StoredVersion) -> list[float] | None:
        """Returns `measure_weight_fractions` for the samples if there are any, and otherwise for all weights."""
        if not self.samples:
            return measure_weight_fractions(self.base, self.weights(), versions)
        base = {name: sample_weight(weight) for name, weight in self.base.items()}
        return measure_weight_fractions(base, self.samples.items(), versions)


@dataclass(frozen=True, slots=True)
class WrittenModel:
    """The dtype of an export (bf16, fp16 or fp32), and the fraction of the fine-tuning update that it keeps."""

    dtype: str
    kept_ratio: float | None


def export_and_read_back(
    trained: TrainedModel,
    tokenizer: "PreTrainedTokenizerBase",
    target: Path,
    *,
    dtype: torch.dtype,
    may_widen: bool,
    setting: str,
    end_tokens: Sequence[str],
) -> WrittenModel:
    """Writes a model and its verify.json. Logs the kept share of the fine-tuning update and how its tensors differ from
    the base model's.

    For the other arguments and for errors, see `export_model`. Also raises ModelError, and does not replace `target`,
    if Transformers cannot load the written files.

    Args:
        may_widen: Write the smallest wider dtype if `dtype` keeps less than MIN_KEPT_RATIO.
        setting: The option that selects the dtype, without its value, for messages.
    """
    requested = next(name for name, known in DTYPES.items() if known == dtype)
    fractions = _predict_fractions(trained, requested)
    candidates = [requested]
    if may_widen:
        candidates = list(DTYPES)[list(DTYPES).index(requested) :]
    with write_model_folder(target) as scratch:  # the folder appears together with its verify.json
        for name in candidates:
            if name != candidates[-1] and fractions.get(name, 1.0) < MIN_KEPT_RATIO:
                continue
            weights = trained.weights()
            export_model(trained.model, tokenizer, scratch, dtype=DTYPES[name], end_tokens=end_tokens, weights=weights)
            probe = _read_back(trained, scratch, target)
            if probe.kept_ratio is None or probe.kept_ratio >= MIN_KEPT_RATIO:
                break
            if name != "fp32":
                fractions[name] = probe.kept_ratio
        replace(probe, dtype_ratios=fractions).write(scratch)
    size = f"{sum(file.stat().st_size for file in target.glob('*.safetensors')) / 1e6:,.1f} MB"
    if name != requested:
        message = "%s was written in %s (%s), because %s would keep only %s. To get %s anyway, set %s%s."
        details.info(
            message, target, name, size, requested, _describe(fractions[requested]), requested, setting, requested
        )
    report_differences(trained.model, target)
    remedy = "" if name == "fp32" else f"Set {setting}auto for a type that keeps it."
    _log_kept_fraction(f"{target} ({name}, {size})", probe, remedy)
    return WrittenModel(name, probe.kept_ratio)


def read_back_adapter(trained: TrainedModel, base: "PreTrainedModel", folder: Path, name: str) -> Probe:
    """Writes and returns the verify.json of an adapter folder, and logs the kept fraction of the fine-tuning update.

    Args:
        trained: Its `model` has the adapter's layers.
        base: The model without the adapter.
        name: For messages.
    """
    probe = trained.probe.drop_default_system_chats()
    with warn_if_unreadable(name):
        if probe.prompts:
            peft_model = attach_adapter(base, folder)
            written = probe.trained
            if not _has_same_adapter(peft_model.get_base_model(), trained.model):
                written = compute_probe_log_probs(peft_model, probe.prompts)
            probe = _add_adapter_rounding(replace(probe, written=written), peft_model, trained.advance)
            is_exact = probe.written == probe.trained != probe.base  # also for a change that is too small to measure
            probe = replace(probe, kept_ratio=1.0 if is_exact else _estimate_kept_fraction(probe))
            _log_kept_fraction(name, probe)
        elif probe.is_quick and not _has_same_adapter(attach_adapter(base, folder).get_base_model(), trained.model):
            logger.warning("%s differs from the trained adapter. To measure by how much, use --checks full.", name)
    probe.write(folder)
    return probe


def attach_adapter(base: "PreTrainedModel", folder: Path) -> "PeftModel":
    """Returns a PEFT model with the adapter of a folder, in fp32. It shares the weights of `base`, which is not
    modified."""
    from peft import get_peft_model

    structure = copy.deepcopy(base, {id(weight): weight for weight in base.parameters()})
    with warnings.catch_warnings(action="ignore"):  # of tied layers, and of another path of the base
        peft_model = get_peft_model(structure, read_peft_config(folder))
        for key, weight in peft_model.named_parameters():
            if ".modules_to_save." in key or ".trainable_tokens_" in key:  # they have the type of the base
                weight.data = weight.data.float()
        peft_model.load_adapter(str(folder), "default", torch_device="cpu")
    use_low_rank_products(peft_model)
    return peft_model


def read_back_derived(source: Path, folder: Path, model: "PreTrainedModel") -> float | None:
    """Writes the verify.json of a quantized or converted model that was made from the export `source`.

    Logs and returns the fraction of the fine-tuning update that it keeps: 1 is all of it, 0 is the base model. Returns
    None and logs the reason if the fraction is unknown.

    Args:
        model: Loaded from the files in `folder`, on the CPU.
    """
    (folder / PROBE_FILE).unlink(missing_ok=True)
    probe = read_probe(source)
    reason = probe.explain_unusable() if probe else f"it has no {PROBE_FILE}"
    if probe is None or reason:
        logger.info("%s: cannot measure how much of the fine-tuning update is kept, because %s.", source, reason)
        if probe and probe.is_quick:  # it still names the run, the step and the chat template
            replace(probe, is_quantized=True, dtype_ratios={}, kept_ratio=None).write(folder)
        return None
    probe = _add_log_probs(replace(probe, is_quantized=True, dtype_ratios={}, rounding=0.0), model)
    probe = replace(probe, kept_ratio=_estimate_kept_fraction(probe))
    probe.write(folder)
    _log_kept_fraction("the converted model", probe, "Choose a more precise type.")
    return probe.kept_ratio


def load_memory_mapped(config: ModelConfig, scratch: Path | None, *, scores: bool = False) -> "PreTrainedModel":
    """Loads a memory-mapped model for the CPU.

    Args:
        scratch: Folder for temporary files with the fused experts. With None, the weights of experts are undefined.
        scores: Load a reward model.
    """
    config = config.model_copy(update={"attention": "auto"})  # the setting of a run may need a GPU
    return load_for_sharding(
        config,
        torch.device("cpu"),
        precision="fp32",
        scores=scores,
        rows=lambda shape: slice(None if scratch else 0),
        experts_folder=scratch,
    )


@contextmanager
def warn_if_unreadable(name: str | Path) -> Iterator[None]:
    """Downgrades errors in the block to warnings. Not every trainable model can run on this machine's CPU, and an
    unchecked export is better than none."""
    try:
        yield
    except Exception as error:
        logger.warning("%s cannot be compared with the trainer, even by `raylm verify`: %s", name, first_line(error))


def _predict_fractions(trained: TrainedModel, dtype: str) -> dict[str, float]:
    """Predicts `Probe.dtype_ratios` from the weights. `dtype` is the user's choice or the base model's dtype."""
    fp32_names = get_fp32_names(trained.model)

    def cast(stored_dtype: torch.dtype, name: str, weight: Tensor) -> Tensor:
        return weight if name in fp32_names else weight.to(stored_dtype)

    fractions = trained.measure_fractions(partial(cast, torch.bfloat16), partial(cast, torch.float16))
    if fractions is None:
        return {}
    in_bf16, in_fp16 = fractions
    runs_in_fp16 = not _avoids_fp16(trained.model.config)
    # With quick checks, the peak costs a forward pass, so it's only measured if it can decide the dtype.
    if runs_in_fp16 and dtype != "fp16" and (not trained.samples or in_bf16 < MIN_KEPT_RATIO <= in_fp16):
        runs_in_fp16 = trained.measure_peak() <= _MAX_FP16_PEAK
    return {"bf16": in_bf16, "fp16": in_fp16 if runs_in_fp16 or dtype == "fp16" else 0.0}


def _avoids_fp16(hf_config: "PreTrainedConfig") -> bool:
    """Returns whether a model overflows in fp16, or has a vision tower, which can overflow and gets no prompt."""
    return overflows_in_fp16(hf_config) or accepts_images(hf_config)


def _read_back(trained: TrainedModel, folder: Path, target: Path) -> Probe:
    """Returns the probe with the log-probabilities and the kept fraction of the files in `folder`."""
    probe = trained.probe
    config = ModelConfig(path=str(folder), trust_remote_code=trained.trust_remote_code)
    scores = not trained.model.can_generate()
    model = None
    with warn_if_unreadable(target):
        model = load_memory_mapped(config, folder.parent, scores=scores)
        stored = model.state_dict()
        if trained.samples:
            stored = {name: sample_weight(weight) for name, weight in stored.items()}
        fractions = trained.measure_fractions(lambda name, _: stored[name])
        probe = replace(probe, kept_ratio=fractions[0] if fractions else None)
        if probe.prompts:
            probe = _add_log_probs(probe, model, trained.advance)
    if model is None:
        _check_loadable(config, target, scores=scores)
    # A few weights can matter much, so the log-probabilities count where they show a loss beyond their noise.
    fraction = measure_change_fraction(probe, probe.written, probe.base) if probe.written else None
    if fraction and (probe.kept_ratio is None or fraction.value + 3 * fraction.error < probe.kept_ratio):
        return replace(probe, kept_ratio=min(max(fraction.value, 0.0), 1.0))
    return probe


def _check_loadable(config: ModelConfig, target: Path, *, scores: bool) -> None:
    """Raises ModelError if a written folder cannot be loaded even without its experts, which may not fit on the disk.

    The files are then moved next to `target`, because another program may be able to use them.
    """
    try:
        load_memory_mapped(config, None, scores=scores)
    except Exception as error:  # each class reads its own files
        kept = target.with_name(f"{target.name}.unreadable")
        shutil.rmtree(kept, ignore_errors=True)
        Path(config.path).rename(kept)
        problem = f"was not written, because Transformers cannot load the new files: {first_line(error)}"
        raise ModelError(str(target), problem, f"They are in {kept}.") from None


def _add_log_probs(
    probe: Probe, model: "PreTrainedModel", advance: Callable[[float], None] = lambda fraction: None
) -> Probe:
    """Adds `written`, and `rounding` unless it was already measured with the adapter."""
    written = compute_probe_log_probs(model, probe.prompts, track_blocks(model, advance))
    if probe.rounding:
        return replace(probe, written=written)
    rounded = compute_probe_log_probs(model, probe.prompts, round_outputs(model), track_blocks(model, advance))
    return replace(probe, written=written, rounding=compute_rms_distance(rounded, written))


def _has_same_adapter(loaded: nn.Module, trained: nn.Module) -> bool:
    """Returns whether two models with the same base have equal adapters: the same layers, settings and weights."""

    def list_settings(model: nn.Module) -> list[object]:
        return [getattr(module, key, None) for module in model.modules() for key in ("scaling", "token_indices")]

    loaded_weights = dict(loaded.named_parameters())
    trained_weights = dict(trained.named_parameters())
    if loaded_weights.keys() != trained_weights.keys() or list_settings(loaded) != list_settings(trained):
        return False
    names = [name for name in trained_weights if _ADAPTER_WEIGHT.search(name)]
    return all(torch.equal(loaded_weights[name], trained_weights[name]) for name in names)


def _add_adapter_rounding(probe: Probe, peft_model: "PeftModel", advance: Callable[[float], None]) -> Probe:
    """Adds `rounding` and `dtype_ratios`. An engine adds an adapter's output to the base's rounded output, so it loses
    a small change just as a merge does. fp16 needs its own pass only if bf16 loses the change."""
    fractions = {}
    for name in ("bf16", "fp16"):
        hooks = (round_outputs(peft_model, DTYPES[name]), track_blocks(peft_model, advance))
        rounded = compute_probe_log_probs(peft_model, probe.prompts, *hooks)
        if name == "bf16":
            probe = replace(probe, rounding=compute_rms_distance(rounded, probe.written))
        fraction = measure_change_fraction(probe, rounded, probe.base)
        if fraction is None or fraction.value + 2 * fraction.error >= MIN_KEPT_RATIO:
            break
        fractions[name] = fraction.value if fraction.value > 0 else 0.0  # also for NaN after an overflow
    if fractions and _avoids_fp16(peft_model.config):
        fractions["fp16"] = 0.0
    return replace(probe, dtype_ratios=fractions)


def _estimate_kept_fraction(probe: Probe) -> float | None:
    """Returns the kept fraction in `probe.written`, capped at the source's fraction. None if noise hides it."""
    fraction = measure_change_fraction(probe, probe.written, probe.base)
    if fraction is None or not fraction.error <= _MAX_FRACTION_ERROR:
        return None
    limit = 1.0 if probe.kept_ratio is None else probe.kept_ratio
    return min(max(fraction.value, 0.0), limit)


def _log_kept_fraction(name: str, probe: Probe, remedy: str = "") -> None:
    change = 0.0
    error = 0.0
    if probe.written:
        change = compute_rms_distance(probe.trained, probe.base)
        error = compute_rms_distance(probe.written, probe.trained)
    numbers = f"differs from the trainer by {error:.2g} nats per token, and the base by {change:.2g}"
    if probe.kept_ratio is None:
        ending = f": it {numbers}" if probe.written else ""
        logger.warning("%s: cannot measure how much of the fine-tuning update is kept%s.", name, ending)
    elif probe.kept_ratio < MIN_KEPT_RATIO:
        logger.warning("%s", f"{name} keeps only {_describe(probe.kept_ratio)}. {remedy}".strip())
    else:
        noise = f" Quantization adds {error:.2g} nats per token of noise to an update of {change:.2g}."
        ending = noise if probe.is_quantized else ""
        details.info("%s keeps %s.%s", name, _describe(probe.kept_ratio), ending)
    if probe.written and not probe.is_quantized and not is_within_rounding(probe, probe.written, probe.trained):
        logger.warning("%s %s. Rounding cannot explain this, so `raylm verify` will reject it.", name, numbers)


def _describe(fraction: float) -> str:
    return f"{format_percent(fraction)} of the fine-tuning update"
