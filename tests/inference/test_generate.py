"""Complete generations, from files to files, including kills and resuming."""

import gzip
import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import raylm
from raylm.cli import main
from raylm.errors import ConfigError, DataError, RunDirError, ServingError
from raylm.inference.result_log import ResultLog
from tests.data.support import write_rows
from tests.inference.backends.scripted_server import Reply, answer, serve_script
from tests.support.processes import command_line
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
ROWS = 120


def rows_of(folder: Path) -> int:
    """Writes a folder with files of several formats and with malformed rows. Returns the rows."""
    folder.mkdir()
    chats = [
        {"id": f"c{number}", "messages": [{"role": "user", "content": f"question {number}"}]} for number in range(ROWS)
    ]
    (folder / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in chats[:40]) + "{broken\n")
    with gzip.open(folder / "b.jsonl.gz", "wt") as file:
        file.write("".join(json.dumps(row) + "\n" for row in chats[40:80]))
    pq.write_table(pa.Table.from_pylist(chats[80:]), folder / "c.parquet")
    instances = [{"text": "hello"}, {"text": "why " * 300}]
    (folder / "d.json").write_text(json.dumps({"type": "text_only", "instances": instances}))
    (folder / "e.csv").write_text("id,question\nq1,yes\n")
    (folder / "empty.jsonl").write_text("")
    return ROWS + 1 + 2 + 1


def settings(model: Path, data: Path, output: Path, **more: Any) -> dict[str, Any]:
    return {
        "model": str(model),
        "data": str(data),
        "output": str(output),
        "batch_size": 4,
        "max_tokens": 60,
        "max_model_len": 128,
        "temperature": 1.0,
        "dtype": "float32",
        "engine": {"max_num_seqs": 2},  # slow enough to be killed in the middle
        **more,
    }


def words_of(config: dict[str, Any]) -> list[str]:
    """Returns the arguments of `raylm generate` for a configuration."""
    given = [
        f"{key}={json.dumps(value) if isinstance(value, dict) else value}"
        for key, value in config.items()
        if key not in ("model", "prompts")
    ]
    return ["generate", config["model"], *config.get("prompts", ()), *given, "--json"]


def start(config: dict[str, Any]) -> subprocess.Popen[str]:
    """Starts `raylm generate` in a separate process with its own Ray."""
    command = [sys.executable, "-m", "raylm.cli", *words_of(config)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=ROOT)


def count_stored_rows(folder: Path) -> int:
    lines = [line for log in folder.glob("batches-*") for line in log.read_text().splitlines(keepends=True)]
    batches = [json.loads(line) for line in lines if line.endswith("\n")]
    return sum(batch["stop"] - batch["start"] for batch in batches)


def wait_for_rows(process: subprocess.Popen[str], folder: Path, rows: int) -> None:
    """Waits until this many rows are stored. The process must not end before."""
    wait_until(lambda: process.poll() is not None or count_stored_rows(folder) >= rows, f"{rows} rows are stored")
    assert process.poll() is None, process.communicate()[1]


