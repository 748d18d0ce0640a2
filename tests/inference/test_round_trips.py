"""Random tables go through `generate` and `score`, from each input format to each output format."""

import csv
import json
import random
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import openpyxl
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import raylm
from tests.inference.backends.scripted_server import answer, serve_script
from tests.inference.test_score import reward_model  # noqa: F401
from tests.support.workbooks import build_workbook

Rows = list[dict[str, Any]]
WORDS = ["007", "=1+1", "#N/A", "NULL", "NA", "3.10", "a,b", 'a "b"', "a\nb", " é😀 ", "['a']", "TRUE"]
FORMATS = ["$#,##0.00", "0.0%", "(000) 000-0000", "0.00E+00"]
RESULT_NAMES = {"generate": "finish_reason", "score": "score"}


@pytest.fixture(scope="module")
def server_model() -> Iterator[str]:
    with serve_script() as server:
        server.reply = lambda _: answer("yes", "stop")
        yield f"{server.url}#m"


def draw_rows(rng: random.Random, command: str, source: str) -> Rows:
    """Returns values that the source can hold. One row has no prompt and no answer, so it may fail."""
    draws = {
        "tag": lambda: rng.choice(WORDS),
        "count": lambda: rng.randrange(10**9 if source == "xlsx" else 2**62),
        "price": lambda: round(rng.uniform(-2000, 2000), 3),
        "ratio": lambda: rng.choice([round(rng.random(), 15) if source == "xlsx" else rng.random(), None]),
        "flag": lambda: rng.random() < 0.5,
        RESULT_NAMES[command]: lambda: rng.randrange(5),
    }
    if source != "xlsx":
        draws["total"] = lambda: Decimal(rng.randrange(10**17, 10**18)).scaleb(-2)
    names = rng.sample(list(draws), len(draws))
    texts = {"prompt": "who?", "response": "me"} if command == "score" else {"prompt": "who?"}
    rows = [{"id": number, **texts, **{name: draws[name]() for name in names}} for number in range(6)]
    rows[rng.randrange(1, 6)] |= dict.fromkeys(texts)
    if source in ("csv", "tsv"):
        return [{name: "" if value is None else str(value) for name, value in row.items()} for row in rows]
    return rows


def write_input(rows: Rows, path: Path, rng: random.Random) -> Path | pd.DataFrame:
    def dump(row: dict[str, Any]) -> str:
        pairs = (
            f'"{name}": {value if isinstance(value, Decimal) else json.dumps(value)}' for name, value in row.items()
        )
        return f"{{{', '.join(pairs)}}}"

    table = pa.Table.from_pylist(rows)
    match path.suffix:
        case ".jsonl":
            path.write_text("\n".join(map(dump, rows)))
        case ".json":
            path.write_text(f"[{', '.join(map(dump, rows))}]")
        case ".csv" | ".tsv":
            with path.open("w", newline="") as file:
                writer = csv.writer(file, "excel" if path.suffix == ".csv" else "excel-tab")
                writer.writerows([rows[0], *(row.values() for row in rows)])
        case ".xlsx":
            cells = [list((row | {"price": (row["price"], rng.choice(FORMATS))}).values()) for row in rows]
            path.write_bytes(build_workbook({"Sheet": [list(rows[0]), *cells]}))
            workbook = openpyxl.load_workbook(path)
            for cell in (cell for row in workbook.active for cell in row if isinstance(cell.value, str)):
                cell.data_type = "s"
            workbook.save(path)
        case ".parquet":
            pq.write_table(table, path)
        case ".arrow":
            with pa.ipc.new_stream(str(path), table.schema) as stream:
                stream.write_table(table)
        case _:
            return table.to_pandas()
    return path


def read_output(path: Path) -> Rows:
    if path.suffix == ".jsonl":
        return [json.loads(line, parse_float=Decimal) for line in path.read_text().splitlines()]
    if path.suffix == ".parquet":
        return list(pq.read_table(path).to_pylist())
    header, *rows = openpyxl.load_workbook(path, data_only=True).active.values
    return [dict(zip(header, row, strict=True)) for row in rows]


def describe(value: Any, *, in_workbook: bool = False) -> object:
    """Tells numbers, booleans and text apart. A workbook has no empty text, and holds long numbers as text."""
    if pd.isna(value) or (in_workbook and value == ""):
        return None
    if isinstance(value, str | bool):
        return repr(value)
    is_long = not isinstance(value, float) and (abs(value) >= 10**15 or Decimal(str(float(value))) != value)
    return repr(str(value)) if in_workbook and is_long else Decimal(str(value))


@pytest.mark.parametrize("target", ["jsonl", "parquet", "xlsx"])
@pytest.mark.parametrize("source", ["jsonl", "json", "csv", "tsv", "xlsx", "parquet", "arrow", "frame"])
@pytest.mark.parametrize("command", ["generate", "score"])
def test_the_users_columns_come_back(
    command: str, source: str, target: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    rng = random.Random(f"{command} {source} {target}")
    rows = draw_rows(rng, command, source)
    data = write_input(rows, tmp_path / f"in.{source}", rng)
    output = tmp_path / f"out.{target}"
    model = request.getfixturevalue("reward_model" if command == "score" else "server_model")
    result = getattr(raylm, command)(model, data=data, output=output)
    assert sum(result.failed.values()) <= 1
    clash = RESULT_NAMES[command]
    for written, form in ((result.dataframe.to_dict("records"), "frame"), (read_output(output), target)):
        for name in rows[0]:
            if form == "jsonl" and name in ("prompt", "response"):  # it has the prompt as it was sent
                continue
            found = [describe(row.get(f"input_{name}" if name == clash else name)) for row in written]
            assert found == [describe(row[name], in_workbook=form == "xlsx") for row in rows], (form, name)
