"""Resolves the configured datasets into files and their read settings."""

import json
import logging
import shlex
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from difflib import get_close_matches
from functools import cache, lru_cache
from itertools import islice, pairwise
from typing import Any

from raylm.config.data import SHEET_CHOICES, SourceConfig
from raylm.data.detection.columns import (
    Rows,
    collect_values,
    drop_columns,
    guess_caption,
    guess_response,
    guess_roles,
    lacks_header,
    list_columns,
    match_spelling,
)
from raylm.data.detection.image_columns import (
    find_image_columns,
    find_suspected_columns,
    holds_links,
    is_named_like_images,
    select_nearest_images,
)
from raylm.data.detection.lookalikes import is_passage
from raylm.data.files.listing import IMAGE_SUFFIX
from raylm.data.files.readers import LINES, READERS, SHEET_SUFFIXES, TEXT_SUFFIXES, RawRow, ReadOptions, read_rows
from raylm.data.files.selection import select_files
from raylm.data.files.spreadsheets import looks_like_table
from raylm.data.formats.content import is_filled
from raylm.data.formats.images import (
    IGNORE_IMAGES,
    IMAGE_VALUES,
    PLACEHOLDER,
    USE_IMAGE_FOLDER,
    locate_message_images,
)
from raylm.data.formats.nested_values import has_column
from raylm.data.formats.parse import MayOmit, check_format, find_content
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.renaming import (
    IMAGE_KEYS,
    PROMPT_SOURCE_KEYS,
    Aliases,
    Columns,
    fold_name,
    get_ignored_columns,
    get_mapped_columns,
    get_mapped_names,
    name_columns,
    respell_columns,
)
from raylm.data.problems import RowProblem, UnusedContent
from raylm.data.schema import MESSAGE_LISTS, parse_if_json
from raylm.errors import DataError, join_names, suggest_name
from raylm.storage.endpoints import explain_unnamed, is_named
from raylm.storage.filesystem import as_data_error, format_path, get_scheme, get_suffix, join_location, make_absolute
from raylm.storage.locations import Location, parse_location
from raylm.utils.display import warn_once
from raylm.utils.formatting import format_count, format_labeled

logger = logging.getLogger(__name__)

NEUTRAL_KEYS = frozenset((*IMAGE_KEYS, "id"))
"""Keys of `columns` that say nothing about the format of the texts."""
NUM_FIRST_ROWS = 200
"""Number of rows per file from which its columns are decided."""
NUM_CHECKED_ROWS = 5000
"""Number of rows per file from which its unused columns are judged to be content or metadata."""
_MAX_SAMPLE_CHARS = 2**22
_NUM_FIRST_FILES = 8
"""Number of a dataset's files that are sampled even if they look alike."""
_MAX_SEARCHED_ROWS = 20_000
"""Number of rows of a dataset in which a column of `columns` is searched."""


