"""A table is split as its author meant, or the command asks how."""

from pathlib import Path

import pytest

from raylm.cli.entry import main
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.files.readers import ReadOptions, read_rows
from raylm.errors import DataError
from raylm.runs.changes import MAY_CHANGE, list_setting_changes, normalize_settings
from raylm.runs.settings import keep_choices, parse_settings
from raylm.stored.reader import upgrade
from tests.data.support import open_train
from tests.support.workbooks import build_workbook

PRICES = "Apfel;1,50\n" * 20
NUMBERED = ["columns.prompt=column_1", "columns.response=column_2"]


def configure(file: Path, *overrides: str) -> TrainConfig:
    return load_config(TrainConfig, {"model": "m", "data": str(file)}, overrides)


def read_turns(config: TrainConfig) -> list[object]:
    rows = open_train(config.data, "unused").read_rows()
    return [row.problem or [message["content"] for message in row.row.fields["messages"]] for row in rows]


@pytest.mark.parametrize(
    ("text", "separator"),
    [
        ("Produkt;Preis, netto\n" + PRICES, "semicolon"),
        ("Produkt;Preis, netto\n" + PRICES + "Birne;2,10;reif\n", "semicolon"),
        ("Preise, März\nProdukt;Preis\n" + PRICES, "semicolon"),
        (("Produkt;Preis, netto\n" + PRICES).replace(";", "\t"), "tab"),
    ],
    ids=["comma in the header", "a broken row", "comma in the title", "tabs"],
)
def test_an_ambiguous_separator_needs_a_choice(tmp_path: Path, text: str, separator: str) -> None:
    file = tmp_path / "a.csv"
    file.write_text(text)
    with pytest.raises(DataError, match=f"can be split at its {separator}s, into .'Produkt', 'Preis") as refusal:
        read_turns(configure(file))
    assert refusal.value.overrides == [f"separator={separator}"]
    rows = list(read_rows(str(file), ReadOptions(separator=separator)))
    assert rows[0].text.startswith('{"Produkt": "Apfel"')
    assert rows[0].text.endswith('"1,50"}')


@pytest.mark.parametrize(
    ("text", "first_row"),
    [
        ("Produkt;Preis\n" + PRICES, '{"Produkt": "Apfel", "Preis": "1,50"}'),
        ("Preise, März;\nProdukt;Preis\n" + PRICES, '{"Produkt": "Apfel", "Preis": "1,50"}'),
        ("Produkt;Preis, netto\n" + PRICES + "Birne;2\n", '{"Produkt": "Apfel", "Preis, netto": "1,50"}'),
        ("Task,Code\n" + "Swap,a = b; b = a\n" * 20, '{"Task": "Swap", "Code": "a = b; b = a"}'),
    ],
)
def test_a_clear_separator_needs_no_choice(tmp_path: Path, text: str, first_row: str) -> None:
    (tmp_path / "a.csv").write_text(text)
    assert next(read_rows(str(tmp_path / "a.csv"))).text == first_row


def test_a_run_from_before_the_question_resumes_with_its_rows(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("Produkt;Preis,netto\nApfel;1,50\n")
    config = configure(tmp_path / "a.csv", "columns.prompt=Produkt;Preis", "columns.response=netto")
    stored = config.model_dump(mode="json")
    for section in (stored["data"], *stored["data"]["train"]):
        del section["separator"], section["first_row"]
    earlier = parse_settings(upgrade("settings", stored))
    for resumed in (keep_choices(config, earlier, {}), earlier):
        now = normalize_settings(resumed.model_dump(mode="json"))
        assert not list_setting_changes(normalize_settings(stored), now, MAY_CHANGE)
        assert read_turns(resumed) == [["Apfel;1", "50"]]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", b"yes,yes\nOpen?,No.\nyes,yes\n"),
        ("a.csv", b'\xef\xbb\xbf\r\n"yes";"yes";\r\nOpen?;No.;\r\n;;\r\nyes;yes;\r\n'),
        ("a.tsv", b"yes\tyes\nOpen?\tNo.\nyes\tyes\n"),
        ("a.xlsx", None),
    ],
)
def test_a_table_without_a_header_keeps_every_row(tmp_path: Path, name: str, content: bytes | None) -> None:
    table = [["yes", "yes"], ["Open?", "No."], ["yes", "yes"]]
    (tmp_path / name).write_bytes(content or build_workbook({"A": table}))
    assert read_turns(configure(tmp_path / name, "first_row=data", *NUMBERED)) == table


def test_an_unquoted_comma_adds_no_column_to_a_table_without_a_header(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("Who?,Ann, of course\nWhen?,Now\nWhy?,Because\n")
    turns = read_turns(configure(tmp_path / "a.csv", "first_row=data", *NUMBERED))
    assert turns == ["has 3 values for 2 columns.", ["When?", "Now"], ["Why?", "Because"]]


def test_a_hidden_first_row_is_skipped_unless_it_is_the_header(tmp_path: Path) -> None:
    (tmp_path / "a.xlsx").write_bytes(build_workbook({"A": [["Who?", "Ann"], ["When?", "Now"]]}, hidden_rows=[1]))
    config = configure(tmp_path / "a.xlsx", "first_row=data", "hidden_rows=skip", *NUMBERED)
    assert read_turns(config) == [["When?", "Now"]]


def test_convert_takes_both_choices(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(PRICES)
    paths = [str(tmp_path / "a.csv"), str(tmp_path / "a.jsonl")]
    columns = ["--columns", "prompt=column_1", "response=column_2"]
    assert not main(["data", "convert", *paths, "separator=semicolon", "first_row=data", *columns])
    assert read_turns(configure(tmp_path / "a.jsonl")) == [["Apfel", "1,50"]] * 20
