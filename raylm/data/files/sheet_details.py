"""Reads what calamine doesn't report about a workbook's sheets: number formats, formulas and hidden rows.

openpyxl could do that for .xlsx files, but it refuses many that Excel opens, and builds an object for each empty cell.
"""

import io
import posixpath
import re
import struct
import zipfile
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import IO
from xml.etree import ElementTree
from xml.parsers import expat

from raylm.data.problems import RowProblem

MAX_UNPACKED_BYTES = 512 * 2**20
MAX_CELLS = 2**24
"""Includes the empty cells above and to the left of the last value, since calamine allocates them."""
_CHUNK_BYTES = 2**22
_EMPTY_ROW = re.compile(rb'<row r="[^>]*+>(?:(?<=/>)|(?:<c [^>]*+>(?:(?<=/>)|</c>))*+</row>)(?=<row r=")')
"""A row with nothing but formatting, unless the next row counts on it for its number."""
_OLE_START = b"\xd0\xcf\x11\xe0"
_SMALL_SECTOR_BYTES = 64
_XLS_END = 0x0A
_XLS_SHEET = 0x85
_XLS_ROW = 0x208
_XLS_HIDDEN = 0x20


@dataclass(slots=True)
class SheetDetails:
    """Rows and columns count from 0.

    Attributes:
        formats: The number format of each formula, error and formatted number. None if they can't be read.
        filled_rows: The rows with a value or a formula. None if they aren't known.
        area: The number of cells up to the last value.
    """

    formats: dict[tuple[int, int], str] | None = None
    filled_rows: set[int] | None = None
    hidden_rows: set[int] = field(default_factory=set)
    area: int = 0


def check_size(num_bytes: int) -> None:
    """Raises RowProblem if a workbook is too large."""
    if num_bytes > MAX_UNPACKED_BYTES:
        raise RowProblem(f"unpacks to more than {MAX_UNPACKED_BYTES // 2**20} MiB.", "Save the sheet as CSV UTF-8.")


def open_archive(content: bytes) -> zipfile.ZipFile | None:
    """Returns an .xlsx file's parts, or None for an .xls file, even though Excel embeds a ZIP file in those too."""
    if content.startswith(_OLE_START) or not zipfile.is_zipfile(io.BytesIO(content)):
        return None
    archive = zipfile.ZipFile(io.BytesIO(content))
    check_size(sum(part.file_size for part in archive.infolist() if "/media/" not in part.filename))
    return archive


def read_xlsx_details(archive: zipfile.ZipFile, names: Collection[str]) -> dict[str, SheetDetails]:
    """Returns the details of the named sheets. Raises RowProblem if they have too many cells."""
    parts = {name.replace("\\", "/").lower(): name for name in archive.namelist()}

    def find_elements(path: str, *tags: str) -> Iterator[ElementTree.Element]:
        if path in parts:
            yield from ElementTree.fromstring(archive.read(parts[path])).iterfind(
                "/".join(f"{{*}}{tag}" for tag in tags)
            )

    def list_targets(folder: str, name: str) -> Iterator[tuple[str, str, str]]:
        for link in find_elements(posixpath.join(folder, f"_rels/{name}.rels"), "Relationship"):
            path = posixpath.normpath(posixpath.join("/", folder, link.get("Target", "").replace("\\", "/")))
            yield link.get("Id", ""), posixpath.basename(link.get("Type", "")), path.lstrip("/").lower()

    from openpyxl.styles.numbers import BUILTIN_FORMATS

    main = next((path for _, kind, path in list_targets("", "") if kind == "officeDocument"), "xl/workbook.xml")
    targets = list(list_targets(*posixpath.split(main)))
    styles = next((path for _, kind, path in targets if kind == "styles"), "xl/styles.xml")
    codes = {str(number): code for number, code in BUILTIN_FORMATS.items()}
    codes |= {one.get("numFmtId", ""): one.get("formatCode", "") for one in find_elements(styles, "numFmts", "numFmt")}
    formats = [codes.get(one.get("numFmtId", "")) or "General" for one in find_elements(styles, "cellXfs", "xf")]
    paths = {key: path for key, _, path in targets}
    details: dict[str, SheetDetails] = {}
    for sheet in find_elements(main, "sheets", "sheet"):
        if (name := sheet.get("name", "")) in names:
            key = next(value for attribute, value in sheet.items() if attribute.endswith("}id"))
            scanner = _SheetScanner(name, formats, MAX_CELLS - sum(earlier.area for earlier in details.values()))
            with archive.open(parts[paths[key]]) as xml:
                details[name] = scanner.scan(xml)
    return details


