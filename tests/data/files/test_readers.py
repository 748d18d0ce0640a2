import gzip
import json
import tracemalloc
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raylm.data.files import readers
from raylm.data.files.readers import format_position, read_rows

ROW = {"messages": [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "yes"}]}
TEXT = json.dumps({"type": "conversation", "instances": [ROW, ROW]})
OTHER_KEYS = json.dumps({"name": 'a "b"', "type": "conversation", "version": 2, "instances": [ROW, ROW], "by": None})


def _read(tmp_path: Path, content: str | bytes, name: str) -> list[Any]:
    file = tmp_path / name
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    return list(read_rows(str(file)))


def _values(rows: list[Any]) -> list[Any]:
    return [json.loads(row.text) if row.text is not None else row.problem for row in rows]


@pytest.mark.parametrize("variant", [TEXT, "\ufeff" + TEXT, TEXT.replace(",", ",\r\n"), TEXT + "\n\n", OTHER_KEYS])
def test_bom_crlf_and_blank_lines_change_nothing_in_json(tmp_path: Path, variant: str) -> None:
    rows = _read(tmp_path, variant, "a.json")
    assert _values(rows) == [ROW, ROW]
    assert {row.format for row in rows} == {"conversation"}


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\n\n", "\n \n"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_bom_crlf_and_blank_lines_change_nothing_in_json_lines(tmp_path: Path, ending: str, mark: str) -> None:
    rows = _read(tmp_path, mark + ending.join([json.dumps(ROW), json.dumps({"text": "a\u2028b"})]) + ending, "a.jsonl")
    assert _values(rows) == [ROW, {"text": "a\u2028b"}]
    assert [row.index for row in rows] == [0, 1]


def test_unicode_line_separators_do_not_end_a_line(tmp_path: Path) -> None:
    rows = _read(tmp_path, json.dumps({"text": "a\u2028b\u0085c"}, ensure_ascii=False) + "\n", "a.jsonl")
    assert _values(rows) == [{"text": "a\u2028b\u0085c"}]


@pytest.mark.parametrize("name", ["a.json", "a.jsonl", "a.csv", "a.txt"])
@pytest.mark.parametrize("text", ["", "\n \n"])
def test_an_empty_file_has_no_rows(tmp_path: Path, text: str, name: str) -> None:
    if name != "a.csv" or not text:
        assert _read(tmp_path, text, name) == []


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('{"type": "conversation",\n "instances": [\n{]}', "line 3, column 2: not valid JSON"),
        ('{"type": "conversatoin", "instances": []}', "unknown type 'conversatoin'. Did you mean conversation?"),
        ('{"instances": [], "type": "conversation"}', "has instances before type."),
        ('{"type": "conversation", "instances": {}}', "is neither a list of rows nor an LMFlow dataset. Expected"),
        ('[{"a": 1}\n {"a": 2}]', "line 2, column 2: not valid JSON: expected a comma"),
        ("[\n" + "[" * 100_000 + "]" * 100_001, "line 2: is nested too deeply."),
        ('{"train": [{"prompt": "a"}], "test": [{"prompt": "b"}]}', "has several lists of rows: 'train', 'test'."),
        ('{"rows": [{"prompt": "a"}], "rows": [{"prompt": "b"}]}', "repeats the key 'rows'"),
        ('{"columns": ["prompt"], "index": [0], "data": [["a"]]}', "has its rows inside 'data', without"),
        ('{"prompt": {"0": "a"}, "response": {"0": "b"}}', "is one object with numbered values"),
        ('{"0": {"prompt": "a"}}', "is one object with numbered values"),
        ("true", "is neither a list of rows nor an LMFlow dataset."),
        (TEXT + "x", "line 1, column"),
    ],
)
def test_a_fault_of_the_file_is_one_row(tmp_path: Path, text: str, problem: str) -> None:
    row = _read(tmp_path, text, "a.json")[-1]
    assert row.index == -1
    assert row.problem.startswith(problem)


def test_arrays_and_values_one_after_the_other(tmp_path: Path) -> None:
    rows = _read(tmp_path, '[{"a": 1},\n{"a": [2, {"b": 1}]}]', "a.json")
    assert (_values(rows), [row.line for row in rows]) == ([{"a": 1}, {"a": [2, {"b": 1}]}], [1, 2])
    rows = _read(tmp_path, '{"a": 1}\n\n{"a": 2}\n3 {"a": 4}', "b.json")
    assert (_values(rows), [row.line for row in rows]) == ([{"a": 1}, {"a": 2}, 3, {"a": 4}], [1, 3, 4, 4])


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(st.characters(exclude_categories=["Cs"])),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("ab", max_size=2), inner, max_size=3),
    max_leaves=6,
)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.dictionaries(st.sampled_from("abc"), JSON, max_size=3), max_size=8))
def test_files_read_as_json_does(rows: list[Any]) -> None:
    """Large integers, nested values and all characters are read exactly."""
    import tempfile

    with tempfile.TemporaryDirectory() as folder:
        array = _read(Path(folder), json.dumps(rows, indent=1), "a.json")
        lines = _read(Path(folder), "\n".join(map(json.dumps, rows)), "a.jsonl")
    assert _values(array) == rows
    assert _values(lines) == rows


