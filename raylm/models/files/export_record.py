"""An exported model's or adapter's record: its run and step, and the settings that it needs in order to run as trained.

The record is uploaded with the model, so it has no paths or rows. Since anyone may have written it, no field may name
a file, a server or code.
"""

import datetime
import hashlib
import json
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from pydantic import PositiveInt

from raylm.config.data import ColumnNames, FallbackTemplate
from raylm.config.inference import InferenceConfig
from raylm.config.shared import ModelConfig, RopeConfig
from raylm.errors import ModelError
from raylm.models.files.opened import open_model
from raylm.models.template_defaults import (
    TemplateValue,
    find_default_system,
    find_default_variables,
    remove_defaults,
    wraps_text2text,
)
from raylm.storage.files import write_atomically
from raylm.storage.filesystem import format_path, get_basename
from raylm.storage.paths import AnyPath
from raylm.stored.reader import Stored

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

RECORD_FILE = "raylm_export.json"
MIN_KEPT_RATIO = 0.9
"""Fraction of the fine-tuning update below which a model does not count as the trained one."""
_LoadingT = TypeVar("_LoadingT", ModelConfig, InferenceConfig)


@dataclass(frozen=True, slots=True)
class DatasetLayout:
    """A training dataset's `format` and `columns`, and the `SourceFile.aliases` that raylm guessed for it."""

    format: str = "auto"
    columns: ColumnNames = field(default_factory=dict)
    guessed: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ExportRecord:
    """The content of RECORD_FILE. Fields without a description are the run's settings."""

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
    unfit_precisions: tuple[str, ...] | None = None
    """The precisions that spoil the model's predictions (models/rounding.py). None if they weren't measured."""
    template: str = ""
    """`digest_template` of the chat template used in training."""
    has_template: bool = False
    """Whether the model has a chat template. Several named ones have no digest."""
    wraps_text2text: bool = False
    """See `Preset.wraps_text2text`."""
    system: str | None = None
    """The default system prompt that the export added to this template."""
    chat_template_kwargs: dict[str, TemplateValue] = field(default_factory=dict)
    template_setting: str | None = "auto"
    """The run's `data.template`, or None if that's a file."""
    fallback_template: FallbackTemplate | None = None
    date: datetime.date | None = None
    role_map: dict[str, str] = field(default_factory=dict)
    allow_special_tokens: bool = False
    layouts: tuple[DatasetLayout, ...] = ()
    wants_chat: bool = False
    """Whether the run itself set a template or a system prompt. `system` may come from an earlier stage."""
    objective: str = ""
    is_online: bool = False
    has_rewards: bool = False
    """Whether it trained online, with rewards."""
    max_tokens: PositiveInt | None = None
    rope: RopeConfig | None = None
    image_processor: dict[str, Any] = field(default_factory=dict)
    tools: tuple[dict[str, Any] | str, ...] = ()
    """The definitions that every training row offered, which are a chat's default. A text describes a tool."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "run", get_basename(self.run))
        if str(self.template_setting).endswith((".yaml", ".yml")):  # a path is neither published nor followed
            object.__setattr__(self, "template_setting", None)

    def write(self, folder: Path) -> None:
        """Writes the file into the folder of a model or adapter."""
        write_atomically(folder / RECORD_FILE, json.dumps(_RECORD.adapter.dump_python(self, mode="json")))

    def is_outdated(self, newest_step: int) -> bool:
        """Returns whether training went on after the export, given the step of the run's newest checkpoint."""
        return newest_step > self.last_step

    def configure_base(self, config: _LoadingT) -> _LoadingT:
        """Returns a base model's settings with those that training gave it. The user's own win."""
        options = self.image_processor | config.image_processor
        return config.replace({"rope": config.rope or self.rope, "image_processor": options})

    def configure_prompt(self, config: InferenceConfig) -> InferenceConfig:
        """Returns the settings with the trained system prompt and template variables. The user's own win."""
        system = self.system if config.system is None else config.system
        variables = self.chat_template_kwargs | config.chat_template_kwargs
        fallback = config.fallback_template or self.fallback_template
        return config.replace({"system": system, "chat_template_kwargs": variables, "fallback_template": fallback})

    def add_template(self, tokenizer: "PreTrainedTokenizerBase") -> "ExportRecord":
        """Returns the record with a tokenizer's chat template, and that template's defaults."""
        text = tokenizer.get_chat_template() if tokenizer.chat_template else ""
        return replace(
            self,
            template=digest_template(tokenizer.chat_template),
            has_template=bool(text),
            wraps_text2text=wraps_text2text(text),
            system=find_default_system(text),
            chat_template_kwargs=find_default_variables(text),
        )

    def loses_change_in(self, dtype: str) -> bool:
        """Returns whether an engine that casts the weights to `dtype` (bf16, fp16, fp32) loses too much of a change
        that the files keep."""
        return self.dtype_ratios.get(dtype, 1.0) < MIN_KEPT_RATIO <= (self.kept_ratio or 0.0)

    def list_harmful_precisions(self, *, keep_update: bool = True) -> set[str]:
        """Returns the precisions that spoil the model or, with `keep_update`, round its fine-tuning update away."""
        lossy = filter(self.loses_change_in, self.dtype_ratios) if keep_update else ()
        return {*(self.unfit_precisions or ()), *lossy} - {"fp32"}


_RECORD = Stored("export record", ExportRecord)


def find_record(model: str | AnyPath, revision: str | None = None, *, where: str = "") -> ExportRecord:
    """Returns the record for a folder, URI or Hub ID, or an empty one. Raises ModelError if it's damaged."""
    if isinstance(model, str):
        where = where or format_path(model)
        model = open_model(model, revision).fetch()
    file = model / RECORD_FILE
    try:
        return _RECORD.read(file) if file.is_file() else ExportRecord()
    except ValueError:
        remedy = "Export it again, or delete that file and set rope, columns and template as in training."
        raise ModelError(where or str(model), f"has an invalid {RECORD_FILE}.", remedy) from None


def read_record(folder: AnyPath) -> ExportRecord | None:
    """Like `find_record`, for callers that only identify a model: None if it has none, and empty if it's damaged."""
    try:
        return find_record(folder) if (folder / RECORD_FILE).is_file() else None
    except ModelError:
        return ExportRecord()


def identify_export(record: ExportRecord | None) -> str:
    """Returns a text that changes whenever another run or step is exported. Empty for None."""
    return f"{record.started}:{record.step}" if record else ""


def digest_template(template: str | dict[str, str] | None) -> str:
    """Returns a digest of a chat template without an export's defaults. Empty for none, or several named ones."""
    if not isinstance(template, str):
        return ""
    return hashlib.sha256(remove_defaults(template).strip().encode()).hexdigest()[:16]
