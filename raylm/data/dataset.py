"""The way into this package: `open_dataset` finds the files, and `FileDataset` reads, parses and tokenizes them.

Training, preview, stats, plan, evaluate and generate all start here, so they see the same rows.
"""

import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from enum import Enum
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa

from raylm.config.data import DataConfig, SourceConfig
from raylm.config.objective import PROMPTS, ObjectiveConfig
from raylm.data.copies.columns import RowReader
from raylm.data.copies.places import locate_caches
from raylm.data.detection.choices import check_choices
from raylm.data.detection.resolve import SourceFile, list_files, log_layouts
from raylm.data.detection.rows import (
    FileRow,
    check_columns,
    check_first_rows,
    iterate_file,
    parse_text,
    read_first_rows,
    read_selected_rows,
)
from raylm.data.detection.typed_values import warn_about_typed_values
from raylm.data.files.readers import RawRow, read_rows
from raylm.data.formats.parsed_row import ParsedRow, describe_column
from raylm.data.prompts import PromptOptions, PromptUse, check_prompt_columns
from raylm.data.snapshots.folders import read_typed_values, read_unused_columns, reject_incomplete_snapshot
from raylm.data.tokenization.prompt_reader import PromptReader
from raylm.data.tokenization.raw_tables import RAW_SCHEMA, build_raw_table, read_files, read_searched_rows
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import DataError, join_names

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

logger = logging.getLogger(__name__)

_OWN_COLUMNS = "`{{path: PATH, columns: {mapping}}}` for this dataset"


class _Rules(NamedTuple):
    """See `list_files` and `SourceFile`."""

    for_training: bool = False
    by_line: bool = False
    finds_images: bool = False
    skips_links: bool = False
    column_syntax: str = ""


class Use(Enum):
    """What a dataset is read for. That decides whether a text file is a document or has a prompt on each line, whether
    a folder's test split has to be named, and whether columns of images are detected."""

    EXAMPLES = _Rules(for_training=True, finds_images=True)
    """Whole rows, to train on or to measure their loss."""
    PROMPTS = _Rules(for_training=True, by_line=True, finds_images=True)
    """Prompts for online RL, rewards or a judge."""
    TASK = _Rules(for_training=True, by_line=True)
    """An evaluation task's rows, whose columns the task names itself."""
    GENERATION = _Rules(by_line=True, finds_images=True)
    SCORING = _Rules(by_line=True)
    CORPUS = _Rules(column_syntax=_OWN_COLUMNS)
    CONVERSION = _Rules(finds_images=True, skips_links=True, column_syntax="`--columns {pairs}`")


