import csv
import io

import pytest

from raylm.data.files.spreadsheets import read_sheet

ROWS = [{"Question": "a, b", "Answer": "c"}, {"Question": "d", "Answer": ""}]


def read(text: str) -> dict[int, object]:
    rows = read_sheet(io.StringIO(text, newline=""), ",;\t")
    return {number: row if isinstance(row, dict) else str(row) for number, row in rows}


@pytest.mark.parametrize(
    ("text", "numbers"),
    [
        ("Question;Answer;;\na, b;c;;\nd;\n", [2, 3]),
        ("Question;Answer\na, b;c\n ;\nd;\n" + ";;;;\n" * 200, [2, 4]),
        ("\n;;;\n;Question;;Answer\n;a, b;;c\n;d;;\n", [4, 5]),
        ("Our FAQ, March;\n;\nQuestion;Answer\na, b;c\nd;\n", [4, 5]),
        ("FAQ\r\nQuestion\tAnswer\r\na, b\tc\r\nd\t\r\n", [3, 4]),
        (',FAQ,\n,Question,Answer\n,"a, b",c\n,d,\n', [3, 4]),
        ("faq;\nQuestion;Answer\na, b;c\nd;\n", [3, 4]),
        ("Question;Answer\na, b;c;;\nd;;;\n", [2, 3]),
    ],
    ids=["empty columns", "cleared rows", "margins", "title", "unpadded title", "indented", "lowercase", "padded rows"],
)
def test_only_the_table_is_read(text: str, numbers: list[int]) -> None:
    assert read(text) == dict(zip(numbers, ROWS, strict=True))


@pytest.mark.parametrize(
    ("text", "first_row"),
    [
        (",Text\n0,a\n1,b\n", {"Unnamed: 0": "0", "Text": "a"}),
        ("text,\na,x\nb,y\n", {"text": "a", "Unnamed: 1": "x"}),
        ("text\na; b\nc; d\n", {"text": "a; b"}),
        ("Sentence\na; b\nc\n", {"Sentence": "a; b"}),
        ("Q,A\na;b;c,d\ne;f;g,h\n", {"Q": "a;b;c", "A": "d"}),
        ("Q,A\nHello, world,\na,b\n", "has 3 values for 2 columns."),
    ],
)
def test_a_header_is_not_taken_for_a_title_and_no_cell_is_lost(text: str, first_row: object) -> None:
    assert read(text)[2] == first_row


@pytest.mark.parametrize(("separator", "line"), [(";", "red, blue\n"), (",", "a = 1; // one\n"), (",", "a\tb\n")])
@pytest.mark.parametrize("num_lines", [8, 60])
def test_lines_inside_a_cell_do_not_choose_the_separator(separator: str, line: str, num_lines: int) -> None:
    for cells in (["a", line * num_lines], [line * num_lines, "a"]):
        text = io.StringIO()
        csv.writer(text, delimiter=separator).writerows([["Q", "A"], cells, ["b", "c"]])
        assert read(text.getvalue()) == {2: {"Q": cells[0], "A": cells[1]}, 3: {"Q": "b", "A": "c"}}