@dataclass(frozen=True, slots=True)
class SourceFile:
    """One file in a dataset.

    Attributes:
        source: Index of the dataset in the configuration.
        format: The dataset's `format` setting.
        columns: Its `columns` setting, plus the image column that `decide_columns` has found.
        weight: Its `weight` setting.
        column_syntax: How errors write a `columns` setting, with the fields `overrides`, `pairs` or `mapping`.
        aliases: The columns that `decide_columns` has mapped.
        image_folder: Its `image_folder` setting, made absolute and ending with a slash, or empty.
        is_sampled: Whether its columns were decided from its own rows, rather than from a similar file's.
        checked_columns: The columns that are filled in the first NUM_CHECKED_ROWS rows, which advice.py judges.
            None if any column may be left unused.
    """

    path: str
    source: int = 0
    format: str = "auto"
    columns: Columns = field(default_factory=dict)
    weight: float = 1.0
    options: ReadOptions = field(default_factory=ReadOptions)
    column_syntax: str = field(default="`{overrides}`", compare=False)
    aliases: Aliases = field(default_factory=dict)
    image_folder: str = ""
    is_sampled: bool = field(default=True, compare=False)
    checked_columns: frozenset[str] | None = field(default=None, compare=False)

    @property
    def location(self) -> Location:
        """Opens and identifies the file."""
        return parse_location(self.path)

    def check_late_content(self, row: ParsedRow, instance: Mapping[str, Any], may_omit: MayOmit | None = None) -> None:
        """Raises UnusedContent if a row leaves out a passage, or content in a column that the file's first rows didn't
        have."""
        if self.checked_columns is None:
            return
        late = [
            name
            for name in row.ignored_columns
            if name not in self.checked_columns or self.has_passage(name, instance.get(name))
        ]
        if late and (names := [name for name in find_content(row, instance, may_omit) if name in late]):
            remedy = "Set `columns` to the columns that you want, with or without it."
            raise UnusedContent(f"the detected format does not use the column {names[0]}, which has content.", remedy)

    def has_passage(self, name: str, value: object) -> bool:
        """Returns whether a cell is content even if the rest of its column looks like metadata. A Hub dataset can't be
        edited, so its first rows decide."""
        return is_passage(name, value) and not self.location.is_published

    def resolve_images(self, row: ParsedRow) -> ParsedRow:
        """Returns a row whose image paths lead to `image_folder`. Raises RowProblem if one isn't safe to open."""
        if not row.has_images:
            return row
        fields = dict(row.fields)
        for key in fields.keys() & MESSAGE_LISTS:
            for image in [image for message in fields[key] for image in message.get("images", ())]:
                if get_scheme(str(image)) and not is_named(image, self.path, self.image_folder):
                    raise RowProblem(*explain_unnamed(image))
            if self.image_folder:
                fields[key] = [locate_message_images(message, self.image_folder) for message in fields[key]]
        return replace(row, value=fields)

    @property
    def may_find_images(self) -> bool:
        """Whether the user has neither chosen the images nor asked for plain text."""
        return self.format not in ("text", LINES) and self.columns.keys().isdisjoint(IMAGE_KEYS)

    @property
    def assumes_header(self) -> bool:
        """Whether it's a sheet whose first row is only the header by default."""
        return get_suffix(self.path) in SHEET_SUFFIXES and not self.options.first_row

    def is_guessed(self, declared_format: str) -> bool:
        """Returns whether the format of the rows is a guess: neither the user nor the file itself names it."""
        return self.format == "auto" and not declared_format and self.columns.keys() <= NEUTRAL_KEYS

    def get_row_settings(self) -> dict[str, Any]:
        """Returns the values that determine the rows of the file, for fingerprints."""
        settings = asdict(replace(self, weight=1.0))
        del settings["column_syntax"], settings["is_sampled"], settings["checked_columns"]
        for name in ("encoding", "plain", *SHEET_CHOICES):  # stored digests from before these options must still match
            if settings["options"][name] in (None, False, "guess"):
                del settings["options"][name]
        return settings


def list_files(
    sources: Sequence[SourceConfig],
    setting: str = "data.train and data.eval",
    *,
    for_training: bool = True,
    by_line: bool = False,
    accepts_images: Callable[[], bool] | None = None,
    expects_images: bool = True,
    skips_links: bool = False,
    checks_columns: bool = True,
    plain: bool = False,
) -> list[SourceFile]:
    """Returns the files of all datasets, in order, with their columns decided.

    Args:
        setting: Name of the setting, for messages.
        for_training: False accepts a folder that holds only a test or validation split without an explicit `split`.
        by_line: Whether text files have one row per line, as prompts do, instead of being documents.
        accepts_images: Whether the model does. It may need a download, so it's only called if the answer matters.
            Without it, nothing looks for images.
        expects_images: Whether an unused column that's merely named like images is an error for a vision model.
        skips_links: Whether to leave out linked images that the rows may not need, instead of asking the user.
        checks_columns: As `data.check_columns`.
        plain: `data.plain_values`.

    Raises:
        DataError: For files that are missing, unreadable or listed twice, for a setting that would have no effect, and
            for a column in a list of `columns` that no row has.
    """
    files: list[SourceFile] = []
    accepts_images = cache(accepts_images) if accepts_images else None
    for number, source in enumerate(sources):
        if f".{source.format}" in READERS:
            problem = f"{source.format} is a file type, but `format` describes the rows."
            remedy = f"Remove `format`, and make sure that the file's name ends with .{source.format}."
            raise DataError(format_path(source.path), problem, remedy)
        check_format(source.format, format_path(source.path))
        selection = select_files(source, setting, for_training=for_training, by_line=by_line)
        image_folder = join_location(make_absolute(source.image_folder), "") if source.image_folder else ""
        template = SourceFile("", number, source.format, source.columns, source.weight, image_folder=image_folder)
        has_captions = selection.captions and template.may_find_images and accepts_images and accepts_images()
        sampled: dict[Hashable, SourceFile] = {}
        for position, (path, options) in enumerate(selection.parts):
            image = selection.captions.get(path, "") if has_captions else ""
            file = replace(template, path=path, options=replace(options, image=image, plain=plain))
            group = _find_sample_group(file, position, accepts_images)
            if group in sampled:
                file = replace(sampled[group], path=path, options=file.options, is_sampled=False)
            else:
                with as_data_error(path, "read"):
                    file.location.open().close()
                file = decide_columns(
                    file,
                    accepts_images,
                    expects_images=expects_images,
                    skips_links=skips_links,
                    checks_columns=checks_columns,
                )
                sampled[group] = file
            files.append(file)
        if accepts_images and selection.images and template.may_find_images and not has_captions:
            _warn_of_unnamed_images(source, files[-len(selection.parts)], selection.images)
    _check_no_overlap(files)
    for number, source in enumerate(sources):
        _check_listed_columns(source, [file for file in files if file.source == number])
    return files


