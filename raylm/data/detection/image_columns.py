"""Recognizes the columns that hold images by their values: embedded files, paths and links.

A path counts even if its file is missing, so a wrong folder is reported instead of training on the text alone.
"""

import json
import os
import re
from collections.abc import Collection, Sequence

from pydantic import JsonValue

from raylm.data.column_names import COMPLETION_PARTS, read_name
from raylm.data.detection.columns import FORMAT_KEYS, Rows, collect_values, list_columns
from raylm.data.files.listing import is_image
from raylm.data.formats.content import is_boolean, is_content, is_frequent, parse_container
from raylm.data.formats.images import locate_image
from raylm.data.formats.renaming import IMAGE_KEYS, fold_name
from raylm.storage.filesystem import WEB_SCHEMES, get_scheme

_LINK_WORDS = frozenset(("image", "images", "img", "photo", "picture"))
"""A link without an extension could lead to anything, so only its column's name can tell."""
_REFERENCE_NAME = re.compile(
    r"(.*_)?(image|img|photo|picture)s?(_?(id|name|file|path|url|uri|link|key|base_?64|b64|bytes|data|str|\d++)s?)*"
)
"""Matches `image_id` and `source_img_file_name`, but not `image_width`."""
_FACT_NAME = re.compile(r"(has|is|with|needs|requires|n|num|number|total)_")
_MESSAGE_IMAGE = re.compile(r'"type\\*": ?\\*"image|"images\\*":')
"""Matches an image in a message, even if the messages are stored as JSON text."""
_MIN_IMAGE_RATIO = 0.8
"""A few bad cells don't hide an image column, and a few images in a list of files don't make one."""


def find_image_columns(rows: Rows, dataset: str) -> list[str]:
    """Returns the columns whose values are images. Relative paths start from the `dataset` file's folder."""
    return [name for name in list_columns(rows) if _holds_images(name, rows, dataset)]


def find_suspected_columns(rows: Rows, used: Collection[str]) -> list[str]:
    """Returns the unused columns that are named like images, unless the rows have images under a standard key."""
    names = [name for name in list_columns(rows) if name not in used and _names_reference(name)]
    names = [name for name in names if not any(is_boolean(row.get(name)) for row in rows)]
    if not names or any(row.keys() & IMAGE_KEYS or _MESSAGE_IMAGE.search(json.dumps(row)) for row in rows):
        return []
    return names


def select_nearest_images(names: Sequence[str], rows: Rows) -> list[str]:
    """Keeps embedded images over paths, and paths over links, because datasets often record where an image is from."""
    embedded = [name for name in names if _list_references(name, rows)[0].startswith("data:")]
    paths = [name for name in names if not holds_links(name, rows)]
    return embedded or paths or list(names)


def holds_links(name: str, rows: Rows) -> bool:
    """Returns whether an image column links to the web."""
    return get_scheme(_list_references(name, rows)[0]) in WEB_SCHEMES


def is_named_like_images(name: str) -> bool:
    """Returns whether a column's name says that it holds images."""
    return not _LINK_WORDS.isdisjoint(read_name(name).stem)


def _names_reference(name: str) -> bool:
    snake_case = re.sub(r"(?<=[a-z])(?=[A-Z])|\W+", "_", name.strip()).lower()
    return bool(_REFERENCE_NAME.fullmatch(snake_case)) and not _FACT_NAME.match(snake_case)


def _holds_images(name: str, rows: Rows, dataset: str) -> bool:
    meaning = read_name(name)
    schemes = WEB_SCHEMES if is_named_like_images(name) else ()
    references = _list_references(name, rows)
    images = [text for text in references if is_image(text) or get_scheme(text) in schemes]
    if not images or len(images) < _MIN_IMAGE_RATIO * len(references):
        return False
    if fold_name(name) in IMAGE_KEYS or images[0].startswith("data:"):
        return True
    if meaning.part in COMPLETION_PARTS and meaning.is_clear:
        return False  # the model is meant to write the file's name
    names_text = fold_name(name) in FORMAT_KEYS or (meaning.part in COMPLETION_PARTS and len(meaning.stem) == 1)
    if names_text or is_frequent(sum(is_content(name, text) for text in images), len(images)):
        return any(_is_in_folder(image, dataset) for image in images)  # or it's a text that ends with a name
    return True


def _list_references(name: str, rows: Rows) -> list[str]:
    return [_get_first_reference(name, cell) for cell in collect_values(name, rows)]


def _get_first_reference(name: str, cell: JsonValue) -> str:
    value = parse_container(cell)
    if isinstance(value, list) and value:
        value = value[0]
    if isinstance(value, dict) and (value.keys() <= {"bytes", "path", "url"} or is_named_like_images(name)):
        value = value.get("bytes") or value.get("path") or value.get("url")
    return value if isinstance(value, str) else ""


def _is_in_folder(image: str, dataset: str) -> bool:
    """Never looks outside the dataset's folder, since the data may be untrusted."""
    path = locate_image(image, dataset)
    return path.startswith(os.path.join(os.path.dirname(dataset), "")) and os.path.isfile(path)