@dataclass(frozen=True)
class FileDataset:
    """The files that one setting names, along with the settings and the tokenizer that their rows are read with.

    Creating one reads and loads nothing, and it can be sent to another process.

    Attributes:
        files: A row's `file` is an index into them.
        sources: A file's `source` is an index into them.
        setting: Such as `data.train`, for messages.
        model: None if the rows aren't tokenized here.
        prompts: Set if the rows are tokenized as prompts, without their completions.
        reward_columns: The columns that a prompt's rewards, environment or agent can read. None means all.
        storage_path: Where a cache may be shared. See `locate_caches`.
    """

    files: tuple[SourceFile, ...]
    config: DataConfig
    sources: tuple[SourceConfig, ...] = ()
    setting: str = "data.train"
    model: TokenizerSource | None = None
    prompts: PromptOptions | None = None
    reward_columns: frozenset[str] | None = None
    storage_path: str | None = None

    def with_settings(self, **settings: Any) -> "FileDataset":
        """Returns a copy with other `data` settings, which aren't validated."""
        return self.copy_with(config=self.config.replace(settings))

    def copy_with(self, **changes: Any) -> "FileDataset":
        """Like `dataclasses.replace`, but the copy doesn't load the same tokenizer again."""
        copy = replace(self, **changes)
        if "tokenizer" in vars(self) and copy.model == self.model:
            vars(copy)["tokenizer"] = self.tokenizer
        return copy

    def make_reader(self, file: int) -> RowReader:
        """Returns how a file is read, which decides the columns of its copies."""
        return RowReader(self.files[file], self.config, self.prompts.use if self.prompts else None, self.reward_columns)

    def locate_caches(self) -> tuple[str | None, ...]:
        """Returns where each file's rows and tokens are cached, or None where they aren't."""
        return locate_caches([file.path for file in self.files], self.config.cache, self.storage_path)

    def log_layouts(self) -> None:
        """Logs which columns were chosen, and how text files are read."""
        log_layouts(self.files)

    def check_columns(self, kind: str) -> None:
        """Raises DataError if the columns match no format or leave content unused. `kind` is a key of ROW_KINDS."""
        if kind == PROMPTS:
            use = self.prompts.use if self.prompts else PromptUse(has_rewards=True)  # which might use any column
            check_prompt_columns(self.files, self.config.role_map, use)
        else:
            check_columns(self.files, self.config.role_map, kind)

    def check_first_rows(self, objective: ObjectiveConfig) -> None:
        """Raises DataError if the first rows have an unknown format, leave content unused, or don't suit the
        objective. Warns about a Python object's values that are trained as text, but weren't text."""
        if self.prompts or objective.is_online:
            self.check_columns(PROMPTS)
        else:
            check_first_rows(self.files, self.config.role_map, objective, on_bad_row=self.config.on_bad_row)
            for number, source in enumerate(self.sources):
                if typed := read_typed_values(source.path):
                    file = next(file for file in self.files if file.source == number)
                    warn_about_typed_values(f"{self.setting}.{number}", typed, file, self.config.role_map)

    def check_snapshots(self) -> None:
        """Warns about the columns that snapshots have left out, or raises DataError if a reward now names one."""
        for number, source in enumerate(self.sources):
            unused = read_unused_columns(source.path)
            where = f"{self.setting}.{number}"
            unmapped = set(self.reward_columns or ()).difference(source.columns)
            if needed := sorted(unmapped.intersection(unused)):
                problem = f"was saved without {join_names(map(describe_column, needed))}, which no reward used then."
                raise DataError(where, problem, "Restore the rewards, or pass the rows to a new run.")
            if unused:
                logger.warning(
                    "%s: not used for training, or saved: %s", where, join_names(map(describe_column, unused))
                )

    def check_template(self) -> None:
        """Loads the tokenizer and its chat template, and raises DataError or ModelError if they can't be used."""
        _ = self.row_tokenizer

    def read_first_rows(self, file: int = 0) -> list[FileRow]:
        """Returns a file's first rows, parsed."""
        return read_first_rows(self.files[file], self.config.role_map)

    def read_rows(self) -> Iterator[FileRow]:
        """Yields every row, parsed or with the reason it can't be. `max_rows` and `sample` don't apply."""
        for file in self.files:
            yield from iterate_file(file, self.config.role_map)

    def read_raw_rows(self, file: int, indices: set[int] | None = None) -> Iterable[RawRow]:
        """Yields a file's rows as JSON text, or only the ones with these indices. `max_rows` and `sample` don't
        apply."""
        source = self.files[file]
        return read_rows(source.path, source.options) if indices is None else read_selected_rows(source, indices)

    def read_searched_rows(self) -> Iterator[tuple[int, RawRow]]:
        """Yields (file, row) for all of a small dataset, or for the start of evenly spaced files in a large one."""
        return read_searched_rows(self.files, self.config)

    def read_batches(self) -> Iterator[pa.Table]:
        """Yields the rows that `max_rows` and `sample` select, in order, as RAW_SCHEMA."""
        return read_files(range(len(self.files)), self.files, self.config)

    def parse(self, file: int, row: RawRow) -> ParsedRow:
        """Returns a row's content. See `as_row_problem` for its errors."""
        return parse_text(row.text or "", row.format, self.files[file], self.config.role_map)

    def tokenize(self, rows: pa.Table | Iterable[tuple[int, RawRow]]) -> pa.Table:
        """Returns the rows' sequences as TOKENS_SCHEMA or PROMPTS_SCHEMA. An unusable row has a reason and no tokens.

        Args:
            rows: A RAW_SCHEMA table, or (file, row) pairs.

        Raises:
            DataError: The template is unsupported.
            ModelError: The tokenizer or its template can't be used.
        """
        if not isinstance(rows, pa.Table):
            tables = [build_raw_table(file, [row]) for file, row in rows]
            rows = pa.concat_tables([RAW_SCHEMA.empty_table(), *tables])
        return self.row_tokenizer.tokenize(rows)

    def encode(self, file: int, row: ParsedRow) -> list[int]:
        """Returns a whole conversation's or text's token IDs, however many. Raises RowProblem if that fails."""
        assert isinstance(self.row_tokenizer, RowTokenizer)
        return self.row_tokenizer.encode(row, file)

    @cached_property
    def tokenizer(self) -> "PreTrainedTokenizerBase":
        """The model's tokenizer. Raises ModelError if it can't be loaded."""
        return self.tokenizer_source.load()

    @cached_property
    def row_tokenizer(self) -> RowTokenizer | PromptReader:
        """What `tokenize` calls. It raises the same errors."""
        if self.prompts:
            return PromptReader(self.files, self.config, self.tokenizer_source, self.tokenizer, self.prompts)
        return RowTokenizer(self.files, self.config, self.tokenizer_source, self.tokenizer)

    @property
    def tokenizer_source(self) -> TokenizerSource:
        """`model`, for code that needs one."""
        assert self.model is not None, "the dataset was opened without a model"
        return self.model

    def __getstate__(self) -> dict[str, Any]:
        """A loaded tokenizer travels along, since loading it imports PyTorch, which takes three times as long as
        unpickling it. Other processes must load remote code themselves."""
        names = [field.name for field in fields(self)]
        if "tokenizer" in vars(self) and not self.tokenizer_source.trust_remote_code:
            names.append("tokenizer")
        return {name: getattr(self, name) for name in names}