def test_a_row_that_is_too_long_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """So memory is limited by the length of a row."""
    monkeypatch.setattr(readers, "MAX_ROW_BYTES", 2**20)
    long = json.dumps({"text": "x" * 2**21})
    short = json.dumps({"text": "y"})
    rows = _read(tmp_path, "\n".join([short, long, short]), "a.jsonl")
    assert [row.problem[:23] for row in rows] == ["", "is longer than 1 MiB. S", ""]
    assert [row.line for row in rows] == [1, 2, 3]
    assert [row.problem[:22] for row in _read(tmp_path, f"[{short},\n{long}]", "a.json")] == [
        "",
        "line 2: a row is longe",
    ]


def test_tables_keep_text_as_it_is(tmp_path: Path) -> None:
    rows = _read(tmp_path, '\ufeffquestion,answer\n"a, ""b""\nc",007\nx\n\ny,z\n', "a.csv")
    assert _values(rows) == [
        {"question": 'a, "b"\nc', "answer": "007"},
        "has 1 values for 2 columns.",
        {"question": "y", "answer": "z"},
    ]
    assert [row.line for row in rows] == [2, 3, 5]
    assert _values(_read(tmp_path, "q\ta\n1\t2\n", "a.tsv")) == [{"q": "1", "a": "2"}]
    assert _read(tmp_path, "q,q\n1,2\n", "b.csv")[0].problem.startswith("two columns have the same name")


@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_csv_files_of_spreadsheets_have_other_separators(tmp_path: Path, separator: str) -> None:
    """Excel writes semicolons in many countries."""
    text = '\ufeff"name, first";b;c\r\nx;"1;2,3,4";5\r\n'.replace(";", separator)
    names = ("name, first", "b", "c")
    values = ("x", f"1{separator}2,3,4", "5")
    assert _values(_read(tmp_path, text, "a.csv")) == [dict(zip(names, values, strict=True))]


def test_plain_text_is_a_row_a_line(tmp_path: Path) -> None:
    assert _values(_read(tmp_path, "one\n\n two \n", "a.txt")) == [{"text": "one\n\n two \n"}]


def test_compressed_files(tmp_path: Path) -> None:
    text = (json.dumps(ROW) + "\n").encode()
    assert _values(_read(tmp_path, gzip.compress(text), "a.jsonl.gz")) == [ROW]
    assert _values(_read(tmp_path, gzip.compress(TEXT.encode()), "a.json.gz")) == [ROW, ROW]
    packed = pa.compress(text, codec="zstd", asbytes=True)
    assert _values(_read(tmp_path, packed, "a.jsonl.zst")) == [ROW]
    assert _read(tmp_path, b"no gzip", "b.jsonl.gz")[0].problem.startswith("cannot be read")


def test_columnar_files(tmp_path: Path) -> None:
    """Missing keys do not become nulls, and large integers stay exact."""
    tools = [
        {"name": "a", "parameters": {"x": {"type": "string"}}},
        {"name": "b", "parameters": {"y": {"type": "int"}}},
    ]
    table = pa.Table.from_pylist([{"tools": [tool], "n": 2**62, "url": None} for tool in tools])
    pq.write_table(table, tmp_path / "a.parquet")
    rows = list(read_rows(str(tmp_path / "a.parquet")))
    assert [value["tools"] for value in _values(rows)] == [[tools[0]], [tools[1]]]
    assert _values(rows)[0]["n"] == 2**62
    with pa.ipc.new_file(str(tmp_path / "a.arrow"), table.schema) as sink:
        sink.write_table(table)
    assert _values(list(read_rows(str(tmp_path / "a.arrow")))) == _values(rows)
    (row,) = _read(tmp_path, b"PAR1 nonsense", "b.parquet")
    assert row.problem.startswith("cannot be read: Parquet magic bytes not found")


def test_not_utf8(tmp_path: Path) -> None:
    (row,) = _read(tmp_path, b'{"type": "\xff"}', "a.json")
    assert row.problem.startswith("is not UTF-8 text")
    (row,) = _read(tmp_path, b"question;answer\na;\xfc\n", "a.csv")
    assert row.problem.endswith("set encoding=cp1252.")
    rows = _read(tmp_path, b'{"a": 1}\n{"b": "\xff"}\n{"c": 1}', "a.jsonl")
    assert [row.line for row in rows if row.text is None] == [2]