class _SheetScanner:
    """Collects a sheet's details as its XML streams by."""

    def __init__(self, name: str, style_formats: Sequence[str], max_cells: int) -> None:
        self._name = name
        self._style_formats = dict(enumerate(style_formats))
        self._max_cells = max_cells
        self._formats: dict[tuple[int, int], str] = {}
        self._filled_rows: set[int] = set()
        self._hidden_rows: set[int] = set()
        self._row = -1
        self._column = -1
        self._height = 0
        self._width = 0
        self._cell: dict[str, str] | None = None
        self._parser = expat.ParserCreate()
        self._parser.StartElementHandler = self._start

    def scan(self, xml: IO[bytes]) -> SheetDetails:
        while chunk := xml.read(_CHUNK_BYTES):
            self._parser.Parse(_EMPTY_ROW.sub(b"", chunk))
        return SheetDetails(self._formats, self._filled_rows, self._hidden_rows, self._height * self._width)

    def _start(self, tag: str, attributes: dict[str, str]) -> None:
        tag = tag.rpartition(":")[2]
        self._parser.CharacterDataHandler = None
        if tag == "c":
            self._cell = attributes
            self._row, self._column = (
                _parse_place(attributes["r"]) if "r" in attributes else (self._row, self._column + 1)
            )
        elif tag == "row":
            self._row = int(attributes.get("r", self._row + 2)) - 1
            self._column = -1
            if attributes.get("hidden") in ("1", "true"):
                self._hidden_rows.add(self._row)
        elif tag == "v":  # it may be empty
            self._parser.CharacterDataHandler = self._read_value
        elif tag in ("f", "is"):
            self._add_cell(has_formula=tag == "f")
        elif tag == "extLst":  # its formulas belong to no cell
            self._cell = None

    def _read_value(self, text: str) -> None:
        if text.strip() or (self._cell and self._cell.get("t") == "str"):
            self._add_cell(has_formula=False)

    def _add_cell(self, *, has_formula: bool) -> None:
        if self._cell is None:
            return
        code = self._style_formats.get(int(self._cell.get("s") or 0), "General")
        kind = self._cell.get("t", "n")
        if has_formula or kind in ("e", "d") or (kind == "n" and code != "General"):
            self._formats[self._row, self._column] = code
        self._cell = None
        self._filled_rows.add(self._row)
        self._height = max(self._height, self._row + 1)
        self._width = max(self._width, self._column + 1)
        if self._height * self._width > self._max_cells:
            place = name_cell(self._row, self._column)
            problem = f"has more than {MAX_CELLS:,} cells up to {place} in {self._name!r}."
            raise RowProblem(problem, "Delete stray cells outside the table, or save it as CSV UTF-8.")


def name_cell(row: int, column: int) -> str:
    """Returns a cell's name, such as `C2`."""
    from openpyxl.utils import get_column_letter

    return f"{get_column_letter(column + 1)}{row + 1}"


def _parse_place(name: str) -> tuple[int, int]:
    letters = name.rstrip("0123456789")
    column = 0
    for letter in letters.upper():
        column = 26 * column + ord(letter) - ord("A") + 1
    return int(name[len(letters) :]) - 1, column - 1


def read_xls_details(content: bytes, all_names: Sequence[str]) -> dict[str, SheetDetails]:
    """Returns the hidden rows of an .xls file's sheets, given their names in order ([MS-XLS] 2.4.28 and 2.4.221)."""
    stream = _read_workbook_stream(content)
    starts = [int.from_bytes(body[:4], "little") for kind, body in _list_records(stream, 0) if kind == _XLS_SHEET]
    details = {}
    for name, start in zip(all_names, starts, strict=False):
        rows = (body for kind, body in _list_records(stream, start) if kind == _XLS_ROW)
        hidden = {int.from_bytes(body[:2], "little") for body in rows if body[12] & _XLS_HIDDEN}
        details[name] = SheetDetails(hidden_rows=hidden)
    return details


def _list_records(stream: bytes, offset: int) -> Iterator[tuple[int, bytes]]:
    """Yields the type and body of each record up to the first end mark. A sheet's rows come before its charts."""
    while offset + 4 <= len(stream):
        kind, size = struct.unpack_from("<HH", stream, offset)
        if kind == _XLS_END:
            return
        yield kind, stream[offset + 4 : offset + 4 + size]
        offset += 4 + size


def _read_workbook_stream(content: bytes) -> bytes:
    """Returns the records in an OLE compound file ([MS-CFB]), which is a small file system."""
    if not content.startswith(_OLE_START):
        return b""
    sectors = _cut(content, 1 << content[30])[1:]
    directory_start, _, small_bytes, small_table_start, _, following, _, *places = _read_numbers(content[48:512])
    while following < len(sectors) and len(places) < len(sectors):
        *more, following = _read_numbers(sectors[following])
        places += more
    table = _read_numbers(b"".join(sectors[place] for place in places[: len(sectors)] if place < len(sectors)))
    entries = list(struct.iter_unpack("<64s52xII4x", _read_chain(sectors, table, directory_start)))
    for name, start, num_bytes in entries:
        if name.decode("utf-16-le", "replace").partition("\0")[0].lower() in ("workbook", "book"):
            if num_bytes < small_bytes:  # small streams share the first entry's sectors
                _, shared_start, _ = entries[0]
                shared = _cut(_read_chain(sectors, table, shared_start), _SMALL_SECTOR_BYTES)
                return _read_chain(shared, _read_numbers(_read_chain(sectors, table, small_table_start)), start)
            return _read_chain(sectors, table, start)
    return b""


def _read_chain(sectors: Sequence[bytes], table: Sequence[int], number: int) -> bytes:
    """Joins the sectors from `number` on. The table has each one's successor, and may loop if it's damaged."""
    chain: list[bytes] = []
    while number < min(len(table), len(sectors)) and len(chain) < len(sectors):
        chain.append(sectors[number])
        number = table[number]
    return b"".join(chain)


def _cut(content: bytes, size: int) -> list[bytes]:
    return [content[start : start + size].ljust(size, b"\0") for start in range(0, len(content), size)]


def _read_numbers(packed: bytes) -> list[int]:
    return list(struct.unpack_from(f"<{len(packed) // 4}I", packed))
