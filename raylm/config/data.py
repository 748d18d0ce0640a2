"""The `data` section: datasets, and how their rows become sequences of tokens."""

import codecs
import datetime
import os
import re
import sys
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, ValidationInfo, model_validator

from raylm.config.base import BaseConfig, Location, Mark, ValueT, convert_path

LAZY_TYPES = ("ray.data.Dataset", "datasets.IterableDataset")
"""Dataset classes that compute their rows lazily."""
_OBJECT_TYPES = (
    *LAZY_TYPES,
    "datasets.Dataset",
    "datasets.DatasetDict",
    "datasets.IterableDatasetDict",
    "pandas.DataFrame",
    "pyarrow.Table",
)
FallbackTemplate = Literal["plain", "deepseek"]
ColumnNames = dict[str, str | tuple[str, ...]]
OnBadRow = Literal["auto", "error", "quarantine"]
AUTO_SEQ_LEN = 4096
AUTO_CHUNK_LEN = 1024
_PIECES_PER_WINDOW = 16
_SMALL_PIECE_BYTES = 2**15
_DATASET_PATH = re.compile(r"^hf://|\.(jsonl?|ndjson|parquet|arrow|csv|tsv|xlsx)\b|\*")


def wrap_path_in_section(value: ValueT) -> ValueT | dict[str, ValueT]:
    """Accepts a path or a reward function as shorthand for a section."""
    return {"path": value} if isinstance(value, str) or callable(value) else value


def _check_encoding(name: str) -> str:
    try:
        "a".encode(name)
    except LookupError:
        raise ValueError(f"unknown encoding {name!r}. Use Python's name for it, such as cp1252 or shift_jis") from None
    return codecs.lookup(name).name


Encoding = Annotated[str, AfterValidator(_check_encoding)] | None
HiddenRows = Literal["skip", "keep"] | None
NullCells = Literal["empty", "text"] | None
PythonLiterals = Literal["json", "text"] | None
Separator = Literal["comma", "semicolon", "tab", "pipe", "guess"] | None
FirstRow = Literal["header", "data"] | None
SHEET_CHOICES = ("separator", "first_row", "hidden_rows", "null_cells", "python_literals")
"""The settings for sheets that can be read in two ways. A section's value is the default for its datasets."""


class SheetChoices(BaseConfig):
    """The SHEET_CHOICES of a command that reads datasets."""

    separator: Separator = None
    """What separates a CSV or TSV file's cells; see `data.separator`."""
    first_row: FirstRow = None
    """Whether a sheet's first row is a `header` or `data`; see `data.first_row`."""
    hidden_rows: HiddenRows = None
    """Whether to `skip` or `keep` an Excel sheet's hidden rows; see `data.hidden_rows`."""
    null_cells: NullCells = None
    """Whether `NULL` or `NA` in a sheet is `empty` or `text`; see `data.null_cells`."""
    python_literals: PythonLiterals = None
    """Whether to read Python's lists and dicts in a sheet as `json` or `text`; see `data.python_literals`."""


