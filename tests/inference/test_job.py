"""What `generate` and `score` share: reading one version of the input to its end, and passing its values through."""

import errno
import gzip
import io
import json
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.data import SourceConfig
from raylm.data.detection.resolve import list_files
from raylm.data.files import readers
from raylm.data.files.readers import RawRow
from raylm.errors import DataError
from raylm.inference.batches import PROMPTS, BatchReader, JobInput, split_into_batches
from tests.data.support import iterate_rows, write_rows
from tests.inference.backends.scripted_server import Reply, Script, answer, serve_script
from tests.support.workbooks import build_workbook

NUM_ROWS = 12
NUMBERS = '"price": 3.10, "sums": [1234567890123456.78, {"huge": 1e400}]'


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Script]:
    monkeypatch.chdir(tmp_path)
    with serve_script() as server:
        server.reply = lambda _: answer("yes")
        yield server


def generate(server: Script, data: str = "in.jsonl", **settings: Any) -> raylm.GenerateResult:
    return raylm.generate(server.url, data=data, output="out.jsonl", resume=True, **{"concurrency": 2, **settings})


def read_lines() -> list[dict[str, Any]]:
    return [json.loads(line) for line in Path("out.jsonl").read_text().splitlines()]


def build_rows(version: str) -> str:
    """Each row is larger than the reader's buffer."""
    rows = ({"prompt": f"{version}{number}", "id": number} for number in range(NUM_ROWS))
    return "".join(json.dumps(row) + " " * 70_000 + "\n" for row in rows)


def test_batches_skip_what_is_done_and_count_rows() -> None:
    rows = [RawRow(place, place + 1, f'"{place}"') for place in range(10)]
    found = split_into_batches(rows, 3, [(2, 4), (7, 8)], 3)
    assert [(batch["start"], [row[0] for row in batch["rows"]], batch["num_rows"]) for batch in found] == [
        (0, [0, 1], -1),
        (4, [4, 5, 6], -1),
        (8, [8, 9], -1),
        (10, [], 10),
    ]


@pytest.mark.parametrize("done", [{}, {0: [(0, 3)], 1: [(1, 2)]}])
def test_max_rows_counts_over_prompts_and_files_and_reads_no_more(tmp_path: Path, done: dict[int, Any]) -> None:
    for name, count in (("a", 3), ("b", 5), ("c", 2)):
        write_rows(tmp_path / f"{name}.jsonl", [{"text": f"{name}{row}"} for row in range(count)])
    job_input = JobInput(list_files([SourceConfig(path=str(tmp_path))]), ["typed"], max_rows=7)
    (tmp_path / "c.jsonl").unlink()
    batches = list(BatchReader(job_input, {}, done, 2).read(job_input.numbers))
    rows = {(batch["file"], batch["start"] + at) for batch in batches for at in range(len(batch["rows"]))}
    skipped = {(file, row) for file, ranges in done.items() for start, stop in ranges for row in range(start, stop)}
    assert rows == {(PROMPTS, 0), (0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2)} - skipped
    assert [batch["num_rows"] for batch in batches if batch["num_rows"] >= 0] == [1, 3, 3, 0]


@pytest.mark.parametrize("replacement", [build_rows("b"), ""], ids=["rewritten", "emptied"])
def test_rows_of_another_version_are_never_saved(
    server: Script, monkeypatch: pytest.MonkeyPatch, replacement: str
) -> None:
    monkeypatch.setattr("raylm.inference.batches._CHECKED_BYTES", 1000)
    data = Path("in.jsonl")
    data.write_text(build_rows("a"))
    original = data.stat()

    def rewrite(_: str) -> Reply:
        data.write_text(replacement)
        return answer("yes")

    server.reply = rewrite
    with pytest.raises(DataError, match="has changed since the job started"):
        generate(server)
    assert not Path("out.jsonl").exists()
    num_asked = len(server.requests)
    data.write_text(build_rows("a"))
    os.utime(data, ns=(original.st_atime_ns, original.st_mtime_ns))
    server.reply = lambda _: answer("yes")
    assert generate(server).resumed == num_asked > 0
    assert [line["messages"][0]["content"] for line in read_lines()] == [f"a{number}" for number in range(NUM_ROWS)]


