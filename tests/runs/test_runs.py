import json
import time
from dataclasses import replace
from pathlib import Path

import pytest

from raylm.cli import main
from raylm.config.load import dump_yaml
from raylm.errors import RunDirError
from raylm.reports import listing
from raylm.reports.listing import compare_runs, format_differences, format_runs_table, summarize_runs
from raylm.runs.attempts import DatasetRecord, append_attempt
from raylm.runs.events import (
    Phase,
    PhaseStart,
    append_event,
)
from tests.trainer.support import Rows, make_attempt, make_config, run_in_process


def test_runs_are_listed_and_compared(tiny_model_dir: Path, tmp_path: Path) -> None:
    for name, rate in (("a", 1e-2), ("b", 1e-3)):
        config = make_config(tiny_model_dir, tmp_path / name, f"optimizer.learning_rate={rate}", "training.max_steps=2")
        lines = run_in_process(config, Rows())
        (tmp_path / name / "config.yaml").write_text(dump_yaml(config))
    append_event(tmp_path / "a", PhaseStart(Phase.DONE))
    first, second = summarize_runs(tmp_path)
    assert (first.run, first.state, first.model, first.step) == ("a", "done", str(tiny_model_dir), 2)
    assert (second.run, second.state, second.train_loss) == ("b", "interrupted (saving)", lines[-1]["train/loss"])
    assert compare_runs([tmp_path / "a", tmp_path / "b"]) == {"optimizer.learning_rate": [1e-2, 1e-3]}
    losses = [summary.train_loss for summary in summarize_runs(tmp_path, sort="train_loss")]
    assert losses == sorted([first.train_loss, second.train_loss])
    assert [summary.run for summary in summarize_runs(tmp_path, sort="eval_loss")] == ["a", "b"]
    with (tmp_path / "a" / "metrics.jsonl").open("a") as file:
        file.write('{"step": 2, "train/loss": NaN}\n')
    assert [summary.run for summary in summarize_runs(tmp_path, sort="train_loss")] == ["b", "a"], "NaN is last"


def write_run(path: Path, *, objective: str, data: list[str], metrics: str, phase: str = "done") -> None:
    path.mkdir()
    sources = [{"path": name} for name in data]
    config = {
        "model": {"path": "org/Llama-3.1-8B-Instruct"},
        "data": {"train": sources},
        "objective": {"name": objective},
    }
    (path / "config.yaml").write_text(json.dumps(config))
    (path / "events.jsonl").write_text(json.dumps({"phase": phase, "time": 1798070400.0 + len(path.name)}) + "\n")
    (path / "metrics.jsonl").write_text(f'{{"step": 4, "time": 1, "train/loss": 1.5, {metrics}}}\n')


def test_a_run_is_one_line_with_its_main_result_and_the_place_of_its_model(tmp_path: Path) -> None:
    write_run(tmp_path / "a", objective="sft", data=["data/tickets.csv", "b.json"], metrics='"eval/loss": 1.1678')
    write_run(tmp_path / "bb", objective="dpo", data=["org/preference-pairs-v2"], metrics='"train/accuracy": 0.75')
    write_run(tmp_path / "ccc", objective="grpo", data=["p.json"], metrics='"train/reward": 0.25', phase="training")
    (tmp_path / "a" / "export").mkdir()
    (tmp_path / "a" / "export" / "config.json").touch()
    (tmp_path / "bb" / "adapter").mkdir()
    (tmp_path / "bb" / "adapter" / "adapter_config.json").touch()
    date = time.strftime("%Y-%m-%d", time.localtime(1798070400))
    assert format_runs_table(summarize_runs(tmp_path)) == [
        "date        objective  data              base model             result                 model",
        f"{date}  sft        tickets.csv +1    Llama-3.1-8B-Instruct  validation loss 1.168  {tmp_path}/a/export",
        f"{date}  dpo        preferen…airs-v2  Llama-3.1-8B-Instruct  accuracy 0.75          {tmp_path}/bb/adapter",
        f"{date}  grpo       p.json            Llama-3.1-8B-Instruct  reward 0.25            "
        f"none: {tmp_path}/ccc interrupted (training)",
    ]


