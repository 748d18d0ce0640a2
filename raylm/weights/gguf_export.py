"""`raylm export --gguf`: finds the model and chooses the data type. gguf_writer.py writes the file."""

from dataclasses import dataclass
from pathlib import Path

from raylm.models.export.probe import read_probe
from raylm.utils.display import ReadableResult
from raylm.weights.gguf_writer import check_gguf_architecture, check_gguf_target, write_gguf
from raylm.weights.source import resolve_dequantized_folder

_FLOAT_TYPES = {"bf16": "bf16", "f16": "fp16", "f32": "fp32"}
"""llama.cpp's names of data types, in the order in which `auto` tries them -> those of `export.dtype`."""


@dataclass(frozen=True, slots=True)
class GgufResult(ReadableResult):
    """A GGUF file.

    kept_ratio: fraction of the training's change that its weights keep; 1 is all of it, and 0 is the base model. None
        if it is unknown, as for a model that raylm has not exported.

    Example:
        print(raylm.export_gguf("runs/mine", "mine.gguf").num_bytes)
    """

    file: str
    type: str
    num_bytes: int
    kept_ratio: float | None


def run_gguf_export(model: str, file: Path, gguf_type: str) -> GgufResult:
    """Writes a run, a folder or a hub model as a GGUF file. Implements `raylm.export_gguf`.

    gguf_type: one of GGUF_TYPES, or `auto` for the first of bf16, f16 and f32 that keeps the training's change.
    """
    check_gguf_target(file, "bf16" if gguf_type == "auto" else gguf_type)
    folder = resolve_dequantized_folder(model, check_gguf_architecture)
    if gguf_type == "auto":
        probe = read_probe(folder)
        gguf_type = next(name for name, dtype in _FLOAT_TYPES.items() if not (probe and probe.loses_change_in(dtype)))
    kept_ratio = write_gguf(folder, file, gguf_type)
    return GgufResult(str(file), gguf_type, file.stat().st_size, kept_ratio)