def check_files_exist(sources: Sequence[SourceConfig]) -> None:
    """Raises DataError for a missing dataset, so that a typo doesn't wait for the model's record to download."""
    for source in sources:
        select_files(source, "the data setting", for_training=False, by_line=True)


def decide_columns(
    file: SourceFile,
    accepts_images: Callable[[], bool] | None = None,
    *,
    expects_images: bool = True,
    skips_links: bool = False,
    checks_columns: bool = True,
) -> SourceFile:
    """Returns a file with its column mapping, which depends only on its settings, its first rows and the kind of model.

    Every command therefore reads a file the same way, and so does a resumed run.

    Raises:
        DataError: The file can't be read, it's unclear which images to use, or the model can't see them.
    """
    if file.options.by_line and file.format == "auto":
        lines = [json.loads(raw.text)["text"] for raw in read_first_raw_rows(file) if raw.text]
        if looks_like_table(lines):
            remedy = "Rename it to end with .tsv or .csv. If each whole line is a prompt, set `format: lines` for it."
            raise DataError(format_path(file.path), "looks like a table, not one prompt per line.", remedy)
    sample = read_sample(file)
    rows = load_objects(sample)
    names = set(list_columns(rows))
    columns = respell_columns(file.columns, names)
    rows = drop_columns(rows, get_ignored_columns(columns))
    unmapped = drop_columns(rows, get_mapped_columns(columns, names))
    images = find_image_columns(unmapped, file.image_folder or file.path)
    has_image_key = any(collect_values(key, unmapped) for key in IMAGE_KEYS)
    if accepts_images and file.may_find_images and set(images).difference(IMAGE_KEYS):
        nearest = [shlex.quote(name) for name in select_nearest_images(images, rows)]
        if len(nearest) > 1 and set(nearest).difference(IMAGE_KEYS) and accepts_images():
            remedy = f"Choose one with columns.images={nearest[0]}, or all with columns.images={','.join(nearest)}."
            raise DataError(format_path(file.path), "has several columns with images.", f"{remedy} {IGNORE_IMAGES}")
        if not has_image_key:
            keys = _find_text_keys(drop_columns(unmapped, images), columns)
            if not accepts_images():
                _report_unseen_images(images, rows, file.path, has_prompts=bool(keys - {"text"}))
            elif not (keys and _is_optional_link(nearest[0], rows)):
                columns = {**columns, "images": (nearest[0],)}
            else:
                _report_links(nearest[0], file.path, skips_links=skips_links)
    chosen = {key: columns[key] for key in IMAGE_KEYS if key in columns}
    has_images = any(chosen.values()) if chosen else has_image_key
    texts = drop_columns(rows, {*images, *get_mapped_columns(chosen, names), *IMAGE_KEYS})
    spelling = match_spelling(texts if chosen else rows, columns)
    roles: Aliases = {}
    if rows and file.is_guessed(sample[0].format):
        if checks_columns:
            checked = load_objects(read_sample(file, NUM_CHECKED_ROWS))
            filled = frozenset(name for row in checked for name in row if is_filled(name, row[name]))
            file = replace(file, checked_columns=filled)
        roles = {} if checks_columns and is_headerless(file, texts) else guess_roles(texts)
        if has_images and not roles:
            roles = guess_caption(texts)
    if file.format == "auto" and columns.keys() - NEUTRAL_KEYS == {"prompt"}:
        roles = {**spelling, **guess_response(texts, columns)}
    aliases = roles or spelling
    if accepts_images and expects_images and file.may_find_images and not images:
        suspected = find_suspected_columns(rows, {*get_mapped_columns(columns, names), *aliases})
        if suspected and accepts_images():
            raise _explain_suspected_column(suspected[0], rows, file.path)
    return replace(file, columns=columns, aliases=aliases)


def is_headerless(file: SourceFile, rows: Rows) -> bool:
    """Returns whether a file is a sheet whose first row looks like data."""
    return file.assumes_header and lacks_header(rows)


