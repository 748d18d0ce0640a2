"""Tables go out as they come in. A scripted server answers each prompt with the prompt itself."""

import datetime
import json
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import openpyxl
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from python_calamine import load_workbook

import raylm
from raylm.cli import main
from raylm.data.problems import RowProblem
from raylm.data.row_json import SpelledFloat
from raylm.errors import DataError, RunDirError
from raylm.inference.output import write_table
from raylm.inference.score_stage import _parse_generated_row
from tests.data.support import write_rows
from tests.inference.backends.scripted_server import Reply, answer, serve_script
from tests.support.workbooks import build_workbook

DAY = datetime.date(2026, 1, 2)
NOON = datetime.datetime(2026, 1, 2, 12)
RESULTS = ["completion", "finish_reason", "completion_tokens"]
MAPPED = {"columns": {"prompt": "mr"}}


@pytest.fixture
def model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    def repeat(text: str) -> Reply:
        body = json.loads(text)
        prompt = body["messages"][-1]["content"]
        return answer(
            prompt[: body["max_tokens"] * 100], "length" if len(prompt) > body["max_tokens"] * 100 else "stop"
        )

    monkeypatch.setenv("HF_HOME", str(tmp_path / "home"))
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    with serve_script() as server:
        server.reply = repeat
        yield f"{server.url}#m"


def build_frame() -> pd.DataFrame:
    columns = {
        "zip": ["02134", "10115", "00100"],
        "mr": ["a", "b", "c"],
        "day": pd.to_datetime(["2026-01-02", None, "2026-03-04"]),
        "count": pd.array([2**62, None, 1], "Int64"),
    }
    return pd.DataFrame(columns, index=[7, 7, 3])


def test_a_dataframe_comes_back_with_its_answers_and_leaves_no_files(model: str) -> None:
    frame = build_frame()
    first = raylm.generate(model, data=frame, **MAPPED)
    frame["mr"] = list("cab")
    second = raylm.generate(model, data=frame, max_rows=2, **MAPPED)
    pd.testing.assert_frame_equal(first.dataframe.iloc[:, :4], build_frame())
    assert list(first.dataframe.columns[4:]) == RESULTS
    assert (first.dataframe.completion.tolist(), second.dataframe.completion.tolist()) == (list("abc"), list("ca"))
    assert raylm.generate(model, data=build_frame(), **MAPPED).dataframe.equals(first.dataframe)
    assert not list(Path().iterdir())


@pytest.mark.parametrize("is_file", [True, False])
def test_parquet_keeps_its_types(model: str, is_file: bool) -> None:
    table = pa.Table.from_pandas(build_frame(), preserve_index=False).replace_schema_metadata()
    pq.write_table(table, "in.parquet")
    raylm.generate(model, data="in.parquet" if is_file else build_frame(), output="out.parquet", **MAPPED)
    written = pq.read_table("out.parquet")
    assert written.column_names == [*table.column_names, *RESULTS]
    assert written.select(table.column_names).equals(table)
    assert written["completion"].to_pylist() == list("abc")


def test_parquet_holds_what_only_pandas_knows(model: str) -> None:
    columns = {
        "id": [1],
        "mr": ["a"],
        "band": pd.cut([1], [0, 2]),
        "month": pd.period_range("2026-01", periods=1, freq="M"),
    }
    raylm.generate(model, data=pd.DataFrame(columns).set_index("id", drop=False), output="out.parquet", **MAPPED)
    written = pq.read_table("out.parquet").drop_columns(RESULTS).to_pylist()
    assert written == [{"id": 1, "id_": 1, "mr": "a", "band": "(0, 2]", "month": "2026-01"}]


def test_a_result_never_shows_a_later_calls_answers(model: str) -> None:
    settings: dict[str, Any] = {"output": "out.parquet", "overwrite": True}
    from_file = raylm.generate(model, data=write_rows(Path("in.jsonl"), [{"prompt": "a"}]), **settings)
    from_frame = raylm.generate(model, data=pd.DataFrame({"prompt": ["bb"]}), **settings)
    raylm.generate(model, data=pd.DataFrame({"prompt": ["ccc"]}), **settings)
    assert from_frame.dataframe.completion.tolist() == ["bb"]
    with pytest.raises(DataError, match="no longer has this call's results"):
        _ = from_file.dataframe


