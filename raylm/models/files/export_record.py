"""An exported model's or adapter's record: its run and step, its chat template, and how much of the update it keeps.

The record is uploaded with the model, so it contains no paths or training data.
"""

import hashlib
import json
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError

from raylm.models.template_defaults import find_default_system, remove_defaults
from raylm.storage.files import write_atomically
from raylm.storage.remote_path import AnyPath

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

RECORD_FILE = "raylm_export.json"
MIN_KEPT_RATIO = 0.9
"""Fraction of the fine-tuning update below which a model does not count as the trained one."""


@dataclass(frozen=True, slots=True)
class ExportRecord:
    """The content of RECORD_FILE."""

    run: str = ""
    """Name of the run directory."""
    started: float = 0.0
    """Unix time of the run's start, which identifies it."""
    step: int = 0
    last_step: int = 0
    """The run's newest checkpoint at the time of the export. It's above `step` if an earlier one was chosen."""
    kept_ratio: float | None = None
    """Fraction of the fine-tuning update that these files keep, from 0 to 1. None if it is unknown."""
    dtype_ratios: dict[str, float] = field(default_factory=dict)
    """Fraction that remains if the weights are cast to `bf16` or `fp16`. 0 if the model can't run in that type."""
    template: str = ""
    """`digest_template` of the chat template used in training."""
    system: str | None = None
    """The default system prompt that the export added to this template."""
    image_processor: dict[str, Any] = field(default_factory=dict)
    """The run's `model.image_processor`, which its base model needs in order to see the same images."""

    def write(self, folder: Path) -> None:
        """Writes the file into the folder of a model or adapter."""
        write_atomically(folder / RECORD_FILE, json.dumps(asdict(self)))

    def is_outdated(self, newest_step: int) -> bool:
        """Returns whether training went on after the export, given the step of the run's newest checkpoint."""
        return newest_step > self.last_step

    def keep_origin(self) -> "ExportRecord":
        """Returns a record that only names the run and the step, for a changed copy of the model."""
        return ExportRecord(run=self.run, started=self.started, step=self.step, last_step=self.last_step)

    def add_template(self, tokenizer: "PreTrainedTokenizerBase") -> "ExportRecord":
        """Returns the record with a tokenizer's chat template and default system prompt."""
        system = find_default_system(tokenizer.get_chat_template()) if tokenizer.chat_template else None
        return replace(self, template=digest_template(tokenizer.chat_template), system=system)

    def loses_change_in(self, dtype: str) -> bool:
        """Returns whether an engine that casts the weights to `dtype` (bf16, fp16, fp32) loses too much of a change
        that the files keep."""
        return self.dtype_ratios.get(dtype, 1.0) < MIN_KEPT_RATIO <= (self.kept_ratio or 0.0)


def read_record(folder: AnyPath) -> ExportRecord | None:
    """Returns the record in the folder of a model or adapter, or None if it has none."""
    file = folder / RECORD_FILE
    return parse_record(file.read_bytes()) if file.is_file() else None


def parse_record(content: bytes) -> ExportRecord:
    """Parses a record's file. Returns an empty record if it's damaged."""
    try:
        return TypeAdapter(ExportRecord).validate_json(content)
    except ValidationError:
        return ExportRecord()


def identify_export(record: ExportRecord | None) -> str:
    """Returns a text that changes whenever another run or step is exported. Empty for None."""
    return f"{record.started}:{record.step}" if record else ""


def digest_template(template: str | dict[str, str] | None) -> str:
    """Returns a digest of a chat template without an export's defaults. Empty for none, or several named ones."""
    if not isinstance(template, str):
        return ""
    return hashlib.sha256(remove_defaults(template).strip().encode()).hexdigest()[:16]
