"""`raylm export --gguf`: exports a model or a run as a GGUF file."""

from dataclasses import dataclass
from pathlib import Path

from raylm.models.export.probe import read_probe
from raylm.weights.gguf import check_gguf_target, write_gguf
from raylm.weights.hub import resolve_source_folder

_FLOAT_TYPES = {"bf16": "bf16", "f16": "fp16", "f32": "fp32"}
"""llama.cpp's names of data types, in the order in which `auto` tries them -> those of `export.dtype`."""


@dataclass(frozen=True, slots=True)
class GgufResult:
    """A GGUF file. kept_ratio: share of the training's change that its weights keep; 1 is all of it, and 0 is the base
    model. None if it is unknown, as for a model that raylm has not exported."""

    file: str
    type: str
    num_bytes: int
    kept_ratio: float | None


def export_gguf(model: str, file: Path, kind: str) -> GgufResult:
    """Writes a GGUF file. See `raylm.export_gguf`."""
    check_gguf_target(file, "bf16" if kind == "auto" else kind)
    folder = resolve_source_folder(model)
    if kind == "auto":
        probe = read_probe(folder)
        kind = next(name for name, dtype in _FLOAT_TYPES.items() if not (probe and probe.loses_change_in(dtype)))
    kept_ratio = write_gguf(folder, file, kind)
    return GgufResult(str(file), kind, file.stat().st_size, kept_ratio)
