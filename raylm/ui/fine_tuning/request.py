"""The request that creates a job: OpenAI's fields plus a fixed set of raylm extensions.

Fields are never passed straight to `raylm train`. settings.py derives the settings from them, so a request can't refer
to code, paths or environment variables.
"""

import re
import unicodedata
from typing import Annotated, Literal, Self, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, field_validator, model_validator

from raylm.config.data import FirstRow, HiddenRows, NullCells, PythonLiterals, Separator
from raylm.errors import suggest_name
from raylm.optim.registry import OPTIMIZERS
from raylm.ui.fine_tuning.recipes import LORA_RECIPES, RecipeName, StrategyName

T = TypeVar("T")

JobObjective = Literal["sft", "dpo"]
ColumnKey = Literal[
    "prompt",
    "response",
    "system",
    "messages",
    "chosen",
    "rejected",
    "text",
    "instruction",
    "input",
    "output",
    "query",
    "history",
    "completion",
    "tools",
    "images",
]
"""Keys of `columns`, with the most common ones first."""
ENCODINGS = {
    "cp1252": "Western European (Windows-1252)",
    "cp1250": "Central European (Windows-1250)",
    "cp1251": "Cyrillic (Windows-1251)",
    "cp1253": "Greek (Windows-1253)",
    "cp1254": "Turkish (Windows-1254)",
    "cp1255": "Hebrew (Windows-1255)",
    "cp1256": "Arabic (Windows-1256)",
    "cp1257": "Baltic (Windows-1257)",
    "cp1258": "Vietnamese (Windows-1258)",
    "cp874": "Thai (Windows-874)",
    "cp932": "Japanese (Shift JIS)",
    "gb18030": "Simplified Chinese (GBK)",
    "cp950": "Traditional Chinese (Big5)",
    "cp949": "Korean (EUC-KR)",
    "mac-roman": "Western European (Mac)",
}
"""An encoding that Excel saves plain CSV in -> its label in the web UI."""
_MAX_NAME_BYTES = 240
"""File systems allow 255, and a name that's taken gets a number."""
_OrAuto = Annotated[T | None, BeforeValidator(lambda value: None if value == "auto" else value)]
"""A value, or None for `auto`."""
_Count = Annotated[int, Field(ge=1, le=1024)]
_Factor = Annotated[float, Field(gt=0, le=1000)]
_Text = Annotated[str, Field(max_length=512)]
_Names = Annotated[list[_Text], Field(max_length=100)]


class _ClosedModel(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)


class SupervisedOptions(_ClosedModel):
    """OpenAI's hyperparameters."""

    n_epochs: _OrAuto[_Count] = None
    batch_size: _OrAuto[_Count] = None
    """Rows per step."""
    learning_rate_multiplier: _OrAuto[_Factor] = None
    """Multiplies raylm's default learning rate for the recipe and objective."""


class DpoOptions(SupervisedOptions):
    """OpenAI's hyperparameters of DPO."""

    beta: _OrAuto[_Factor] = None


class _SupervisedSection(_ClosedModel):
    hyperparameters: SupervisedOptions | None = None


class _DpoSection(_ClosedModel):
    hyperparameters: DpoOptions | None = None


class JobMethod(_ClosedModel):
    """OpenAI's `method`, which is raylm's objective."""

    type: Literal["supervised", "dpo"]
    supervised: _SupervisedSection | None = None
    dpo: _DpoSection | None = None

    @model_validator(mode="after")
    def check_section(self) -> Self:
        other = "supervised" if self.type == "dpo" else "dpo"
        if getattr(self, other):
            raise ValueError(f"type={self.type} can't be combined with {other}. Remove it")
        return self

    @property
    def hyperparameters(self) -> SupervisedOptions | None:
        """The hyperparameters of `type`, if they are set."""
        section = self.dpo or self.supervised
        return section.hyperparameters if section else None


class FileLayout(_ClosedModel):
    """How to read an upload. A field that doesn't apply to its file type is ignored."""

    columns: dict[ColumnKey, _Text | _Names] = {}
    ignored_columns: _Names = []
    """Never used, even if their names or values mean something to raylm."""
    format: Literal["text", "lines"] | None = None
    """Whether a text file is one document, which is the default, or has one example per line."""
    sheet: _Text | None = None
    encoding: _Text | None = None
    separator: Separator = None
    first_row: FirstRow = None
    hidden_rows: HiddenRows = None
    null_cells: NullCells = None
    python_literals: PythonLiterals = None

    @field_validator("columns")
    @classmethod
    def refuse_repeated_columns(cls, columns: dict[str, str | list[str]]) -> dict[str, str | list[str]]:
        """Columns of a list are joined, so repetitions would multiply the size of the rows."""
        for names in columns.values():
            if isinstance(names, list) and len(set(names)) < len(names):
                raise ValueError("a list names a column twice. Remove the duplicate")
        return columns

    @field_validator("encoding")
    @classmethod
    def refuse_other_codecs(cls, name: str | None) -> str | None:
        """Python has codecs that aren't meant for files, and some take quadratic time."""
        if name is not None and name not in ENCODINGS:
            raise ValueError(f"{name!r} isn't supported. Choose one of {', '.join(ENCODINGS)}")
        return name


