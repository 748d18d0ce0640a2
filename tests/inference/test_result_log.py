"""Files that a killed generation leaves, and how the next start uses them. Without an engine."""

import gzip
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raylm.config.generate import GenerateConfig
from raylm.data.files.readers import RawRow
from raylm.errors import DataError, RunDirError
from raylm.inference.batches import split_into_batches
from raylm.inference.fingerprint import describe_fingerprint_changes, fingerprint_inference
from raylm.inference.output import check_output, read_output_rows, write_output
from raylm.inference.result_log import ResultLog
from raylm.storage.paths import parse_path

pytestmark = pytest.mark.integration

RUN = {"settings": {"temperature": 0.0, "seed": 1}, "input": {"a.jsonl": "1", "b.jsonl": "2"}}
PROMPTS = {"settings": {}, "input": {"prompts": "1"}}


def row(file: int, number: int) -> dict[str, Any]:
    return {"id": f"{file}:{number}", "completion": "é" * (number % 5)}


def answered(batch: dict[str, Any]) -> dict[str, Any]:
    """Returns a batch as the engine's stage would. The first row of a file is too long."""
    start = batch["start"]
    size = len(batch["rows"])
    rows = [row(batch["file"], number) for number in range(start, start + size)]
    sums = {
        "completions": size,
        "prompt_tokens": 10,
        "tokens": size,
        "seconds": 0.0,
        "cut_off": {},
        "failed": {"too_long": 1} if start == 0 < size else {},
    }
    return {**batch, **sums, "stop": start + size, "rows": rows}


def missing(result_log: ResultLog, sizes: list[int], batch_size: int) -> Iterator[dict[str, Any]]:
    """Returns the batches of rows that are not answered yet."""
    for file, size in enumerate(sizes):
        rows = (RawRow(place, 0, "{}") for place in range(size))
        yield from map(answered, split_into_batches(rows, file, result_log.list_finished_ranges(file), batch_size))


@settings(deadline=None, max_examples=60)
@given(data=st.data())
def test_no_row_is_lost_or_twice_whenever_runs_are_killed(data: st.DataObject, tmp_path_factory: Any) -> None:
    folder = tmp_path_factory.mktemp("answers")
    sizes = data.draw(st.lists(st.integers(0, 30), min_size=1, max_size=3), label="rows of files")
    output = str(folder / "out.jsonl")
    for _ in range(data.draw(st.integers(0, 4), label="kills")):
        result_log = ResultLog(output, RUN)
        found = list(missing(result_log, sizes, data.draw(st.integers(1, 9), label="batch size")))
        for one in data.draw(st.permutations(found))[: data.draw(st.integers(0, len(found)))]:
            result_log.add(one)
            if data.draw(st.booleans(), label="repeated"):
                result_log.add(one)
        result_log._lock.close()  # as SIGKILL does; a line may be half written
        with result_log._log_file.open("ab") as file:
            file.write(data.draw(st.sampled_from([b"", b'{"file": 0, "sta', b"{", b"\0\0"]), label="torn"))
    with ResultLog(output, RUN) as result_log:
        for one in missing(result_log, sizes, 4):
            result_log.add(one)
        result_log.finish(range(len(sizes)))
        assert result_log.totals.rows == sum(sizes)
    expected = [row(file, number) for file, size in enumerate(sizes) for number in range(size)]
    assert [json.loads(line) for line in (folder / "out.jsonl").read_text().splitlines()] == expected
    shutil.rmtree(folder)


def finish(output: Path, run: dict[str, Any] = RUN, sizes: tuple[int, ...] = (5, 3), **options: Any) -> ResultLog:
    with ResultLog(str(output), run, **options) as result_log:
        if not result_log.is_finished:
            for one in missing(result_log, list(sizes), 2):
                result_log.add(one)
            result_log.finish(range(len(sizes)))
    return result_log


