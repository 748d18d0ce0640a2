"""Warns if a Python object's numbers, booleans or times become text, since their original spelling is lost.

To find out whether a value reaches the model, it's replaced with a marker and its row is parsed. That leaves out unused
columns, labels, scores and token IDs without listing them.
"""

import json
import logging
from collections.abc import Mapping
from dataclasses import replace

from pydantic import JsonValue

from raylm.data.detection.resolve import SourceFile, read_first_raw_rows
from raylm.data.detection.rows import parse_raw_row
from raylm.data.files.table_rows import KeyPath
from raylm.data.schema import parse_if_json
from raylm.errors import join_names
from raylm.utils.display import warn_once

logger = logging.getLogger(__name__)

_MARKER = "raylm-typed-value"
_ADVICE = (
    "A reader that guesses types turns 02134 into 2134 and 1.50 into 1.5, and may respell dates. To keep a "
    "file's spelling, read it as text: ray.data.read_csv takes convert_options=pyarrow.csv.ConvertOptions("
    'default_column_type="string"), and pandas takes dtype=str. For JSON, see docs/data.md#numbers-and-dates.'
)


def warn_about_typed_values(
    where: str, typed: Mapping[KeyPath, str], file: SourceFile, role_map: Mapping[str, str]
) -> None:
    """Logs one warning with an example of each of these values that's part of the text in a file's first rows."""
    usable = [raw for raw in read_first_raw_rows(file) if parse_raw_row(raw, file, role_map).row]
    rows = [parse_if_json(raw.text) for raw in usable]
    examples = []
    for path, text in typed.items():
        if marked := next((changed for row in rows if (changed := _mark(row, path)) != row), None):
            parsed = parse_raw_row(replace(usable[0], text=json.dumps(marked)), file, role_map).row
            if parsed and _MARKER in str(parsed.value):
                examples.append(f"{'.'.join(path)} (as {text})")
    if examples:
        warn_once(logger, f"{where}: numbers, booleans or times are trained as text: {join_names(examples)}. {_ADVICE}")


def _mark(value: JsonValue, path: KeyPath) -> JsonValue:
    if isinstance(value, list):
        return [_mark(item, path) for item in value]
    if isinstance(value, dict) and path and path[0] in value:
        return value | {path[0]: _mark(value[path[0]], path[1:])}
    return value if path or value is None else _MARKER
