"""Reads a file as a model's run did, so that other commands and later runs give it the prompts it was trained on."""

import logging
from contextlib import suppress
from itertools import chain
from typing import TypeVar

from raylm.config.data import SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.generate import GenerateConfig
from raylm.config.score import ScoreConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.layouts import apply_closest_layout, apply_complete_layout, has_own_layout, has_own_prompt
from raylm.data.detection.resolve import SourceFile, list_files, read_first_raw_rows
from raylm.data.files.readers import LINES, SHEET_SUFFIXES, TEXT_SUFFIXES, format_position
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.prompts import PromptParser, is_trained_bare
from raylm.data.templates.resolve import AUTO, PLAIN
from raylm.errors import ConfigError, DataError
from raylm.models.files.export_record import ExportRecord
from raylm.storage.filesystem import get_suffix
from raylm.utils.formatting import format_labeled

logger = logging.getLogger(__name__)

CommandT = TypeVar("CommandT", GenerateConfig, ScoreConfig, EvaluateConfig)
INHERITED_SETTINGS = {"system", "role_map", "allow_special_tokens"}


def read_like_run(config: CommandT, record: ExportRecord, *, as_prompts: bool = False) -> CommandT:
    """Returns a command's settings with the run's columns, system prompt and template variables. The user's own win.

    Args:
        as_prompts: The command only generates from the rows, so it can drop the chat template if the run did.

    Raises:
        RaylmError: A file can't be read, or only some of the prompts need the chat template.
    """
    if not (config.data and record.layouts):
        return config
    unset = type(config).model_fields.keys() - config.model_fields_set
    settings = {name: getattr(record, name) for name in unset & INHERITED_SETTINGS}
    date = {"strftime_now": record.date.isoformat()} if record.date else {}
    settings["chat_template_kwargs"] = record.chat_template_kwargs | date | config.chat_template_kwargs
    if "template" in unset and not isinstance(config, ScoreConfig):  # scoring would lose the exported system prompt
        settings["template"] = record.template_setting or AUTO
    sources = [_add_columns(source, record, as_prompts=as_prompts) for source in config.data]
    if as_prompts and record.has_rewards:
        sources = [_prefer_prompt_column(source, record) for source in sources]
    if as_prompts and {"template", "system"} <= unset:
        bare = [source for source in sources if _is_bare(source, record)]
        if 0 < len(bare) < len(sources):
            problem = "mixes rows that the run reads with and without the chat template."
            raise ConfigError("data", problem, "Pass one dataset at a time, or set template to auto or none.")
        if bare:
            logger.info("%s", format_labeled([("template", "none, as in training")]))
            settings["template"] = PLAIN
    return config.replace({**settings, "data": tuple(sources)})


def add_training_columns(source: SourceConfig, record: ExportRecord, setting: str) -> SourceConfig:
    """Gives a dataset for further training a recorded layout, if it has all of that one's columns and no mapping."""
    if has_own_layout(source):
        return source
    return apply_complete_layout(source, list_files([source], setting, by_line=record.is_online)[0], record)


def check_text_files(dataset: FileDataset) -> None:
    """Raises DataError if a table, JSON or text file can't be decoded or cut into rows, so that no model loads for it.

    Only the start of a remote or very large file is read. A line of JSON Lines can fail on its own.
    """
    files = [file for file in dataset.files if get_suffix(file.path) in (".json", *SHEET_SUFFIXES, *TEXT_SUFFIXES)]
    local = dataset.copy_with(files=tuple(file for file in files if file.location.is_on_disk))
    remote = [file for file in files if not file.location.is_on_disk and file.is_sampled]
    local_rows = ((local.files[number], raw) for number, raw in local.read_searched_rows())
    remote_rows = ((file, raw) for file in remote for raw in read_first_raw_rows(file))
    for file, raw in chain(local_rows, remote_rows):
        if raw.index < 0 or raw.undecoded:
            raise DataError(format_position(file.path, raw.index, raw.line), raw.problem)


def _add_columns(source: SourceConfig, record: ExportRecord, *, as_prompts: bool) -> SourceConfig:
    """Gives a dataset the most specific training layout that fits it, unless the user has chosen its prompt."""
    if has_own_prompt(source):
        return source
    return apply_closest_layout(source, _find_first_file(source), record, as_prompts=as_prompts)


def _prefer_prompt_column(source: SourceConfig, record: ExportRecord) -> SourceConfig:
    """With rewards, `prompt` is the prompt, even next to columns such as `question` and `answer`."""
    row, _ = _read_first_prompt(source, record)
    if source.format == "auto" and row and "prompt" in map(str.lower, row.ignored_columns):
        return source.replace({"format": "prompt_response"})
    return source


def _is_bare(source: SourceConfig, record: ExportRecord) -> bool:
    row, declared_format = _read_first_prompt(source, record)
    if row is None:
        return False
    if not record.is_online:
        if record.has_template:
            return is_trained_bare(row, has_template=True, wraps_text2text=record.wraps_text2text)
        return row.kind == "text" or bool(row.find_prompt_and_completion())  # a run on chats exports a template
    wants_chat = record.wants_chat or LINES in (source.format, declared_format)
    return row.kind == "text" and record.has_rewards and not wants_chat


def _read_first_prompt(source: SourceConfig, record: ExportRecord) -> tuple[ParsedRow | None, str]:
    """Returns a dataset's first usable row, and the format that its file declares."""
    file = _find_first_file(source)
    parser = PromptParser(file.format, file.columns, AUTO, record.role_map, None, "last", file=file)
    for raw in read_first_raw_rows(file):
        with suppress(Exception):  # the problem is reported when the row is used
            return parser.parse(parser.load(raw.text or ""), raw.format), raw.format
    return None, ""


def _find_first_file(source: SourceConfig) -> SourceFile:
    return list_files([source], "the data setting", for_training=False, by_line=True)[0]
