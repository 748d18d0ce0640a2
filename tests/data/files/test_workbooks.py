"""Excel workbooks train on what a person typed."""

import io
import re
import zipfile
from datetime import date, datetime, time, timedelta
from pathlib import Path

import pytest

from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.data.detection.rows import FileRow
from raylm.data.files.number_formats import format_shown
from raylm.data.inspection.preview import preview_rows
from raylm.errors import DataError
from tests.data.remote_support import read, values_of
from tests.data.support import open_train
from tests.support.workbooks import build_workbook, build_xls

SHEETS = {"Cover": [["Our FAQ"]], "Old": [["text"], ["a;b"]], "New": [["text"], ["c,d"]], "Empty": []}


def test_cells_are_trained_as_typed(tiny_model_dir: Path, tmp_path: Path) -> None:
    cells = {
        '¿Sí, "no"?\nYes': '¿Sí, "no"?\nYes',
        "007": "007",
        "1200": 1200.0,
        "0.3": 0.1 + 0.2,
        "0.00001": 1e-5,
        "TRUE": True,
        "2026-03-01": date(2026, 3, 1),
        "2026-03-01 00:00": datetime(2026, 3, 1),
        "02134": (2134, "00000"),
        "15%": (0.15, "0%"),
        "$1,024.50": (1024.5, '"$"#,##0.00'),
        "2026-03-01 09:00": datetime(2026, 3, 1, 9),
    }
    table = [[], ["Our FAQ"], ["question", "answer"], *(["What?", value] for value in cells.values())]
    (tmp_path / "a.xlsx").write_bytes(build_workbook({"FAQ": table}))
    (tmp_path / "b.csv").write_text("question,answer\nOpen?,Yes.\n")
    rows = list(preview_rows(open_train(DataConfig(train=str(tmp_path)), tiny_model_dir), count=20))
    trained = ["".join(text for _, text, has_loss in row.tokens if has_loss) for row in rows]
    assert trained == [f"{text}<|im_end|>" for text in [*cells, "Yes."]]
    assert rows[0].position == "row 4"


ACCOUNTING = r'_("$"* #,##0.00_);_("$"* \(#,##0.00\);_("$"* "-"??_);_(@_)'


@pytest.mark.parametrize(
    ("value", "code", "shown"),
    [
        (1 / 3, "0.00", "0.33"),
        (2.675, "0.00", "2.68"),
        (2.5, "0", "3"),
        (-0.001, "0.00", "0.00"),
        (0.5, "#.0#", ".5"),
        (0.1234, "0.0%", "12.3%"),
        (15.0, '0"%"', "15%"),
        (-1234567.0, "#,##0", "-1,234,567"),
        (-24.5, "$0.00", "-$24.50"),
        (24.5, r"#,##0.00\ [$€-407]", "24.50 €"),
        (-24.5, "0.00_);[Red](0.00)", "(24.50)"),
        (-24.5, ACCOUNTING, "$(24.50)"),
        (0.0, ACCOUNTING, "$-"),
        (datetime(2026, 3, 1, 9), "[$-409]mmm yyyy", "2026-03-01"),
        (time(0, 3, 25), "mm:ss", "03:25"),
        (time(0, 3), "mm:ss", "03:00"),
        (time(0, 3), "h:mm:ss", "00:03:00"),
        (time(9, 30), "h:mm", "09:30"),
        (1234.5, "[$-409]General", "1234.5"),
        *((1234.5, code, None) for code in ("0.00E+00", "# ?/?", "0,", "000-0000", "[<10]0;0.0", ";;;")),
        (timedelta(hours=30), "[h]:mm", None),
    ],
)
def test_number_formats(value: object, code: str, shown: str | None) -> None:
    assert format_shown(value, code) == shown


@pytest.mark.parametrize(
    ("value", "plain", "problem"),
    [("#N/A", "", "#N/A"), ("=A2", "", "without a result"), ((2125550123, "(000) 000-0000"), "2125550123", "format")],
)
def test_an_unreadable_cell_rejects_its_row_only_if_it_is_trained(
    tmp_path: Path, value: object, plain: str, problem: str
) -> None:
    def read_row(header: list[str], **settings: bool) -> FileRow:
        (tmp_path / "a.xlsx").write_bytes(build_workbook({"FAQ": [header, ["Who?", "Ann", value]]}))
        (row,) = open_train(DataConfig(train=str(tmp_path / "a.xlsx"), **settings), "unused").read_rows()
        return row

    assert read_row(["instruction", "output", "phone"]).row
    assert re.match(f"cell C2 .*{problem}", read_row(["instruction", "output", "input"]).problem)
    assert read_row(["instruction", "id", "output"], plain_values=True).row.fields["messages"][1]["content"] == plain