def _explain_suspected_column(name: str, rows: Rows, path: str) -> DataError:
    """Returns the error for a vision model that would get no images, although a column is named like them."""
    setting = shlex.quote(f"columns.images=[{name}]")  # with a list, rows may lack the column
    if collect_values(name, rows):
        problem = f"the values in the column {name} aren't recognized as images, so this file would give none."
        remedy = f"To use them, make each value {IMAGE_VALUES} and set {setting}. {USE_IMAGE_FOLDER}"
    else:
        problem = f"the column {name} is empty in the first {format_count(len(rows), 'row')}, so it wouldn't be used."
        remedy = f"If later rows have images there, set {setting}."
    return DataError(format_path(path), problem, f"{remedy} {IGNORE_IMAGES}")


def _find_text_keys(rows: Rows, columns: Columns) -> set[str]:
    """Returns the keys under which rows have a prompt or plain text. A lone caption has none."""
    keys = {*columns, *map(fold_name, list_columns(rows)), *guess_roles(rows).values()}
    return keys.intersection((*PROMPT_SOURCE_KEYS, "chosen", "chosen_messages"))


def _is_optional_link(name: str, rows: Rows) -> bool:
    return holds_links(name, rows) and fold_name(name) not in IMAGE_KEYS and PLACEHOLDER not in str(rows)


def _report_links(name: str, path: str, *, skips_links: bool) -> None:
    if not skips_links:
        fix = f"To use them, set columns.images={shlex.quote(name)}. {IGNORE_IMAGES}"
        raise DataError(format_path(path), f"links to images in {name}, but its rows are complete without them.", fix)
    warn_once(logger, f"{format_path(path)}: leaving out the image links in {name}.")


def _report_unseen_images(names: Sequence[str], rows: Rows, path: str, *, has_prompts: bool) -> None:
    """Raises DataError if prompts are likely to ask about the images. Otherwise, it warns."""
    problem = f"has images in {join_names(names)}, but the model accepts only text."
    if has_prompts and any(is_named_like_images(name) or not holds_links(name, rows) for name in names):
        raise DataError(format_path(path), problem, f"Use a vision model. {IGNORE_IMAGES}")
    warn_once(logger, f"{format_path(path)} {problem}")


def _warn_of_unnamed_images(source: SourceConfig, first: SourceFile, images: Sequence[str]) -> None:
    if not any(IMAGE_SUFFIX.search(raw.text or "") for raw in read_sample(first)):
        warn_once(logger, f"{format_path(source.path)}: these images aren't used: {join_names(images)}.")


def load_objects(sample: Sequence[RawRow]) -> Rows:
    """Returns the rows that are JSON objects, decoded."""
    return [row for raw in sample if isinstance(row := parse_if_json(raw.text), dict)]


def read_sample(file: SourceFile, count: int = NUM_FIRST_ROWS) -> list[RawRow]:
    """Returns a file's first rows, whichever slice of it is used. Raises DataError if the disk or network fails."""
    if get_suffix(file.path) in TEXT_SUFFIXES:  # it has no columns to decide
        return []
    return read_first_raw_rows(replace(file, options=replace(file.options, start=0, stop=None)), count)


def read_first_raw_rows(file: SourceFile, count: int = NUM_FIRST_ROWS) -> list[RawRow]:
    """Returns the first `count` rows of a file's slice, up to NUM_CHECKED_ROWS, or fewer if they're very long.

    Checks share this cached result, since opening a workbook means reading all of it.

    Raises:
        DataError: The disk or network fails.
    """
    options = file.options
    version = file.location.read_version()
    read = _read_start if version else _read_start.__wrapped__
    rows = read(file.path, replace(options, stop=None), version)
    return rows[: None if options.stop is None else options.stop - options.start][:count]


@lru_cache(maxsize=2 * _NUM_FIRST_FILES)
def _read_start(path: str, options: ReadOptions, version: str) -> list[RawRow]:
    sample = []
    num_chars = 0
    for raw in islice(read_rows(path, options), NUM_CHECKED_ROWS):
        if raw.unread:
            raise DataError(format_path(path), raw.problem)
        sample.append(raw)
        num_chars += len(raw.text or "")
        if num_chars > _MAX_SAMPLE_CHARS:
            break
    return sample


def select_sampled_files(files: Sequence[SourceFile]) -> list[SourceFile]:
    """Returns the files whose columns were decided from their own rows."""
    return [file for file in files if file.is_sampled]