def test_a_table_with_two_answers_is_refused(model: str, capsys: pytest.CaptureFixture[str]) -> None:
    messages = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "gold"}]
    raylm.generate(model, data=[{"messages": messages}], output="out.parquet")
    assert main(["data", "convert", "out.parquet", "converted.jsonl"]) != 0
    assert "does not use the column completion" in capsys.readouterr().err
    with pytest.raises(RowProblem, match="and another next to them"):
        _parse_generated_row(pq.read_table("out.parquet").to_pylist()[0])


def test_rows_stay_aligned_despite_bad_ones_and_mixed_types(model: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("in.jsonl").write_text('{"prompt": "a", "completion": "x", "id": 1}\n{oops\n{"prompt": "b", "id": "k"}\n')
    assert main(["generate", model, "typed", "data=in.jsonl", "output=out.parquet", "--json"]) == 3
    assert json.loads(capsys.readouterr().out)["failed"] == {"malformed": 1}
    assert pq.read_table("out.parquet", columns=["prompt", "input_completion", "id", "completion"]).to_pydict() == {
        "prompt": ["typed", "a", None, "b"],
        "input_completion": [None, "x", None, None],
        "id": [None, "1", None, "k"],
        "completion": ["typed", "a", None, "b"],
    }


def test_in_excel_text_is_never_a_formula_or_cut_short(model: str) -> None:
    texts = ["=1+1", "#N/A", "007", "a\x01b\r\nc", "_x0041_", "😀\x02" * 9000, "z" * 70_000]
    frame = pd.DataFrame({"prompt": texts, "id": [2**60] * 7, "day": [datetime.date(2026, 1, 2)] * 7, "n": range(7)})
    raylm.generate(model, data=frame, output="out.xlsx")
    header, *rows = load_workbook("out.xlsx").get_sheet_by_index(0, load_merged_cells=False).to_python()
    for name in ("prompt", "completion"):
        parts = [index for index, title in enumerate(header) if title.split(" (")[0] == name]
        assert ["".join(row[index] for index in parts) for row in rows] == texts
    cells = dict(zip(header, rows[1], strict=True))
    assert (cells["id"], cells["day"], cells["n"]) == (str(2**60), datetime.date(2026, 1, 2), 1)
    assert {cell.data_type for cell in openpyxl.load_workbook("out.xlsx").active["A"]} == {"s"}


def test_a_table_resumes_like_any_output_and_an_edited_one_is_kept(model: str) -> None:
    settings: dict[str, Any] = {"data": write_rows(Path("in.jsonl"), [{"prompt": "a"}, {"prompt": "b" * 150}])}
    settings |= {"output": "out.xlsx", "resume": True}
    assert raylm.generate(model, max_tokens=1, **settings).dataframe.finish_reason.tolist() == ["stop", "length"]
    result = raylm.generate(model, max_tokens=2, **settings)
    assert (result.resumed, pd.read_excel("out.xlsx", engine="calamine").completion.tolist()) == (1, ["a", "b" * 150])
    pd.read_excel("out.xlsx", engine="calamine").assign(note="checked by hand").to_excel("out.xlsx")
    with pytest.raises(RunDirError, match="was changed after it was written"):
        raylm.generate(model, max_tokens=3, **settings)
    write_rows(Path("in.jsonl"), [{"prompt": "b"}, {"prompt": "a"}])
    with pytest.raises(DataError, match="has changed since it was read"):
        _ = result.dataframe


def test_too_many_rows_for_excel_are_refused_at_once(model: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.inference.excel.MAX_ROWS", 2)
    with pytest.raises(DataError, match=r"can hold only 2 rows. Use \.parquet"):
        raylm.generate(model, data=build_frame(), output="out.xlsx", **MAPPED)


def test_a_workbook_keeps_its_values_and_their_formats(model: str) -> None:
    cells = [
        (1024.567, "$#,##0.00"),
        (0.12345, "0.0%"),
        (2125550123, "(000) 000-0000"),
        (datetime.timedelta(hours=30), "[h]:mm"),
        (datetime.datetime(2026, 1, 2), "d mmm yyyy"),
        (datetime.time(9, 30), "h:mm"),
        ("#N/A", "General"),
    ]
    rows = [["Contacts"], ["prompt", *"abcdefg"], ["hidden", *range(7)], [], ["x", *cells], ["y", *cells]]
    Path("in.xlsx").write_bytes(build_workbook({"Sheet": rows}, hidden_rows=[3]))
    result = raylm.generate(model, data={"path": "in.xlsx", "hidden_rows": "skip"}, output="out.xlsx")
    written = openpyxl.load_workbook("out.xlsx").active[2][1:8]
    assert [(cell.value, cell.number_format) for cell in written] == cells
    assert written[-1].data_type == "e"
    assert result.dataframe.iloc[1, :5].tolist() == ["y", *(value for value, _ in cells[:4])]


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        (
            "in.csv",
            "id,prompt,tag\n1,a,NULL\n2,Hello, world,x\n3,c\n4\n",
            {"id": list("1234"), "tag": ["NULL", " world", None, None], "Unnamed: 3": [None, "x", None, None]},
        ),
        (
            "in.jsonl",
            '{"id": 1, "prompt": "a"}\n{"id": 2, "prompt": NaN}\n{"id": 3, "id": 4, "prompt": "c"}\n',
            {"id": [1, 2, 3], "id_": [None, None, 4], "prompt": ["a", "NaN", "c"]},
        ),
    ],
)
def test_failed_rows_keep_their_values(model: str, name: str, text: str, expected: dict[str, list[object]]) -> None:
    Path(name).write_text(text)
    assert raylm.generate(model, data=name, output="out.parquet").failed == {"malformed": 2}
    assert pq.read_table("out.parquet", columns=list(expected)).to_pydict() == expected


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        ([1, None, 2.5], [1.0, None, 2.5]),
        ([2**60 + 1, 0.1], [Decimal(2**60 + 1), Decimal("0.1")]),
        ([2**70, 1], [Decimal(2**70), Decimal(1)]),
        ([1.5, True], ["1.5", "true"]),
        ([SpelledFloat("1e400"), SpelledFloat("3.10")], ["1e400", "3.10"]),
        ([DAY, NOON], [NOON.replace(hour=0), NOON]),
        ([NOON, 5], ["2026-01-02 12:00:00", "5"]),
        ([{"a": []}, {"a": [1], "b": "x"}], [{"a": [], "b": None}, {"a": [1], "b": "x"}]),
        ([[SpelledFloat("1234567890123456.78")], [1]], ["[1234567890123456.78]", "[1]"]),
        ([{}, None], ["{}", None]),
        ([["\ud800"]], ['["\\ud800"]']),
        ([pa.array([1], pa.int8()), None, pa.array([2**40]), 3], [1, None, 2**40, 3]),
        ([pa.array([b"\xff"]).view(pa.string()), 1], [None, 1]),
        ([pa.array([{}])], ["{}"]),
        ([None, pa.array(["a"]).dictionary_encode(), pa.array(["b"]).dictionary_encode()], [None, "a", "b"]),
    ],
)
@pytest.mark.parametrize("part_rows", [1, 256])
def test_a_columns_type_fits_all_of_its_rows(
    cells: list[object], expected: list[object], part_rows: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.inference.tables._PART_ROWS", part_rows)
    write_table(tmp_path / "out.parquet", (({"a": cell}, {"score": 1}) for cell in cells))
    written = pq.read_table(tmp_path / "out.parquet")["a"].to_pylist()
    assert [(value, type(value)) for value in written] == [(value, type(value)) for value in expected]


def test_parquet_is_written_in_row_groups_and_a_late_result_renames_a_column(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.inference.output._ROW_GROUP_BYTES", 8000)
    rows = (({"error": number}, {"score": 1} if number < 999 else {"error": "e"}) for number in range(1000))
    write_table(tmp_path / "out.parquet", rows)
    file = pq.ParquetFile(tmp_path / "out.parquet")
    assert (file.schema.names, file.num_row_groups) == (["input_error", "score", "error"], 2)
    assert file.read()["input_error"].to_pylist() == list(range(1000))


def test_max_rows_leaves_the_rest_of_a_parquet_file_unread(model: str) -> None:
    pq.write_table(pa.table({"prompt": list(map(str, range(40_000)))}), "in.parquet", row_group_size=20_000)
    with Path("in.parquet").open("r+b") as file:
        file.seek(pq.read_metadata("in.parquet").row_group(1).column(0).data_page_offset)
        file.write(b"\xff" * 100)
    raylm.generate(model, data="in.parquet", output="out.parquet", max_rows=2)
    assert pq.read_table("out.parquet")["prompt"].to_pylist() == ["0", "1"]