def test_differences_are_listed_with_the_runs_that_have_each_value(tmp_path: Path) -> None:
    for name, settings in {
        "a": "optimizer: {learning_rate: 0.0001}\ndata: {train: [{path: x.json, weight: 1}]}",
        "b": "optimizer: {learning_rate: 0.001}\ndata: {train: [{path: x.json, weight: 1}]}",
        "c": "optimizer: {learning_rate: 0.0001}\ndata: {train: [{path: y.json, weight: 1}]}",
    }.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.yaml").write_text(f"model: m\n{settings}")
    differences = compare_runs([tmp_path / name for name in "abc"])
    assert format_differences("abc", differences) == [
        "optimizer.learning_rate",
        "  0.0001  a, c",
        "  0.001   b",
        "data.train.0.path",
        "  x.json  a, b",
        "  y.json  c",
    ]


def test_runs_show_that_their_rows_differ_under_one_name(tiny_model_dir: Path, tmp_path: Path) -> None:
    for name, file, digest in (("a", "x.csv", "1" * 16), ("bb", "x.csv", "2" * 16), ("ccc", "y.csv", "")):
        write_run(tmp_path / name, objective="sft", data=[file], metrics='"eval/loss": 1')
        attempt = make_attempt(make_config(tiny_model_dir, tmp_path / name, f"data.train={file}"))
        append_attempt(tmp_path / name, replace(attempt, datasets=[DatasetRecord(file, 1, digest)]))
    names = [line.split()[2] for line in format_runs_table(summarize_runs(tmp_path))]
    assert names == ["data", "x.csv@111111", "x.csv@222222", "y.csv"]
    assert compare_runs([tmp_path / "a", tmp_path / "bb"]) == {"data.train.0 (rows)": ["111111", "222222"]}
    assert list(compare_runs([tmp_path / "a", tmp_path / "ccc"])) == ["data.train.0.path"]


def test_sizes_include_linked_checkpoints_and_the_cache(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_run(tmp_path / "a", objective="sft", data=["a.json"], metrics='"eval/loss": 1')
    for folder, mib in (("disk/step-1", 3), ("a/export", 1), (".raylm-cache-1/tokens", 2)):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "file").write_bytes(bytes(mib * 2**20))
    (tmp_path / "a/checkpoints").symlink_to(tmp_path / "disk")
    assert main(["runs", str(tmp_path), "--sizes"]) == 0
    text = capsys.readouterr().out
    assert "  4.0 MiB  3.0 MiB      1.0 MiB  " in text
    assert "\nruns   4.0 MiB\n" in text
    assert text.endswith(f"cache  2.0 MiB in {tmp_path}/.raylm-cache-1\n")
    assert main(["runs", str(tmp_path), "--sizes", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["sizes"]["a"]["checkpoints_bytes"] == 3 * 2**20


def test_settings_are_only_compared_when_they_are_shown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("a", "b"):
        write_run(tmp_path / name, objective="sft", data=[f"{name}.json"], metrics='"eval/loss": 1')
    for option in ("--settings", "--json"):
        assert main(["runs", str(tmp_path), option]) == 0
        assert "data.train.0.path" in capsys.readouterr().out
    monkeypatch.setattr(listing, "compare_runs", None)
    assert main(["runs", str(tmp_path)]) == 0


def test_folders_without_runs_are_refused(tmp_path: Path) -> None:
    with pytest.raises(RunDirError, match="contains no runs"):
        summarize_runs(tmp_path)
    with pytest.raises(RunDirError, match="there is no such folder"):
        summarize_runs(tmp_path / "none")
    (tmp_path / "config.yaml").write_text("[1")
    (tmp_path / "events.jsonl").write_text("")
    with pytest.raises(RunDirError, match=r"contains no readable config\.yaml"):
        summarize_runs(tmp_path)