def test_a_finished_run_is_not_done_again_and_keeps_its_counts(tmp_path: Path) -> None:
    output = tmp_path / "out.jsonl"
    first = finish(output)
    again = finish(output)
    assert (first.is_finished, again.is_finished) == (False, True)
    assert again.totals == first.totals
    assert again.totals.failed == {"too_long": 2}
    output.unlink()
    assert not finish(output).is_finished
    output.write_text("mine\n")
    with pytest.raises(RunDirError, match="was changed after it was written"):
        finish(output)
    assert not finish(output, overwrite=True).is_finished


def test_a_damaged_batch_is_computed_again(tmp_path: Path) -> None:
    output = tmp_path / "out.jsonl"
    with ResultLog(str(output), RUN) as result_log:
        for one in missing(result_log, [5, 3], 2):
            result_log.add(one)
    log = result_log._log_file
    lines = log.read_bytes().splitlines(keepends=True)
    log.write_bytes(b"".join([lines[0], b"X" + lines[1], *lines[2:]]))
    with ResultLog(str(output), RUN) as result_log:
        assert result_log.list_finished_ranges(0) == [(0, 2), (4, 5)]
    assert finish(output).totals.rows == 8
    assert [json.loads(line)["id"] for line in output.read_text().splitlines()] == [
        f"{file}:{number}" for file, size in enumerate((5, 3)) for number in range(size)
    ]
    (result_log.work_dir / "run.json").write_text("torn")
    with pytest.raises(RunDirError, match=r"Start again with overwrite=true"):
        finish(output)
    assert finish(output, overwrite=True).totals.rows == 8


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"settings": {"temperature": 0.7, "seed": 1}}, "temperature was 0.0 and is now 0.7"),
        ({"input": {"a.jsonl": "1", "b.jsonl": "3"}}, "b.jsonl has changed in the input"),
        ({"input": {"a.jsonl": "1"}}, "b.jsonl is missing in the input"),
        ({"input": {"a.jsonl": "1", "b.jsonl": "2", "c.jsonl": "3"}}, "c.jsonl is new in the input"),
        ({"input": {"b.jsonl": "2", "a.jsonl": "1"}}, "the input order has changed"),
    ],
)
@pytest.mark.parametrize("done", [True, False])
def test_results_of_other_settings_or_input_are_not_mixed(
    tmp_path: Path, changed: dict[str, Any], said: str, done: bool
) -> None:
    output = tmp_path / "out.jsonl"
    if done:
        finish(output)
    else:
        with ResultLog(str(output), RUN) as result_log:
            result_log.add(next(missing(result_log, [5], 3)))
    with pytest.raises(RunDirError, match=said):
        finish(output, {**RUN, **changed})
    assert finish(output, {**RUN, **changed}, sizes=(3,), overwrite=True).totals.rows == 3
    assert len(output.read_text().splitlines()) == 3


def test_a_run_that_replaces_results_keeps_them_until_it_is_complete(tmp_path: Path) -> None:
    output = tmp_path / "out.jsonl"
    other = {**RUN, "settings": {"seed": 2}}
    finish(output)
    before = output.read_bytes()
    with ResultLog(str(output), other, overwrite=True) as result_log:
        result_log.add(next(missing(result_log, [3], 2)))
    with pytest.raises(RunDirError, match="seed was 2 and is now 1"):
        finish(output)
    assert output.read_bytes() == before
    with ResultLog(str(output), other) as result_log:
        assert result_log.list_finished_ranges(0) == [(0, 2)]
    assert finish(output, other, sizes=(3,)).totals.rows == 3
    with pytest.raises(RunDirError, match="seed was 2 and is now 1"):
        finish(output)
    output.unlink()
    assert not finish(output).is_finished