class JobRequest(FileLayout):
    """Body of `POST /v1/fine_tuning/jobs`. The training file's layout and the fields from `recipe` on are raylm's."""

    model: _Text
    training_file: _Text
    validation_file: _Text | None = None
    method: JobMethod | None = None
    hyperparameters: SupervisedOptions | None = None
    suffix: Annotated[str, Field(max_length=64)] | None = None
    seed: Annotated[int, Field(ge=0, lt=2**31)] | None = None
    metadata: Annotated[dict[Annotated[str, Field(max_length=64)], _Text], Field(max_length=16)] | None = None
    integrations: list[object] | None = None

    recipe: RecipeName | None = None
    optimizer: _Text | None = None
    strategy: StrategyName | None = None
    lora_rank: Annotated[int, Field(ge=1, le=512)] | None = None
    """vLLM can't serve higher ranks."""
    validation_layout: FileLayout | None = None
    """Default: the training file's."""
    skip_bad_rows: bool = False
    """Leave out any number of unusable rows, instead of refusing the job."""
    system: Annotated[str, Field(max_length=100_000)] | None = None
    eval_ratio: Annotated[float, Field(ge=0, lt=1)] | None = None
    learning_rate: Annotated[float, Field(gt=0, le=1)] | None = None
    max_seq_len: Annotated[int, Field(ge=8, le=2**20)] | None = None
    max_steps: Annotated[int, Field(ge=1, le=100_000)] | None = None
    num_workers: Annotated[int, Field(ge=1, le=64)] | None = None

    @field_validator("optimizer")
    @classmethod
    def refuse_own_optimizers(cls, name: str | None) -> str | None:
        """`raylm train` also accepts `file.py:Class`, which would let a request run code."""
        if name is not None and name not in OPTIMIZERS:
            raise ValueError(f"{name!r} isn't a built-in optimizer. {suggest_name(name, OPTIMIZERS)}".rstrip("."))
        return name

    @field_validator("integrations")
    @classmethod
    def refuse_integrations(cls, integrations: list[object] | None) -> list[object] | None:
        if integrations:
            raise ValueError("raylm does not support integrations in requests. Remove them")
        return integrations

    @model_validator(mode="after")
    def check_exclusions(self) -> Self:
        if self.hyperparameters and self.method and self.method.hyperparameters:
            raise ValueError("hyperparameters can't be combined with the hyperparameters in method. Remove one of them")
        if self.learning_rate and self.options.learning_rate_multiplier:
            raise ValueError("learning_rate can't be combined with learning_rate_multiplier. Remove one of them")
        if self.lora_rank and self.recipe and self.recipe not in LORA_RECIPES:
            raise ValueError(f"recipe={self.recipe} can't be combined with lora_rank. Remove one of them")
        if self.eval_ratio and self.validation_file:
            raise ValueError("eval_ratio can't be combined with validation_file. Remove one of them")
        return self

    @property
    def objective(self) -> JobObjective:
        """Value of `objective.name`."""
        return "dpo" if self.method and self.method.type == "dpo" else "sft"

    @property
    def options(self) -> SupervisedOptions:
        """The hyperparameters in `method`, or in the deprecated field."""
        return (self.method.hyperparameters if self.method else None) or self.hyperparameters or SupervisedOptions()

    @property
    def safe_suffix(self) -> str:
        """`suffix` as a folder's name, or "". It keeps the letters of any script, and the dot in a version number."""
        text = unicodedata.normalize("NFC", self.suffix or "")
        kept = "".join(char if unicodedata.category(char)[0] in "LMN" or char in "_-." else " " for char in text)
        name = "-".join(re.sub(r"(?<!\d)\.|\.(?!\d)", " ", kept).split()).strip("-_")
        return name.encode()[:_MAX_NAME_BYTES].decode(errors="ignore")

    @property
    def layouts(self) -> list[FileLayout]:
        """The layout of each of `file_ids`."""
        return [self, self.validation_layout or self] if self.validation_file else [self]

    @property
    def file_ids(self) -> list[str]:
        """Ids of the uploads that the job reads."""
        return [self.training_file, self.validation_file] if self.validation_file else [self.training_file]