class SourceConfig(BaseConfig):
    """One dataset: a file, a folder, a glob pattern, a URL, or a dataset on the Hugging Face Hub."""

    path: Annotated[Location, Mark.DATASET] = Field(min_length=1)
    """File, folder, pattern with `*`, URL (`s3://`, `gs://`, `abfs://`, `https://`), or `hf://ORG/NAME`."""
    format: str = "auto"
    """Dataset format; `raylm data templates` lists them. `auto` detects it from each row's keys. `lines` reads a text
    file as one example per line."""
    columns: ColumnNames = {}
    """Maps the format's keys to your column names, such as {question: problem, answer: solution}. Dots reach into a
    nested value, as in `translation.en` or `choices.0`, and `answers.*` lists acceptable answers
    (docs/data.md#nested-values). A list joins several columns, skipping any that a row lacks, and an empty list leaves
    out the column with that name."""
    weight: float = Field(default=1.0, gt=0, le=1000)
    """How many times each row is used per epoch. 0.5 uses half the rows in one epoch and the rest in the next. Only for
    `data.train`."""
    config: str | None = Field(default=None, min_length=1)
    """Config (subset) of a Hub dataset or folder, as declared in its README.md."""
    split: str | None = Field(default=None, min_length=1)
    """Split of a Hub dataset or folder, such as `test`, `train[:10%]` or `train+validation`. If the dataset has splits,
    the default is `train`, but evaluation requires an explicit split."""
    revision: str | None = Field(default=None, min_length=1)
    """Branch, tag or commit of a Hub dataset."""
    sheet: str | None = Field(default=None, min_length=1)
    """Name of the sheet to read, if an Excel workbook has several with data."""
    encoding: Encoding = None
    """Encoding of text files that aren't Unicode, such as `cp1252` for Excel's plain CSV in Western languages."""
    separator: Separator = None
    """`data.separator` for this dataset."""
    first_row: FirstRow = None
    """`data.first_row` for this dataset."""
    hidden_rows: HiddenRows = None
    """`data.hidden_rows` for this dataset."""
    null_cells: NullCells = None
    """`data.null_cells` for this dataset."""
    python_literals: PythonLiterals = None
    """`data.python_literals` for this dataset."""
    image_folder: Annotated[Location | None, Mark.PATH] = None
    """Folder that relative image paths start from. Default: the folder of the file that lists them."""

    @property
    def stem(self) -> str:
        """A name derived from the path: `eval/dolly.jsonl.gz` becomes dolly, and `squad/*.json` becomes squad. May be
        empty."""
        parts = (re.sub(r"\.\w+(\.(gz|bz2|xz|zst))?$", "", part) for part in self.path.partition("?")[0].split("/"))
        names = [re.sub(r"[^\w.-]+", "_", part).strip("_.") for part in parts]
        return next(filter(None, reversed(names)), "")

    def inherit_choices(self, section: Mapping[str, object]) -> Self:
        """Returns the dataset with its section's SHEET_CHOICES wherever it has none of its own."""
        open_names = [name for name in SHEET_CHOICES if getattr(self, name) is None]
        return self.replace({name: section[name] for name in open_names if section.get(name)})

    def refuse(self, *names: str, reason: str) -> None:
        """Raises ValueError ("<name> has no effect <reason>") if any of these settings differs from its default."""
        for name in self.model_dump(include=set(names), exclude_defaults=True):
            raise ValueError(f"`{name}` has no effect {reason}. Remove it")


class EvalSourceConfig(SourceConfig):
    """A dataset to evaluate on."""

    name: Annotated[str, Field(pattern=r"^[\w.-]+$")] | None = None
    """NAME in the `eval/NAME/loss` metric, which is reported when there are several validation sets. Default: the file
    or folder name."""

    @property
    def metric_name(self) -> str:
        """`name`, or a name derived from the path."""
        return self.name or self.stem or "eval"


def find_object_type(value: object) -> str | None:
    """Returns the class name, such as `pandas.DataFrame`, if a value is another library's dataset. Never imports that
    library, since its objects can only exist once it's loaded."""
    for name in _OBJECT_TYPES:
        module, _, class_name = name.rpartition(".")
        if isinstance(value, getattr(sys.modules.get(module), class_name, ())):
            return name
    return None


def is_data_object(value: object) -> bool:
    """Returns whether a value is a dataset object rather than a path (data/snapshots/objects.py).

    The first item of a list decides whether it is a list of rows or of datasets.
    """
    if not isinstance(value, list | tuple):
        return find_object_type(value) is not None
    first = value[0] if value else None
    return isinstance(first, Mapping) and not find_object_type(first) and not _is_source(first)


def _is_source(mapping: Mapping[str, object]) -> bool:
    """Returns whether a mapping has the settings of a dataset, perhaps with mistakes, and is not a row."""
    path = convert_path(mapping.get("path"))
    if is_data_object(path) or (isinstance(path, str) and (_DATASET_PATH.search(path) or os.path.isdir(path))):
        return True
    return all(get_close_matches(str(key), EvalSourceConfig.model_fields, cutoff=0.75) for key in mapping)


