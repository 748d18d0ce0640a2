import csv
import io
import json
from pathlib import Path
from random import Random

import pytest

from raylm.data.files.readers import read_rows
from raylm.data.files.spreadsheets import read_sheet
from raylm.storage.text import TextError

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
        ("FAQ export;2026-01-03\nAuthor;Ann\nQuestion;Answer\na, b;c\nd;\n", [4, 5]),
    ],
    ids=[
        "empty columns",
        "cleared rows",
        "margins",
        "title",
        "unpadded title",
        "indented",
        "lowercase",
        "padded rows",
        "date",
    ],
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
        ("Word,Opposite\nquestion,answer\nup,down\n", {"Word": "question", "Opposite": "answer"}),
        ("Hi,2026-01-03\nYes,Monday\nNo,2026-01-05\n", {"Hi": "Yes", "2026-01-03": "Monday"}),
        ("Post,Next,By\nquestion,answer,Ann\nHi there,b,c\n", {"Post": "question", "Next": "answer", "By": "Ann"}),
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


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ('Q\tA\n"Hi," she said.\tb\n"Hello."\t5" disk\n', [['"Hi," she said.', "b"], ['"Hello."', '5" disk']]),
        ('Q\tA\n"Hi, Tom."\tHallo, Tom.\n', [['"Hi, Tom."', "Hallo, Tom."]]),
        ('Q\tA\n"Hi, Tom."\tb\n', [["Hi, Tom.", "b"]]),
        ('Q\tA\n"a\tb\nc\td\n', [['"a', "b"], ["c", "d"]]),
        ('Q\tA\n"a\tb\nc\td"\n', [['"a', "b"], ["c", 'd"']]),
        ("Q\tA\n" + "a\tb\n" * 60 + '"c"\td\n', [["a", "b"]] * 60 + [['"c"', "d"]]),
        ('Q\tA\na\t"if b:\n\tc"\n', [["a", "if b:\n\tc"]]),
        ('Q, A\n"a", "b, c"\nd, e\n', [["a", "b, c"], ["d", "e"]]),
        ('Q,A\n"a", "b, c"\n', [["a", "b, c"]]),
        ('Q,A\na,"Dear Ann,\nThanks, Bob"\n', [["a", "Dear Ann,\nThanks, Bob"]]),
        ('Q,A\na,"Price:\n1,200"\n', [["a", "Price:\n1,200"]]),
        ('Q,A\na,"b\nc,2"\ne,"f, g"\n', [["a", "b\nc,2"], ["e", "f, g"]]),
        ('"Q",A\na,"b\nc,2"\n', [["a", "b\nc,2"]]),
        ('Q,A\na,"b = 1\nb,c = c,b\n"\nd,e\n', [["a", "b = 1\nb,c = c,b\n"], ["d", "e"]]),
        ("Q,A\na, b\n", [["a", " b"]]),
        ('Q,A\na,b\n\ufeff"Q","A"\nc,d\nA,Q\nf,e\n', [["a", "b"], ["c", "d"], ["e", "f"]]),
    ],
)
def test_cells_are_what_their_author_sees(text: str, rows: list[list[str]]) -> None:
    assert list(read(text).values()) == [{"Q": question, "A": answer} for question, answer in rows]


@pytest.mark.parametrize(
    "text",
    [
        'Q,A\na,b\nc,"d\ne,f\n',
        'Q,A\na,b\nc,"d\ne,f\ng,"h, i"\n',
        'Q\tA\na\tb\n"c\td\ne"\tf\n',
        'Q,A\na,b\nc,"d\ne,f, or g\nh,20"\ni,j\n',
    ],
)
def test_an_unclosed_quote_is_named_where_it_opens(text: str) -> None:
    with pytest.raises(TextError, match="line 3: a quote opens"):
        read(text)


@pytest.mark.parametrize("seed", range(20))
def test_random_tables_are_read_as_they_were_written(tmp_path: Path, seed: int) -> None:
    import openpyxl
    import pandas as pd

    random = Random(seed)
    parts = ["word", "é中👋", "007", "24.50", "NA", " ", ",", ", ", ";", "|", '"', "'", "\\", "\n", "#"]

    def make_cell() -> str:
        return "".join(random.sample([*random.choices(parts, k=5), "x"], 6))

    header = ["question", "answer", "Notes"][: random.randint(2, 3)]
    table = [header, *([make_cell() for _ in header] for _ in range(random.choice([1, 5, 70])))]
    for name, separator in [("comma.csv", ","), ("semicolon.csv", ";"), ("tab.tsv", "\t")]:
        encoding = random.choice(["utf-8", "utf-8-sig", "utf-16", "utf-32"])
        quoting = random.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        with open(tmp_path / name, "w", encoding=encoding, newline="") as file:
            csv.writer(file, delimiter=separator, quoting=quoting).writerows(table)
        pd.DataFrame(table[1:], columns=header).to_csv(tmp_path / f"pandas-{name}", sep=separator, index=False)
    workbook = openpyxl.Workbook()
    for cells in table:
        workbook.active.append(cells)
    workbook.save(tmp_path / "table.xlsx")
    expected = [dict(zip(header, cells, strict=True)) for cells in table[1:]]
    for path in tmp_path.iterdir():
        assert [row.problem or json.loads(row.text) for row in read_rows(str(path))] == expected, path.name
