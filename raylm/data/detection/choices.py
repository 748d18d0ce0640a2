"""Stops a command whose rows may not be the ones that their author sees, and names the settings that decide it."""

from collections.abc import Callable, Mapping, Sequence

from raylm.data.detection.resolve import NUM_CHECKED_ROWS, SourceFile, read_first_raw_rows, select_sampled_files
from raylm.data.detection.rows import parse_text
from raylm.data.files.readers import READERS, SHEET_SUFFIXES, format_position
from raylm.data.problems import OpenChoice
from raylm.data.row_json import MISSING_MARK, PYTHON_MARK
from raylm.errors import DataError
from raylm.storage.filesystem import get_suffix


def check_choices(files: Sequence[SourceFile], role_map: Mapping[str, str], *, uses_answers: bool) -> None:
    """Checks the first rows of the sampled sheets. A later row gets the same message when it's read.

    Raises:
        DataError: The user has to set one of the SHEET_CHOICES. Its `overrides` have the more likely choice.
    """
    for file in select_sampled_files(files):
        if get_suffix(file.path) not in SHEET_SUFFIXES:
            continue
        for raw in read_first_raw_rows(file, NUM_CHECKED_ROWS):
            choice = None
            if raw.index < 0:  # a row only has the text of the file's problem
                choice = _find_choice(next, READERS[get_suffix(file.path)](file.path, file.options))
            elif uses_answers and raw.text and (MISSING_MARK in raw.text or PYTHON_MARK in raw.text):
                choice = _find_choice(parse_text, raw.text, "", file, role_map)
            if choice:
                error = DataError(format_position(file.path, raw.index, raw.line), choice.problem, choice.remedy)
                error.overrides = [choice.override]
                raise error


def _find_choice(read: Callable[..., object], *arguments: object) -> OpenChoice | None:
    try:
        read(*arguments)
    except Exception as error:  # other problems are reported when the row is used
        return error if isinstance(error, OpenChoice) else None
    return None