def _refuse_objects(value: ValueT) -> ValueT:
    """Raises ValueError for an object among datasets. pydantic would take the columns of a data frame for paths."""
    sources = value if isinstance(value, list | tuple) else [value]
    paths = [convert_path(source.get("path")) for source in sources if isinstance(source, Mapping)]
    # In a single mapping, or next to a path, other keys are mistakes rather than columns.
    may_be_rows = len(sources) > 1 and not any(isinstance(path, str) for path in paths)
    for candidate in (value, *sources, *paths) if may_be_rows else (*sources, *paths):
        if is_data_object(candidate):
            kind = find_object_type(candidate) or "list of rows"
            hint = "" if find_object_type(candidate) else ". If it is a list of datasets, each needs the key `path`"
            raise ValueError(
                f"a configuration cannot hold a {kind}. Pass it to the Python function instead, as in "
                f"raylm.train(config, data=rows){hint}"
            )
    return value


def _refuse_weights(sources: tuple[SourceConfig, ...]) -> tuple[SourceConfig, ...]:
    for source in sources:
        source.refuse("weight", reason="outside data.train")
    return sources


def _add_columns(sources: tuple[SourceConfig, ...], info: ValidationInfo) -> tuple[SourceConfig, ...]:
    """Gives each dataset its section's `columns`, which must be declared before the datasets."""
    if columns := (info.data or {}).get("columns"):
        for source in sources:
            if keys := [key for key in columns if source.columns.get(key, columns[key]) != columns[key]]:
                raise ValueError(f"columns.{keys[0]} conflicts with a dataset's own `columns`. Remove one of them")
        return tuple(source.replace({"columns": source.columns | columns}) for source in sources)
    return sources


def _add_encoding(sources: tuple[SourceConfig, ...], info: ValidationInfo) -> tuple[SourceConfig, ...]:
    """Gives each dataset its section's `encoding`, which must be declared before the datasets."""
    if encoding := (info.data or {}).get("encoding"):
        if any(source.encoding not in (None, encoding) for source in sources):
            raise ValueError("encoding conflicts with a dataset's own `encoding`. Remove one of them")
        return tuple(source.replace({"encoding": encoding}) for source in sources)
    return sources


def _add_choices(sources: tuple[SourceConfig, ...], info: ValidationInfo) -> tuple[SourceConfig, ...]:
    """The section's SHEET_CHOICES must be declared before the datasets."""
    return tuple(source.inherit_choices(info.data or {}) for source in sources)


Texts = Annotated[tuple[str, ...], Mark.TEXT]
StopStrings = Annotated[tuple[Annotated[str, Field(min_length=1)], ...], Mark.TEXT, Mark.NEWLINES]
TrainSources = Annotated[
    tuple[Annotated[SourceConfig, BeforeValidator(wrap_path_in_section)], ...],
    BeforeValidator(_refuse_objects),
    AfterValidator(_add_columns),
    AfterValidator(_add_encoding),
    AfterValidator(_add_choices),
]
Sources = Annotated[TrainSources, AfterValidator(_refuse_weights)]
EvalSources = Annotated[
    tuple[Annotated[EvalSourceConfig, BeforeValidator(wrap_path_in_section)], ...],
    BeforeValidator(_refuse_objects),
    AfterValidator(_add_columns),
    AfterValidator(_add_encoding),
    AfterValidator(_add_choices),
    AfterValidator(_refuse_weights),
]