def test_prompts_alone_are_generated_again_and_replace_their_own_output(tmp_path: Path) -> None:
    output = tmp_path / "out.jsonl"
    with ResultLog(str(output), PROMPTS) as result_log:
        result_log.add(next(missing(result_log, [3], 3)))
    for _ in range(2):
        assert finish(output, {"settings": {"seed": 2}, "input": {"prompts": "2"}}).totals.rows == 8
    output.write_text("mine")
    with pytest.raises(RunDirError, match="was changed"):
        finish(output, PROMPTS)


def test_two_processes_do_not_write_one_output(tmp_path: Path) -> None:
    with (
        ResultLog(str(tmp_path / "out.jsonl"), RUN),
        pytest.raises(RunDirError, match=r"is in use by process \d+ on "),
    ):
        ResultLog(str(tmp_path / "out.jsonl"), RUN)


@pytest.mark.parametrize("run", [RUN, PROMPTS])
def test_files_of_somebody_else_are_kept(tmp_path: Path, run: dict[str, Any]) -> None:
    output = tmp_path / "out.jsonl"
    output.write_text("mine\n")
    with pytest.raises(RunDirError, match=r"raylm did not write it. Set overwrite=true"):
        finish(output, run)
    assert [path.name for path in tmp_path.iterdir()] == ["out.jsonl"]
    assert output.read_text() == "mine\n"
    finish(output, run, overwrite=True)


def test_missing_rows_are_no_finished_run(tmp_path: Path) -> None:
    with ResultLog(str(tmp_path / "out.jsonl"), RUN) as result_log:
        first, _, last = missing(result_log, [5], 3)
        result_log.add(first)
        result_log.add(last)
        with pytest.raises(RunDirError, match="rows from 1 file are missing"):
            result_log.finish([0])
    assert not (tmp_path / "out.jsonl").exists()


def test_outputs_that_cannot_be_written_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("a.jsonl", "a.b.jsonl.gz", "a.parquet", "a.xlsx"):
        check_output(name)
    for name, said in (
        ("a.csv", "can't be written as CSV"),
        ("answers/", "does not end with .jsonl, .jsonl.gz, .parquet or .xlsx"),
        ("absent/a.jsonl", "does not exist"),
    ):
        with pytest.raises(DataError, match=said):
            check_output(name)