def test_a_storage_fault_fails_the_command_and_its_repeat_continues(
    server: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    class FailingDisk(io.FileIO):
        def readinto(self, buffer: Any, /) -> int | None:
            if server.requests:
                raise OSError(errno.EIO, "Input/output error")
            return super().readinto(buffer)

    monkeypatch.setattr("raylm.inference.batches._CHECKED_BYTES", 1000)
    Path("in.jsonl").write_text(build_rows("a"))
    with monkeypatch.context() as patch:
        patch.setattr(readers, "open_bytes", lambda path: io.BufferedReader(FailingDisk(path)))
        with pytest.raises(DataError, match=r"Input/output error. Run the command again"):
            generate(server)
    assert not Path("out.jsonl").exists()
    assert generate(server).failed == {}
    assert [line["id"] for line in read_lines()] == list(range(NUM_ROWS))
    assert len(server.requests) == NUM_ROWS


@pytest.mark.parametrize("name", ["b.jsonl.gz", "b.parquet"])
def test_a_file_that_breaks_off_is_no_bad_row(server: Script, name: str) -> None:
    Path("in").mkdir()
    write_rows(Path("in/a.jsonl"), [{"prompt": "a"}])
    text = "".join(json.dumps({"prompt": random.Random(seed).randbytes(5000).hex()}) + "\n" for seed in range(300))
    Path("in", name).write_bytes(gzip.compress(text.encode(), 1)[:-1000])
    with pytest.raises(DataError, match=rf"{name}.*Repair the file"):
        generate(server, "in")
    assert not Path("out.jsonl").exists()


def test_empty_prompts_fail_without_a_request_and_are_not_trained(server: Script) -> None:
    Path("in.csv").write_text("id,question\n1,Why?\n2,\n3, \n")
    assert generate(server, "in.csv", system="Be short.").failed == {"empty": 2}
    assert len(server.requests) == 1
    assert [(line["id"], line["completion"]) for line in read_lines()] == [("1", "yes"), ("2", None), ("3", None)]
    assert [bool(read.row) for read in iterate_rows([SourceConfig(path="out.jsonl")])] == [True, False, False]


def test_values_pass_through_also_for_failed_and_reused_rows(server: Script) -> None:
    prompts = ['"a"', "null", '"b", "missing": [NaN]']
    Path("in.jsonl").write_text("".join(f'{{"prompt": {prompt}, "row": 0, {NUMBERS}}}\n' for prompt in prompts))
    for max_tokens in (4, 8):
        assert generate(server, max_tokens=max_tokens).failed == {"malformed": 1}
        assert Path("out.jsonl").read_text().count(f'"input_row": 0, {NUMBERS}') == 3
    assert (len(server.requests), read_lines()[2]["missing"]) == (2, [None])


def test_a_workbook_keeps_its_numbers(server: Script) -> None:
    rows = [
        ["id", "question", "share", "phone"],
        [(7, "000"), "Why?", (0.12345, "0.0%"), (2125550123, "(000) 000-0000")],
    ]
    Path("in.xlsx").write_bytes(build_workbook({"Rows": rows}))
    generate(server, "in.xlsx")
    (line,) = read_lines()
    assert (line["id"], line["share"], line["phone"], "input_id" in line) == (7, 0.12345, 2125550123, False)


def test_cells_have_no_marks_and_a_ragged_row_keeps_them(server: Script) -> None:
    Path("in.csv").write_text("question,note,extra\nWhy?,NULL,x\nHow?,short\n,NULL,y\nWho,me?,z,more\n")
    generate(server, "in.csv")
    kept = [(line["note"], line["extra"]) for line in read_lines()]
    assert kept == [("NULL", "x"), ("short", ""), ("NULL", "y"), ("me?", "z")]