class DataConfig(BaseConfig):
    """Datasets, and how their rows become sequences of tokens."""

    MAIN_SETTING = "train"

    columns: ColumnNames = {}
    """Column mapping for every dataset in `train` and `eval`, as in `columns.prompt=NAME`."""
    encoding: Encoding = None
    """Encoding of the files in `train` and `eval` that aren't Unicode, as in `encoding=cp1252`."""
    separator: Separator = None
    """What separates a CSV or TSV file's cells. Default: detect it, and stop if commas and another separator both fit.
    `guess` takes the best fit without stopping."""
    first_row: FirstRow = None
    """Whether the first row of a CSV or Excel sheet is a `header` or `data`. With `data`, the columns are named
    `column_1`, `column_2` and so on. Default: a header, but stop if it looks like data and `columns` isn't set."""
    hidden_rows: HiddenRows = None
    """Whether to `skip` or `keep` the rows of an Excel sheet that are hidden, by a filter or by hand. Default: stop if
    there are any."""
    null_cells: NullCells = None
    """Whether words for missing values, such as `NULL` and `NA`, are `empty` or `text` in a CSV or Excel sheet.
    Default: empty in optional columns, and stop if a prompt or answer is one (docs/data.md#unclear-rows)."""
    python_literals: PythonLiterals = None
    """Whether lists and dicts that pandas wrote to a CSV or Excel sheet become `json` or stay `text`. Default:
    stop if they're the answers."""
    train: TrainSources = Field(min_length=1)
    """Training datasets: a path, or a list of paths and mappings with `path`, `format`, `weight`, …"""
    eval: EvalSources = ()
    """Validation sets. If there are several, each one's loss is also reported separately."""
    eval_ratio: Annotated[float, Field(ge=0, lt=1)] | Literal["auto"] | None = None
    """Fraction of `data.train` to hold out as a validation set, such as 0.05. A hash of each row's prompt decides, so
    every run holds out the same rows, and the fraction is approximate. `auto`, a sweep's default, takes 10%, up to
    about 1,000 rows (per window, if the data is streamed). Can't be combined with `data.eval`."""
    train_ratio: float = Field(default=1.0, gt=0, le=1)
    """Fraction of each dataset's training rows to use. Unlike `data.sample`, it leaves the validation set unchanged.
    Smaller fractions are subsets of larger ones. Reports count rows and tokens before it's applied."""
    split_seed: int = Field(default=0, ge=0, lt=2**31)
    """Seed that picks the rows for `data.sample`, `data.train_ratio` and each window. It's separate from `run.seed`, so
    runs with different seeds see the same rows."""
    template: Annotated[str, Mark.YAML, Mark.NEWLINES] = "auto"
    """Chat template: `auto` (the tokenizer's own, but see `fallback_template` and `ensure_end_token`), a preset
    (`raylm data templates` lists them), a YAML file, or one line with {input_text}, which also applies to `text2text`
    rows."""
    fallback_template: FallbackTemplate = "plain"
    """The preset that `template=auto` uses for conversations if the model has no chat template. With `deepseek`,
    answers start with a space."""
    ensure_end_token: bool = True
    """Make sure that answers end, even if the base model never learned the template's end token
    (docs/data.md#end-tokens)."""
    chat_template_kwargs: dict[str, bool | int | float | str] = {}
    """Chat template variables, such as {enable_thinking: false}. A column with this name overrides them per row. They
    become the exported template's defaults, so servers use them too."""
    system: str | None = None
    """System prompt for training and validation conversations that don't have one. It becomes the exported chat
    template's default."""
    date: datetime.date = Field(default_factory=lambda: datetime.date.today())
    """Date for chat templates that include today's date, such as 2026-12-24. Default: the day the run first started.
    Resumed runs and sweep trials keep that date."""
    loss_on: Literal["assistant", "last_assistant", "all"] = "assistant"
    """Which tokens to train on: every assistant turn, only the last one, or all tokens. Plain text always trains on
    every token."""
    max_seq_len: Annotated[int, Field(ge=8)] | Literal["auto"] = "auto"
    """Maximum sequence length in tokens. `auto` follows the data (docs/data.md#length). In online training, it's the
    prompts plus `rollout.max_tokens`. A generous limit costs no memory unless the data is that long."""
    chunk_len: Annotated[int, Field(ge=8)] | None = None
    """Maximum tokens in a chunk of plain text. Default: `max_seq_len` if you set it, otherwise 1,024."""
    truncation: Literal["split", "drop", "keep_start", "keep_end"] = "split"
    """How to handle examples longer than `max_seq_len`. `split`: split plain text into chunks, and skip and
    count other rows. `drop`: skip plain text too. `keep_start`: cut after the last assistant token that fits.
    `keep_end`: keep the system prompt and the last turns that fit."""
    shuffle: bool = True
    """Shuffle the rows each epoch, using `run.seed`. If false, rows stay in file order."""
    role_map: dict[str, str] = {}
    """Maps role names in the data to system, user, assistant, tool, or tool_call (a turn that calls tools, as JSON)."""
    plain_values: bool = False
    """Read values without their presentation: ignore Excel's number formats and errors, write `24.50` as `24.5` and
    midnight as a date, drop nulls from Parquet structs, and let a repeated JSON key's last value win. Runs that began
    in raylm 0.9 resume with this on."""
    allow_special_tokens: bool = False
    """Tokenize special tokens written in messages as control tokens. If false, they're treated as plain text."""
    allow_eval_overlap: bool = False
    """Also train on rows that are in `data.eval` (docs/data.md#near-duplicates)."""
    allow_image_paths: bool = True
    """Load images from the paths and URLs in rows. If false, only `data:` URLs are allowed, and rows with other images
    are malformed. Turn it off for untrusted data."""
    max_rows: int | None = Field(default=None, ge=1)
    """Read only the first N rows of each dataset, in file order."""
    sample: float = Field(default=1.0, gt=0, le=1)
    """Fraction of the rows to use, selected with `data.split_seed`."""
    check_columns: bool = True
    """Refuse a file whose detected format leaves content unused, whose header looks like data, or that has one message
    per row. To exempt just one dataset, set its `columns` or `format` instead (docs/data.md#unused-columns)."""
    on_bad_row: OnBadRow = "auto"
    """How to handle a malformed row. `error`: stop the run, with a checkpoint if it has trained. `quarantine`: count it
    and write it to rejected.jsonl in the run directory. `auto`: `error` until training begins, then `quarantine`."""
    max_bad_ratio: float = Field(default=0.2, ge=0, le=1)
    """Stop the run if more than this fraction of any dataset is unusable (malformed, too long, or nothing to train
    on)."""
    window_bytes: int = Field(default=128 * 2**20, ge=256)
    """Bytes of text to shuffle at a time. Memory use depends on this rather than on dataset size
    (docs/data.md#large-datasets)."""
    piece_bytes: int = Field(default=2 * 2**20, ge=256)
    """Bytes of text per tokenization task and per cache file. Small windows use smaller pieces so that they can still
    sample many parts of a file."""
    cache: Annotated[bool | Location, Field(union_mode="left_to_right")] = True
    """Cache tokenized rows for later epochs and runs. By default, local files are cached where only you can read them.
    A folder or URI caches every dataset there instead (docs/data.md#the-cache)."""

    @property
    def max_piece_bytes(self) -> int:
        """`piece_bytes`, or less if a window would have only a few pieces."""
        return min(self.piece_bytes, max(self.window_bytes // _PIECES_PER_WINDOW, _SMALL_PIECE_BYTES))

    @property
    def template_options(self) -> dict[str, bool | int | float | str]:
        """`chat_template_kwargs`, plus `date` for the template's `strftime_now` function."""
        return {"strftime_now": self.date.isoformat(), **self.chat_template_kwargs}

    @property
    def eval_names(self) -> tuple[str, ...]:
        """Names of the evaluation datasets; empty if there is only one."""
        return tuple(source.metric_name for source in self.eval) if len(self.eval) > 1 else ()

    @property
    def has_evaluation(self) -> bool:
        """Whether there are rows to evaluate on."""
        return bool(self.eval or self.eval_ratio)

    @model_validator(mode="after")
    def check_eval_source(self) -> Self:
        if self.eval and self.eval_ratio:
            raise ValueError("eval_ratio can't be combined with eval. Remove one of them")
        return self

    @model_validator(mode="after")
    def check_eval_names(self) -> Self:
        for name in self.eval_names:
            if self.eval_names.count(name) > 1:
                raise ValueError(f"eval has two datasets named {name}. Set `name` on one of them")
        return self