def open_dataset(
    sources: Sequence[SourceConfig],
    use: Use,
    setting: str,
    *,
    config: DataConfig | None = None,
    model: TokenizerSource | None = None,
) -> FileDataset:
    """Lists the files of a setting's datasets, and decides their columns from their first rows.

    Args:
        setting: Such as `data.train`, for messages.
        config: How rows are parsed and tokenized. Default: the default settings.
        model: None for an unknown model, such as a server's, which might accept images.

    Raises:
        DataError: A file is missing, unreadable or listed twice, or a dataset's settings don't match its files.
    """

    def accepts_images() -> bool:
        return model is None or model.accepts_images()

    for source in sources:
        reject_incomplete_snapshot(source.path)
    rules = use.value
    config = config or DataConfig.model_construct(train=tuple(sources))
    files = list_files(
        [source.inherit_choices(dict(config)) for source in sources],  # a resumed run's choices are only in `config`
        setting,
        for_training=rules.for_training,
        by_line=rules.by_line,
        accepts_images=accepts_images if rules.finds_images else None,
        expects_images=model is not None and use is not Use.PROMPTS,  # rewards may use any column
        skips_links=rules.skips_links,
        checks_columns=config.check_columns and use is not Use.CORPUS,
        plain=config.plain_values,
    )
    check_choices(files, config.role_map, uses_answers=use in (Use.EXAMPLES, Use.CONVERSION))
    if rules.column_syntax or len(config.train) + len(config.eval) > 1:
        syntax = rules.column_syntax or f"`{{overrides}}` if all datasets have these columns, or else {_OWN_COLUMNS}"
        files = [replace(file, column_syntax=syntax) for file in files]
    return FileDataset(tuple(files), config, tuple(sources), setting, model)
