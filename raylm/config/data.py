"""The `data` section: datasets, and how their rows become packed sequences of tokens."""

import datetime
import os
import re
import sys
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from raylm.config.base import BaseConfig, Location, ValueT, convert_path

LAZY_TYPES = ("ray.data.Dataset", "datasets.IterableDataset")
"""Classes of objects whose rows are computed when they are read."""
_OBJECT_TYPES = (
    *LAZY_TYPES,
    "datasets.Dataset",
    "datasets.DatasetDict",
    "datasets.IterableDatasetDict",
    "pandas.DataFrame",
    "pyarrow.Table",
)
_PIECES_PER_WINDOW = 16
_SMALL_PIECE_BYTES = 2**15
_DATASET_PATH = re.compile(r"^hf://|\.(jsonl?|ndjson|parquet|arrow|csv|tsv)\b|\*")


def wrap_in_list(value: ValueT) -> ValueT | list[ValueT]:
    """Accepts a single item in place of a list."""
    return [value] if isinstance(value, str | dict) or callable(value) else value


def wrap_path_in_section(value: ValueT) -> ValueT | dict[str, ValueT]:
    """Accepts a path, or the function of a reward, in place of a section."""
    return {"path": value} if isinstance(value, str) or callable(value) else value


class SourceConfig(BaseConfig):
    """One dataset: a file, a folder, a glob pattern, a URL, or a dataset on the Hugging Face hub."""

    path: Location = Field(min_length=1)
    """File, folder, pattern with `*`, URL (`s3://`, `gs://`, `abfs://`, `https://`), or `hf://ORG/NAME`."""
    format: str = "auto"
    """Format of the rows (`raylm data templates` lists them). `auto` detects it from the keys of each row, and stops if
    this format would leave a column with content unused."""
    columns: dict[str, str | tuple[str, ...]] = {}
    """Maps keys of the format to keys in the data, such as {question: problem, answer: solution}. The columns in a list
    are joined, and can be missing in a row: {question: [context, problem]}."""
    weight: float = Field(default=1.0, gt=0, le=1000)
    """How often an epoch uses each row: with 2, twice; with 0.5, half of the rows are used, and the other half in the
    next epoch. Only for `data.train`."""
    config: str | None = Field(default=None, min_length=1)
    """Config (subset) of a Hub dataset or folder, as declared in its README.md."""
    split: str | None = Field(default=None, min_length=1)
    """Split of a Hub dataset or folder, such as `test`, `train[:10%]` or `train+validation`. If the dataset has splits,
    the default is `train`, but evaluation requires an explicit split."""
    revision: str | None = Field(default=None, min_length=1)
    """Branch, tag or commit of a Hub dataset."""

    def refuse(self, *names: str, reason: str) -> None:
        """Raises ValueError if any of these settings is set. reason: completes "`name` has no effect …"."""
        for name in self.model_dump(include=set(names), exclude_defaults=True):
            raise ValueError(f"`{name}` has no effect {reason}. Remove it")


class EvalSourceConfig(SourceConfig):
    """A dataset to evaluate on."""

    name: Annotated[str, Field(pattern=r"^[\w.-]+$")] | None = None
    """Name in the metric `eval/NAME/loss`, which is reported if there are several evaluation datasets. Default: the
    name of the file or folder."""

    @property
    def metric_name(self) -> str:
        """`name`, or a name derived from the path: `eval/dolly.jsonl.gz` becomes dolly, `squad/*.json` becomes
        squad."""
        parts = (re.sub(r"\.\w+(\.(gz|bz2|xz|zst))?$", "", part) for part in self.path.partition("?")[0].split("/"))
        names = [re.sub(r"[^\w.-]+", "_", part).strip("_.") for part in parts]
        return self.name or next(filter(None, reversed(names)), "eval")


def find_object_type(value: object) -> str | None:
    """Returns the name of the class, such as `pandas.DataFrame`, if a value is a dataset of another library. Imports
    nothing: a library that is not imported has made no objects."""
    for name in _OBJECT_TYPES:
        module, _, class_name = name.rpartition(".")
        if isinstance(value, getattr(sys.modules.get(module), class_name, ())):
            return name
    return None