def test_a_small_file_with_a_huge_sheet_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "a.xlsx"
    file.write_bytes(build_workbook({"FAQ": [["text"], ["a"], *[[]] * (2**20 - 3), [None] * 25 + [" "]]}))
    assert "Z1048576" in read(str(file))[0].problem
    content = io.BytesIO(build_workbook({"FAQ": [["text"], ["a"]]}))
    with zipfile.ZipFile(content, "a") as archive:
        archive.writestr("xl/sharedStrings2.xml", "")
        archive.filelist[-1].file_size = 2**30
    file.write_bytes(content.getvalue())
    assert "unpacks to more than" in read(str(file))[0].problem


def test_several_sheets_of_data_need_a_choice(tmp_path: Path) -> None:
    file = tmp_path / "a.xlsx"
    file.write_bytes(build_workbook(SHEETS))
    for sheet in (None, "Absent", "Empty"):
        assert [row.index for row in read({"path": str(file), "sheet": sheet})] == [-1]
    both = read({"path": str(file), "sheet": "New"}, {"path": str(file), "sheet": "Old"})
    assert values_of(both) == [{"text": "c,d"}, {"text": "a;b"}]
    file.write_bytes(build_workbook(SHEETS, hidden="Old"))
    assert values_of(read(str(file))) == [{"text": "c,d"}]


def test_other_files_have_no_sheets(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    file.write_text("text\na\n")
    with pytest.raises(DataError) as refusal:
        read({"path": str(file), "sheet": "New"})
    assert refusal.value.where == str(file)
    assert [row.index for row in read(str(file.rename(tmp_path / "a.xlsx")))] == [-1]


def test_a_merged_cell_counts_for_each_row_with_content(tmp_path: Path) -> None:
    table = [[], ["", "topic", "text"], ["", "Tides", "a"], ["", "", "b"], [], ["", "", "c"]]
    (tmp_path / "a.xlsx").write_bytes(build_workbook({"FAQ": table}, merged=["B3:B5", "Z1:Z99"]))
    assert [row["topic"] for row in values_of(read(str(tmp_path / "a.xlsx")))] == ["Tides", "Tides", ""]


def test_a_workbook_beside_its_export_needs_a_choice(tmp_path: Path) -> None:
    (tmp_path / "faq.xlsx").write_bytes(build_workbook(SHEETS, hidden="Old"))
    for name in ("faq.csv", "faq2.csv"):
        (tmp_path / name).write_text("text\na\n")
    with pytest.raises(DataError, match=r"faq\.csv and faq\.xlsx seem to be the same table"):
        read(str(tmp_path))


@pytest.mark.parametrize("suffix", [".xlsx", ".xls"])
def test_hidden_rows_need_a_choice(tmp_path: Path, suffix: str) -> None:
    table = [["Our FAQ"], ["question", "answer"], *[["Why?", "Draft"]] * 60, ["Who?", "Ann"], ["When?", "Now"], []]
    hidden = [*range(3, 63), 65]
    file = tmp_path / f"a{suffix}"
    file.write_bytes(build_xls(table, hidden) if suffix == ".xls" else build_workbook({"A": table}, hidden_rows=hidden))
    with pytest.raises(DataError, match=r"60 rows hidden .*: 3, 4, ") as refusal:
        open_train(DataConfig(train=str(file)), "unused")
    config = load_config(DataConfig, {"train": str(file)}, refusal.value.overrides)
    assert [row.line for row in open_train(config, "unused").read_rows()] == [63, 64]
    assert len(read({"path": str(file), "hidden_rows": "keep"})) == 62


def edit_part(content: bytes, name: str, old: bytes, new: bytes) -> bytes:
    edited = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(content)) as source, zipfile.ZipFile(edited, "w") as target:
        for part in source.namelist():
            text = source.read(part)
            target.writestr(part, re.sub(old, new, text) if name in part else text)
            assert name not in part or re.search(old, text)
    return edited.getvalue()


PAINTED = b"".join(b'<row r="%d"><c r="XFD%d" s="1"/></row>' % (row, row) for row in range(3, 2000))


@pytest.mark.parametrize(
    ("part", "old", "new"),
    [
        ("sheet1.xml", b"</sheetData>", PAINTED + b"</sheetData>"),
        ("sheet1.xml", b' r="[A-Z]*[0-9]+"', b""),
        ("styles.xml", b"<fills.*</fills>", b"<fills><fill/></fills>"),
        ("styles.xml", b"<cellStyleXfs.*</cellStyleXfs>", b""),
    ],
    ids=["painted cells", "no positions", "empty fill", "no named styles"],
)
def test_workbooks_from_other_programs(tmp_path: Path, part: str, old: bytes, new: bytes) -> None:
    content = build_workbook({"FAQ": [["question", "answer"], ["How much?", (0.15, "0%")]]})
    (tmp_path / "a.xlsx").write_bytes(edit_part(content, part, old, new))
    assert values_of(read(str(tmp_path / "a.xlsx"))) == [{"question": "How much?", "answer": "15%"}]
