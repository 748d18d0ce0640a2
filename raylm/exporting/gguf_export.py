"""`raylm export --gguf`: finds the model and chooses the data type. gguf_writer.py writes the file."""

import logging
import sys
from dataclasses import dataclass
from pathlib import Path

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.exporting.gguf_tokenizer import NeedsConverterError
from raylm.exporting.gguf_writer import check_gguf_architecture, check_gguf_target, write_gguf
from raylm.exporting.modelfile import write_modelfile
from raylm.models.files.export_record import find_record
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.files.opened import locate_model
from raylm.models.files.weight_files import is_converted, resolve_weights_folder
from raylm.runs.outputs import stage_output
from raylm.runs.resolve import resolve_model
from raylm.storage.paths import AnyPath, read_file_size, to_location
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import format_command

logger = logging.getLogger(__name__)

_FLOAT_TYPES = {"bf16": "bf16", "f16": "fp16", "f32": "fp32"}
"""Maps llama.cpp's data type names to `export.dtype` values, in the order `auto` tries them."""


@dataclass(frozen=True, slots=True)
class GgufResult(ReadableResult):
    """A GGUF file.

    Example:
        print(raylm.export_gguf("runs/mine", "mine.gguf").num_bytes)
    """

    file: str
    type: str
    num_bytes: int
    modelfile: str | None = None
    """The Modelfile for Ollama. None if it can't express the chat template, or if your own was in its place."""


def run_gguf_export(model: str, output: AnyPath, gguf_type: str) -> GgufResult:
    """Writes a run, a folder or a Hub model as a GGUF file. Implements `raylm.export_gguf`.

    Args:
        gguf_type: One of GGUF_TYPES, or `auto` for the first of bf16, f16 and f32 that keeps the fine-tuning update.
    """
    check_gguf_target(output, gguf_type)
    file = output if isinstance(output, Path) else Path(output.name)  # for suggested commands, which can't use a URI
    resolved = resolve_model(model, for_publishing=True)
    logger.info("converting %s", resolved)
    path = locate_model(resolved.require_weights())
    source = ModelConfig(path=path, revision=resolve_commit(path))
    try:
        if is_converted(source):  # before the download and the conversion
            check_gguf_architecture(source)
        folder = Path(resolve_weights_folder(source))
        safe_types = _list_safe_types(folder)
        if gguf_type == "auto":
            gguf_type = safe_types[0]
        with stage_output(output) as staged:
            write_gguf(folder, staged, gguf_type)
    except NeedsConverterError as error:
        raise ModelError(error.where, error.problem, _suggest_converter(error.where, file, gguf_type)) from None
    modelfile = write_modelfile(folder, output)
    if gguf_type not in safe_types:
        logger.warning(_suggest_check(model, file, gguf_type))
    modelfile_location = to_location(modelfile) if modelfile else None
    return GgufResult(to_location(output), gguf_type, read_file_size(output), modelfile_location)


def _list_safe_types(folder: Path) -> list[str]:
    """Returns the floating-point types, except any that's known to lose the model's fine-tuning update."""
    record = find_record(folder)
    return [name for name, dtype in _FLOAT_TYPES.items() if not record.loses_change_in(dtype)]


def _suggest_check(model: str, file: Path, gguf_type: str) -> str:
    serve = ["llama-server", "--model", str(file), "--port", "8080"]
    # The model comes first, so that both get its run's column mapping and system prompt.
    evaluate = ["raylm", "evaluate", model, "--against", "http://127.0.0.1:8080", "data=TEST_FILE", "metrics=chrf"]
    return (
        f"Quantizing to {gguf_type} can erase a small fine-tuning update. To check, run these in two terminals, "
        f"and choose a more precise type if the original is better (docs/exports.md):\n"
        f"  {format_command(serve)}\n  {format_command(evaluate)}"
    )


def _suggest_converter(model: str, file: Path, gguf_type: str) -> str:
    """Returns the commands that write `file` with llama.cpp's converter, which runs in raylm's own environment.

    Args:
        model: A folder, or the Hub ID of a model that hasn't been downloaded.
    """
    source = [model] if Path(model).is_dir() else ["--remote", model]
    convert = [sys.executable, "llama.cpp/convert_hf_to_gguf.py", *source]
    commands = [["git", "clone", "--depth", "1", "https://github.com/ggml-org/llama.cpp"]]
    if gguf_type == "q4_0":  # the converter has no 4-bit types
        unquantized = str(file.with_suffix(".bf16.gguf"))
        commands += [
            [*convert, "--outfile", unquantized, "--outtype", "bf16"],
            ["cmake", "-S", "llama.cpp", "-B", "llama.cpp/build"],
            ["cmake", "--build", "llama.cpp/build", "--target", "llama-quantize"],
            ["llama.cpp/build/bin/llama-quantize", unquantized, str(file), "Q4_0"],
        ]
    else:
        commands.append([*convert, "--outfile", str(file), "--outtype", gguf_type])
    return "\n  ".join(["Use llama.cpp's converter, which supports more models:", *map(format_command, commands)])