def test_output_in_object_storage(bucket: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    output = "s3://data/out/a.jsonl.gz"
    other_run = {**RUN, "settings": {"seed": 2}}

    def open_on(machine: str, run: dict[str, Any] = RUN) -> ResultLog:
        monkeypatch.setenv("HF_HOME", str(tmp_path / machine))
        return ResultLog(output, run)

    with open_on("first", other_run) as result_log:
        result_log.add(next(missing(result_log, [3], 2)))
    open_on("second").close()
    with open_on("first") as result_log:
        assert result_log.totals.rows == 0, "this machine's rows are from the other run"
        result_log.add(next(missing(result_log, [3], 2)))
    with open_on("first") as result_log:
        assert result_log.totals.rows == 2
        for batch in list(missing(result_log, [3], 2)):
            result_log.add(batch)
        result_log.finish([0])
    assert list(read_output_rows(parse_path(output))) == [row(0, number) for number in range(3)]
    with open_on("second") as result_log:
        assert result_log.is_finished
    with pytest.raises(RunDirError, match="has results from a different run"):
        open_on("second", other_run)
    parse_path(output).delete()
    for machine in ("first", "second"):
        with open_on(machine) as result_log:
            for batch in list(missing(result_log, [3], 2)):
                result_log.add(batch)
            if machine == "second":
                result_log.finish([0])
    parse_path(output).delete()
    with open_on("first") as result_log:
        assert not result_log.is_finished, "a leftover log is no output"
    parse_path("s3://data/mine.jsonl").write_bytes(b"{}")
    with pytest.raises(RunDirError, match="raylm did not write it"):
        ResultLog("s3://data/mine.jsonl", RUN)


def test_half_of_a_surrogate_pair_can_be_written(tmp_path: Path) -> None:
    """JSON can contain one, UTF-8 cannot. A kill while the output is written does not block the next start."""
    (tmp_path / ".a.jsonl.gz.partial").write_text("torn")
    write_output(tmp_path / "a.jsonl.gz", [{"id": 7}, {"id": "y\ud83d"}])
    lines = gzip.decompress((tmp_path / "a.jsonl.gz").read_bytes()).decode().splitlines()
    assert [json.loads(line)["id"] for line in lines] == [7, "y?"]
    assert [path.name for path in tmp_path.iterdir()] == ["a.jsonl.gz"]


def test_a_run_that_was_killed_after_it_wrote_its_output_is_complete(tmp_path: Path) -> None:
    output = tmp_path / "out.jsonl"
    with ResultLog(str(output), RUN) as result_log:
        for one in missing(result_log, [5, 3], 2):
            result_log.add(one)
        write_output(output, result_log._iterate_rows())
    assert finish(output).totals.rows == 8


@pytest.mark.parametrize("size", [10, 500])
def test_a_full_disk_is_one_line_and_costs_nothing_that_was_written(tmp_path: Path, size: int) -> None:
    """A limit of the file size in a separate process has the same effect as a full disk: writes fail in the middle of a
    batch. 500 rows exceed Python's write buffer."""
    program = """
import resource, signal, sys
from tests.inference.test_result_log import RUN, missing
from raylm.errors import DataError
from raylm.inference.result_log import ResultLog
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
try:
    with ResultLog(sys.argv[1], RUN) as answers:
        size = int(sys.argv[2])
        batches = list(missing(answers, [10 * size], size))
        answers.add(batches[0])
        limit = 100 * size
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit))
        for batch in batches[1:]:
            answers.add(batch)
except DataError as error:
    print(error)
"""
    command = [sys.executable, "-c", program, str(tmp_path / "out.jsonl"), str(size)]
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=60)
    assert "cannot be written: File too large. Free up disk space" in done.stdout, done.stderr
    with ResultLog(str(tmp_path / "out.jsonl"), RUN) as result_log:
        rows = result_log.totals.rows
        assert size <= rows < 10 * size
        assert result_log.list_finished_ranges(0) == [(0, rows)]
        for one in missing(result_log, [10 * size], 100):
            result_log.add(one)
        result_log.finish([0])
    expected = [row(0, number) for number in range(10 * size)]
    assert [json.loads(line) for line in (tmp_path / "out.jsonl").read_text().splitlines()] == expected


def test_the_model_may_move_but_not_change(tiny_model_dir: Path, tmp_path: Path) -> None:
    def of(model: Path) -> dict[str, Any]:
        return fingerprint_inference(GenerateConfig(model=str(model), prompts=("x",)), [str(model)], [])

    moved = Path(shutil.copytree(tiny_model_dir, tmp_path / tiny_model_dir.name, copy_function=shutil.copyfile))
    assert describe_fingerprint_changes(of(tiny_model_dir), of(moved)) == []
    (moved / "chat_template.jinja").write_text("{{ messages[0].content }}")
    (change,) = describe_fingerprint_changes(of(tiny_model_dir), of(moved))
    assert change.startswith("files of the model was")


def test_arguments_of_the_engine_that_affect_no_completion_may_change() -> None:
    def of(**engine: Any) -> dict[str, Any]:
        return fingerprint_inference(
            GenerateConfig.model_validate({"model": "a/b", "prompts": ["x"], "engine": engine}), ["a/b"], []
        )

    free = {"max_num_seqs": 8, "gpu_memory_utilization": 0.5, "tensor_parallel_size": 2, "kv_cache_memory_bytes": 9}
    assert describe_fingerprint_changes(of(), of(**free)) == []
    assert describe_fingerprint_changes(of(quantization="fp8"), of(**free)) == [
        'engine.quantization was "fp8" and is now unset'
    ]