def _find_sample_group(file: SourceFile, position: int, accepts_images: Callable[[], bool] | None) -> Hashable:
    """Returns a value that's the same for the files in a dataset that are read alike. Only the first one is sampled."""
    if file.location.is_published:  # a split's shards share their columns, and reading one downloads it
        return 0
    if not file.location.is_on_disk or position < _NUM_FIRST_FILES:  # the index opens the rest, in parallel
        return min(position, _NUM_FIRST_FILES - 1)
    if file.may_find_images and accepts_images and accepts_images():  # any row may be the first one with an image
        return position
    first = next(read_rows(file.path, replace(file.options, start=0, stop=None)), None)
    if first and isinstance(row := parse_if_json(first.text), dict):
        return first.format, frozenset((name, type(value)) for name, value in row.items())
    return position


def log_layouts(files: Sequence[SourceFile]) -> None:
    """Logs the header lines with the column mappings that raylm has chosen, and with how it reads text files."""
    for mapping in filter(None, dict.fromkeys(map(_describe_mapping, files))):
        logger.info("%s", format_labeled([("columns", mapping)]))
    json_files = [file for file in select_sampled_files(files) if get_suffix(file.path) == ".json"]
    for key in dict.fromkeys(raw.key for file in json_files for raw in read_sample(file, 1) if raw.key):
        logger.info("%s", format_labeled([("rows", f"the list in {key!r}")]))
    texts = [file.options for file in files if get_suffix(file.path) in TEXT_SUFFIXES]
    if count := sum(not (options.by_line or options.image) for options in texts):
        text = f"{format_count(count, 'document')}, cut into blocks if long. For one example per line, use"
        logger.info("%s", format_labeled([("text", text), ("", "'data={path: FILE, format: lines}'")]))


def _describe_mapping(file: SourceFile) -> str:
    if file.options.image:
        return "images: the image next to each text file"
    images = [f"images: {name_columns('images', file.columns)}"] if file.columns.get("images") else []
    return ", ".join([*images, *(f"{key}: {name.strip()}" for name, key in file.aliases.items())])


def select_first_local_files(files: Sequence[SourceFile]) -> list[SourceFile]:
    """Returns the first local file of each dataset."""
    first_files: dict[int, SourceFile] = {}
    for file in files:
        if file.location.is_on_disk:
            first_files.setdefault(file.source, file)
    return list(first_files.values())


def name_files(files: Sequence[SourceFile]) -> list[str]:
    """Returns a unique name for each file: its path without secrets, plus a number if the path repeats, as with two
    slices of a split."""
    counts = Counter[str]()
    names = []
    for path in (format_path(file.path) for file in files):
        counts[path] += 1
        names.append(path if counts[path] == 1 else f"{path}#{counts[path]}")
    return names


def _check_no_overlap(files: Sequence[SourceFile]) -> None:
    for first, second in pairwise(
        sorted(files, key=lambda file: (file.path, file.options.sheet or "", file.options.start))
    ):
        stop = first.options.stop
        is_same = first.path == second.path and first.options.sheet == second.options.sheet
        if is_same and (stop is None or second.options.start < stop):
            remedy = "List each file once, or use slices that don't overlap. To repeat rows, set a weight above 1."
            raise DataError(format_path(first.path), "is listed twice.", remedy)


def _check_listed_columns(source: SourceConfig, files: Sequence[SourceFile]) -> None:
    """Raises DataError for a wrong name in a list of `columns`. A single row does not show it, because it may lack
    these columns. If the dataset is too large to search, and no column has a similar name, it only warns."""
    listed = [
        name for file in files[:1] for names in file.columns.values() if not isinstance(names, str) for name in names
    ]
    if not listed:
        return
    first_rows = load_objects(read_first_raw_rows(files[0]))
    missing = [name for name in listed if not any(has_column(row, name) for row in first_rows)]
    if not missing:
        return
    present = set(list_columns(first_rows))
    raw_rows = (raw for file in files for raw in read_rows(file.path, file.options))
    for raw in islice(raw_rows, _MAX_SEARCHED_ROWS):
        row = parse_if_json(raw.text)
        if isinstance(row, dict):
            present.update(row)
            missing = [name for name in missing if not has_column(row, name)]
        if not missing:
            return
    if not present:  # the problems of the rows are reported later
        return
    name = missing[0]
    if next(raw_rows, None) is None or get_close_matches(name, present - get_mapped_names(source.columns)):
        problem = f"no row has the column {name!r}, which is set in columns."
        raise DataError(format_path(source.path), problem, suggest_name(name, sorted(present)))
    logger.warning("%s: the first %d rows have no column %r", format_path(source.path), _MAX_SEARCHED_ROWS, name)