def lines_of(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def check(lines: list[dict[str, Any]]) -> None:
    """Checks that the output has each row of `rows_of` once, in order."""
    names = [Path(line["file"]).name for line in lines]
    assert names == ["a.jsonl"] * 41 + ["b.jsonl.gz"] * 40 + ["c.parquet"] * 40 + ["d.json"] * 2 + ["e.csv"]
    assert [line["id"] for line in lines if str(line["id"]).startswith("c")] == [f"c{number}" for number in range(ROWS)]
    failed = {(Path(line["file"]).name, line["row"]): line["error_kind"] for line in lines if "error" in line}
    assert failed == {("a.jsonl", 40): "malformed", ("d.json", 1): "too_long"}
    assert all(line["completion"] is not None for line in lines if "error" not in line)


def test_an_interrupted_run_goes_on_and_a_finished_one_is_not_done_again(
    asked_model_dir: Path,
    tmp_path: Path,
    ray_cluster: Any,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The run is interrupted after the last batch, so that the next attempt needs no engine. Completions are assigned
    by the number of the row."""
    monkeypatch.setattr("raylm.inference.batches.MAX_LOCAL_ROWS", ROWS)
    prompts = ["hello", "who are you?", "yes"]
    total = len(prompts) + rows_of(tmp_path / "data")
    output = tmp_path / "out.jsonl"
    config = settings(asked_model_dir, tmp_path / "data", output, max_tokens=20, prompts=prompts, engine={})
    with monkeypatch.context() as patch:
        patch.setattr(ResultLog, "finish", lambda *_: signal.raise_signal(signal.SIGINT))
        with pytest.raises(KeyboardInterrupt):
            raylm.generate(config)
    assert not output.exists()
    with pytest.raises(RunDirError, match=r"temperature was 1.0 and is now 0.5.*overwrite=true"):
        raylm.generate({**config, "temperature": 0.5})
    assert main(words_of(config)) == 3  # some rows fail
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert result["resumed"] == total
    assert (result["prompts"], result["failed"]) == (total, {"malformed": 1, "too_long": 1})
    lines = lines_of(output)
    check(lines[len(prompts) :])
    assert [line["messages"][-1]["content"] for line in lines[: len(prompts)]] == prompts
    assert all(0 < line["completion_tokens"] <= 20 for line in lines[: len(prompts)])
    written = output.stat().st_mtime_ns
    again = raylm.generate(config)
    assert (again.prompts, again.resumed, output.stat().st_mtime_ns) == (total, total, written)
    keys = {key for line in lines for key in line}
    assert again.to_dataset().take_all() == [dict.fromkeys(keys) | line for line in lines]
    (tmp_path / "data" / "e.csv").write_text("id,question\nq1,no\n")
    with pytest.raises(RunDirError, match=r"e\.csv has changed in the input"):
        raylm.generate(config)


def test_without_ray_each_row_is_saved_as_it_ends(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.inference.job.connect_to_ray", None)
    total = rows_of(tmp_path / "data")
    config = settings(tiny_model_dir, tmp_path / "data", tmp_path / "whole.jsonl", engine={}, backend="transformers")
    config |= {"max_tokens": 6, "stop": list("aeiou"), "n": 2, "batch_size": 32}
    raylm.generate(config)
    add = ResultLog.add

    def add_and_die(self: ResultLog, batch: Any) -> None:
        add(self, batch)
        if self.totals.rows == 5:
            raise KeyboardInterrupt

    monkeypatch.setattr(ResultLog, "add", add_and_die)
    with pytest.raises(KeyboardInterrupt):
        raylm.generate(config, output=tmp_path / "resumed.jsonl")
    monkeypatch.setattr(ResultLog, "add", add)
    result = raylm.generate(config, output=tmp_path / "resumed.jsonl")
    assert (result.prompts, result.resumed) == (total, 5)
    assert lines_of(tmp_path / "resumed.jsonl") == lines_of(tmp_path / "whole.jsonl")


def test_what_is_wrong_is_said_before_an_engine_starts(asked_model_dir: Path, tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"text": "a"}\n')
    config = settings(asked_model_dir, tmp_path / "a.jsonl", tmp_path / "out.jsonl")
    for change, error, said in (
        ({"output": str(tmp_path / "out.txt")}, DataError, "does not end with .jsonl"),
        ({"output": str(tmp_path / "out.csv")}, DataError, "Use .xlsx for Excel, or .parquet"),
        ({"output": str(tmp_path / "a.jsonl")}, ConfigError, "is an input file"),
        ({"output": str(tmp_path / "b.jsonl"), "data": str(tmp_path)}, ConfigError, "is inside the input"),
        ({"output": str(tmp_path / "absent" / "out.jsonl")}, DataError, "folder does not exist"),
        ({"output": "/proc/out.jsonl"}, DataError, "cannot be written"),
        ({"engine": {"max-num-seqs": 8}}, ConfigError, "Write engine.max_num_seqs"),
        ({"engine": {"dtype": "float16"}}, ConfigError, "Set dtype instead"),
        ({"template": "chatmll"}, DataError, "Did you mean chatml"),
        ({"n": 2, "temperature": 0}, ConfigError, "Set temperature"),
        ({"n": 2, "turns": "all"}, ConfigError, "can't be combined with n=2"),
        ({"structured_outputs": {"jsn": {}}}, ConfigError, "structured_outputs needs one of"),
        ({"data": str(tmp_path / "absent.jsonl")}, DataError, "no such file or folder. Check the data setting"),
        ({"max_tokens": 128}, ConfigError, "128 leaves no room for a prompt: .* is limited to 128 tokens"),
        ({"max_tokens": 256, "max_model_len": None}, ConfigError, "256 leaves no room for a prompt"),
        ({"max_model_len": 257}, ConfigError, "257 is above the model's limit of 256 tokens"),
    ):
        with pytest.raises(error, match=said):
            raylm.generate({**config, **change})
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a.jsonl"]


@pytest.mark.slow
@pytest.mark.needs_vllm
def test_a_killed_engine_is_replaced_and_no_row_is_lost(asked_model_dir: Path, tmp_path: Path) -> None:
    total = rows_of(tmp_path / "data")
    output = tmp_path / "out.jsonl"
    process = start(settings(asked_model_dir, tmp_path / "data", output, num_replicas=2))
    wait_for_rows(process, tmp_path / ".out.jsonl.raylm", 8)
    engines = [
        child
        for child in psutil.Process(process.pid).children(recursive=True)
        if "GenerateStage" in command_line(child)
    ]
    assert engines
    engines[0].send_signal(signal.SIGKILL)
    out, error = process.communicate(timeout=300)
    assert process.returncode == 3, error
    assert json.loads(out)["prompts"] == total
    table = lines_of(output)
    assert [row["id"] for row in table if str(row["id"]).startswith("c")] == [f"c{number}" for number in range(ROWS)]
    assert len(table) == total


def test_a_hosted_teacher_makes_training_data_and_is_not_asked_twice(tmp_path: Path) -> None:
    data = write_rows(tmp_path / "prompts.jsonl", [{"prompt": f"q{number}"} for number in range(70)])
    output = tmp_path / "teacher.jsonl"

    def shout(text: str) -> Reply:
        return answer(json.loads(text)["messages"][0]["content"].upper())

    with serve_script() as server:
        config = {"model": f"{server.url}?token=hunter22#m", "data": str(data), "output": str(output)}
        out_of_credit = (400, {"error": {"message": "No credit left"}})
        server.reply = lambda text: shout(text) if len(server.requests) <= 30 else out_of_credit
        with pytest.raises(ServingError):
            raylm.generate(config, concurrency=1, request_options={"extra_query": {"key": "hunter22"}})
        server.reply = shout
        assert raylm.generate(config, resume=True).resumed == 30
        with pytest.raises(RunDirError) as raised:
            raylm.generate(config)
    assert raised.value.where == str(output)
    assert [line["completion"] for line in lines_of(output)] == [f"Q{number}" for number in range(70)]
    assert not any("hunter22" in file.read_text() for file in tmp_path.rglob("*") if file.is_file())