def test_places() -> None:
    assert format_position("a.jsonl.gz", 2, 7) == "a.jsonl.gz: line 7"
    assert format_position("a.json", 2, 7) == "a.json: instance 2 (line 7)"
    assert format_position("a.parquet", 2, 0) == "a.parquet: row 2"
    assert format_position("a.json", -1, 0) == "a.json"


def test_a_long_string_needs_no_more_memory_than_a_few_copies(tmp_path: Path) -> None:
    tracemalloc.start()
    try:
        (row,) = _read(tmp_path, json.dumps({"text": "x" * 2**20}), "long.json")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(row.text) > 2**20
    assert peak_bytes < 40 * 2**20


@pytest.mark.parametrize("space", [" ", "\x85", "\xa0", "\u2003", "\u3000"])
def test_json_rows_and_error_positions_are_in_characters(tmp_path: Path, space: str) -> None:
    texts = ['{"é": "à\\u00e9\x85 中👋\\ud83d\\udc4b"}', '"half an emoji: \\ud83d é"']
    content = f'\ufeff[{space}{texts[0]},\n{texts[1]}{space},\n"中é", oops]'
    *rows, error = _read(tmp_path, content, "a.json")
    assert [(row.line, row.text) for row in rows] == [(1, texts[0]), (2, texts[1]), (3, '"中é"')]
    assert error.problem.startswith("line 3, column 7:")


def test_a_late_invalid_byte_is_found(tmp_path: Path) -> None:
    start = ('\ufeff[{"text": "' + "中" * 2**20).encode()  # some of these straddle two buffers
    assert _values(_read(tmp_path, start + b'"}]', "a.json")) == [{"text": "中" * 2**20}]
    for name, ending in [("a.json", b'\xa3"}]'), ("a.json", b"\xe4\xb8"), ("a.jsonl", b'\xa3"}]')]:
        (row,) = _read(tmp_path, start + ending, name)
        assert row.problem.startswith("is not UTF-8 text")
    *_, row = _read(tmp_path, b"a,b\n" * 10_000 + b"\xa3,c\n", "a.csv")
    assert row.index == -1
    assert "byte" not in row.problem


def test_an_emoji_does_not_multiply_the_memory_of_a_json_file(tmp_path: Path) -> None:
    file = tmp_path / "a.json"
    file.write_text(json.dumps([{"text": "a" * 1000}] * 8000 + [{"text": "👋"}], ensure_ascii=False))
    list(read_rows(str(file)))  # imports
    tracemalloc.start()
    try:
        next(read_rows(str(file)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < file.stat().st_size


@pytest.mark.parametrize("name", ["a.json", "a.jsonl"])
@pytest.mark.parametrize("layout", ["list", "indented list", "indented rows", "cr"])
def test_json_has_the_same_rows_under_either_name(tmp_path: Path, name: str, layout: str) -> None:
    texts = {
        "list": json.dumps([ROW, ROW]) + "\n",
        "indented list": json.dumps([ROW, ROW], indent=2),
        "indented rows": 2 * (json.dumps(ROW, indent=2) + "\n"),
        "cr": 2 * (json.dumps(ROW) + "\r"),
    }
    assert _values(_read(tmp_path, texts[layout], name)) == [ROW, ROW]


@pytest.mark.parametrize("row", [ROW, {"text": "a", "entities": [{"start": 0}]}, {**ROW, "tools": [{"name": "f"}]}])
def test_a_json_file_may_be_one_row(tmp_path: Path, row: dict[str, Any]) -> None:
    assert _values(_read(tmp_path, json.dumps(row, indent=1), "a.json")) == [row]


@pytest.mark.parametrize("chunk_chars", range(8, 40))
def test_json_rows_keep_their_text_wherever_a_chunk_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chunk_chars: int
) -> None:
    monkeypatch.setattr("raylm.storage.json_rows._CHUNK_CHARS", chunk_chars)
    text = r'{"a": [24.50, -1e-05, false, null], "b": "\ud83d\udc4b \" é"}'
    rows = _read(tmp_path, "[" + ",\n".join([text] * 9) + "]", "a.json")
    assert [(row.line, row.text) for row in rows] == [(line, text) for line in range(1, 10)]


@pytest.mark.parametrize("start", [b"", b'[{"text": "'])
def test_endless_json_is_refused_after_one_row(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, start: bytes) -> None:
    monkeypatch.setattr(readers, "MAX_ROW_BYTES", 2**20)
    (row,) = _read(tmp_path, gzip.compress(start + b" " * 2**23), "a.json.gz")
    assert "longer than 1 MiB" in row.problem