def is_data_object(value: object) -> bool:
    """Returns whether a value has the rows of a dataset itself, and not their path (data/sources/objects.py).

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
    has_paths = any(isinstance(path, str) for path in paths)  # then, other keys are mistakes
    for candidate in (*sources, *paths) if has_paths else (value, *sources, *paths):
        if is_data_object(candidate):
            kind = find_object_type(candidate) or "list of rows"
            hint = "" if find_object_type(candidate) else ". If it is a list of datasets, each needs the key `path`"
            raise ValueError(
                f"a configuration cannot hold a {kind}. Pass it to the Python function as an override, as in "
                f'raylm.train(config, {{"data.train": rows}}){hint}'
            )
    return value


def _refuse_weights(sources: tuple[SourceConfig, ...]) -> tuple[SourceConfig, ...]:
    for source in sources:
        source.refuse("weight", reason="outside data.train")
    return sources


TrainSources = Annotated[
    tuple[Annotated[SourceConfig, BeforeValidator(wrap_path_in_section)], ...],
    BeforeValidator(wrap_in_list),
    BeforeValidator(_refuse_objects),
]
Sources = Annotated[TrainSources, AfterValidator(_refuse_weights)]
EvalSources = Annotated[
    tuple[Annotated[EvalSourceConfig, BeforeValidator(wrap_path_in_section)], ...],
    BeforeValidator(wrap_in_list),
    BeforeValidator(_refuse_objects),
    AfterValidator(_refuse_weights),
]


class DataConfig(BaseConfig):
    """Datasets, and how their rows become packed sequences of tokens."""

    train: TrainSources = Field(min_length=1)
    """Training datasets: a path, or a list of paths and mappings with `path`, `format`, `weight`, …"""
    eval: EvalSources = ()
    """Datasets for the evaluation loss. If there are several, the loss of each is reported too."""
    eval_ratio: Annotated[float, Field(ge=0, lt=1)] | None = None
    """Fraction of `data.train` to hold out as a validation set, such as 0.05. A hash of each row's prompt decides, so
    every run holds out the same rows, and the fraction is approximate. Can't be combined with `data.eval`."""
    train_ratio: float = Field(default=1.0, gt=0, le=1)
    """Fraction of the training rows of each dataset that is trained on. Unlike `data.sample`, it does not change the
    evaluation rows. The rows of a smaller fraction are among those of a larger one. Reports count the rows and tokens
    before it applies."""
    split_seed: int = Field(default=0, ge=0, lt=2**31)
    """Seed that picks the rows of `data.sample`, of `data.train_ratio` and of each window. It's separate from
    `run.seed`, so runs with different seeds see the same rows."""
    template: str = "auto"
    """Chat template: `auto` (the tokenizer's own), a preset (`raylm data templates` lists them), a YAML file,
    or one line with {input_text}."""
    chat_template_kwargs: dict[str, bool | int | float | str] = {}
    """Variables of the chat template, such as {enable_thinking: false}. A column of this name overrides them for a row.
    They become defaults of the exported template, so servers use them too."""
    system: str | None = None
    """System prompt for conversations that have none, in training and evaluation. It becomes the default of the
    exported chat template, so the export contains this text. A request's own system prompt takes precedence."""
    date: datetime.date = Field(default_factory=lambda: datetime.date.today())
    """Date that a chat template writes if it shows the current date, such as 2026-12-24. Default: the day of the first
    start, which resumed runs and the trials of a sweep keep."""
    loss_on: Literal["assistant", "last_assistant", "all"] = "assistant"
    """Tokens that carry loss: those of every assistant turn, of the last one, or all. Plain text always carries loss on
    every token."""
    max_seq_len: int = Field(default=1024, ge=8)
    """Length of a packed sequence in tokens, and maximum length of each sequence in it."""
    truncation: Literal["split", "drop", "keep_start", "keep_end"] = "split"
    """What happens to a sequence longer than `max_seq_len`. `split`: plain text is split into several sequences, and
    other rows are skipped and counted. `drop`: plain text is skipped too. `keep_start`: it ends after the last
    assistant token that fits. `keep_end`: the system prompt and the last turns that fit are kept."""
    packing: bool | Literal["auto"] = "auto"
    """Pack several sequences into one, without padding. Attention never crosses from one sequence to another. `auto`:
    on, unless `training.global_batch_size=auto` needs steps smaller than one packed sequence."""
    shuffle: bool = True
    """Shuffle the rows in each epoch, with `run.seed`. If false, rows keep the order of the files."""
    role_map: dict[str, str] = {}
    """Maps role names in the data to system, user, assistant, tool, or tool_call (a turn that calls tools, as JSON)."""
    allow_special_tokens: bool = False
    """Turn the names of control tokens in messages into control tokens. If false, they stay text."""
    allow_image_paths: bool = True
    """Read the files and URLs that rows name as images. If false, such a row is malformed, and images must be `data:`
    URLs. Set it to false for rows from people who may not read the files of the machine."""
    max_rows: int | None = Field(default=None, ge=1)
    """Maximum number of rows to read from each dataset: the first ones in the order of its files."""
    sample: float = Field(default=1.0, gt=0, le=1)
    """Fraction of the rows to use, selected with `data.split_seed`."""
    on_bad_row: Literal["error", "quarantine"] = "error"
    """`error`: a malformed row stops the run. `quarantine`: it is counted and written to rejected.jsonl in the run
    directory."""
    max_bad_ratio: float = Field(default=0.2, ge=0, le=1)
    """Maximum fraction of unusable rows (malformed, too long, or without trainable tokens) in each dataset. The run
    stops above it."""
    window_bytes: int = Field(default=128 * 2**20, ge=256)
    """Bytes of text that are shuffled and packed together (128 MiB are about 30 million tokens). Larger data are read
    in several windows, each a sample of every dataset. A run's memory depends on this size, not on the size of
    the data."""
    piece_bytes: int = Field(default=2 * 2**20, ge=256)
    """Bytes of text that one task tokenizes, and that one file of the cache covers. Small windows get smaller
    pieces, so that they can still sample many parts of a file."""
    cache: Annotated[bool | Location, Field(union_mode="left_to_right")] = True
    """Keep tokenized rows for later epochs and runs: in ~/.cache/raylm/data on the node of the driver (true), in the
    given folder or URI, or not at all (false)."""

    @property
    def max_piece_bytes(self) -> int:
        """`piece_bytes`, or less if a window would have only a few pieces."""
        return min(self.piece_bytes, max(self.window_bytes // _PIECES_PER_WINDOW, _SMALL_PIECE_BYTES))

    @property
    def template_options(self) -> dict[str, bool | int | float | str]:
        """`chat_template_kwargs`, and `date` for the function `strftime_now` of chat templates."""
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
            raise ValueError("eval_ratio excludes eval. Remove one of them")
        return self

    @model_validator(mode="after")
    def check_eval_names(self) -> Self:
        for name in self.eval_names:
            if self.eval_names.count(name) > 1:
                raise ValueError(f"eval has two datasets with the name {name}. Set `name` of one of them")
        return self
