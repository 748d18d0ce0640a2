"""The report of a run, compared with the files of the run."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from raylm.config.base import flatten_settings
from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.errors import RunDirError
from raylm.reports.outcome import describe_outcome
from raylm.reports.run_report import (
    sum_phase_seconds,
    write_run_report,
)
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.environment import describe_host
from raylm.runs.events import (
    Phase,
    PhaseStart,
    append_event,
)
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from tests.reports.pages.parsing import Page
from tests.trainer.support import Rows, make_config, make_plan, run_in_process

ICON = {"rel": "icon", "href": "data:,"}


def read_words(page: Page) -> str:
    return " ".join(page.text.split())


@pytest.fixture
def finished(tiny_model_dir: Path, tmp_path: Path) -> Path:
    """The directory of a finished run with two checkpoints and evaluations."""
    run_dir = tmp_path / "run"
    rows = Rows()
    config = make_config(
        tiny_model_dir,
        run_dir,
        "training.max_steps=6",
        "checkpoint.interval_steps=3",
        "data.eval=[unused.json]",
        "training.eval_interval_steps=3",
        "metrics.tags=['<b>bold</b>']",
    )
    run_dir.mkdir()
    append_event(run_dir, PhaseStart(Phase.STARTING))
    (run_dir / ".raylm-run").touch()
    (run_dir / "config.yaml").write_text(dump_yaml(config))
    plan = make_plan(config, rows)
    run_in_process(config, rows, evaluation=lambda: rows.stream(plan, 1))
    assert plan.num_steps > 3
    counts: dict[str, Any] = {
        "rows": 30,
        "used": 24,
        "rejected": {"too_long": 4, "no_loss": 2},
        "for_evaluation": 0,
        "omitted": {},
        "sequences": 24,
        "tokens": 4000,
        "loss_tokens": 1000,
        "sources": [
            {"path": "a|b<i>.json", "rows": 20, "used": 16, "tokens": 3000, "dropped_tokens": 0, "rejected": {}},
            {"path": "c.json", "rows": 10, "used": 8, "tokens": 1000, "dropped_tokens": 0, "rejected": {}},
        ],
        "num_steps": plan.num_steps,
    }
    (run_dir / "data.json").write_text(json.dumps(counts))
    append_event(run_dir, PhaseStart(Phase.DONE))
    return run_dir


def test_a_report_says_what_the_files_of_the_run_say(finished: Path) -> None:
    page = Page(write_run_report(RunDir(finished)).read_text())
    rows = page.rows()
    lines = list(read_metrics(finished))
    last = [line for line in lines if "train/loss" in line][-1]
    assert "run done tiny-llama trained on" in read_words(page)
    assert (rows["method"], rows["strategy"], rows["workers"], rows["precision"]) == (
        ["full"],
        ["single"],
        ["1"],
        ["fp32"],
    )
    assert page.tables[0][0][1:] == [f"{last['step']} of {last['step']}"]
    summary = describe_outcome([line for line in lines if "train/loss" in line], last["step"])
    mean, first = re.findall(r"(\S+) \(training, mean over steps (\d+)-", summary["loss"])[0]
    assert rows[f"training loss, mean of steps {first} to {last['step']}"] == [mean]
    assert rows[f"validation loss, step {last['step']}"] == [f"{lines[-1]['eval/loss']:.4g}"]
    assert rows["tokens in logged steps"] == [f"{sum(line.get('train/tokens', 0) for line in lines):,}"]
    curve = json.loads(page.find("raylm-curves")[0]["data-panels"] or "")[0]["curves"][0]
    assert curve["line"]["values"] == pytest.approx(
        [line["train/loss"] for line in lines if "train/loss" in line], 1e-5
    )
    assert (rows["rows rejected"], rows["reasons"]) == (["6"], ['{"too_long": 4, "no_loss": 2}'])
    assert (rows["rows read"], rows["rows used"], rows["tokens used in the loss"]) == (["30"], ["24"], ["1,000"])
    assert rows["a|b<i>.json"] == ["20", "16", "3,000"]
    config = load_config(TrainConfig, finished / "config.yaml")
    assert rows["optimizer.learning_rate"] == ["0.01"]
    assert flatten_settings(config, changed=True).keys() <= rows.keys()
    assert dump_yaml(config) in page.text
    metas = {meta.step: meta for meta in map(read_meta, list_checkpoints(finished / "checkpoints"))}
    best = min(metas.values(), key=lambda meta: meta.eval_loss or 9)
    checkpoints = {row[0]: row[1:] for table in page.tables if table[0][1] == "MiB" for row in table}
    for step, meta in metas.items():
        assert checkpoints[str(step)][1:] == [f"{meta.eval_loss:.4g}", "best" if meta is best else ""]
    host = describe_host()
    assert (rows["name"], rows["cpu"], rows["torch"]) == ([host["name"]], [host["cpu"]], [host["torch"]])
    assert {"starting", "loading the model", "training", "saving", "evaluating"} <= rows.keys()
    assert not {"link", "iframe", "object", "i", "b", "a"} & {
        tag for tag, attributes in page.tags if attributes != ICON
    }
    assert not [attributes for _, attributes in page.tags if "src" in attributes or "data-src" in attributes]


def test_a_run_that_died_is_reported_as_far_as_it_got(tmp_path: Path) -> None:
    base = {"model": {"path": "m"}, "data": {"train": "d"}, "metrics": {"run_name": "a <name>"}}
    (tmp_path / ".raylm-run").touch()
    (tmp_path / "config.yaml").write_text(dump_yaml(load_config(TrainConfig, base)))
    page = Page(write_run_report(RunDir(tmp_path)).read_text())
    assert "interrupted last phase: starting" in read_words(page)
    assert "Run a <name>" in page.text
    append_event(tmp_path, PhaseStart(Phase.TOKENIZING))
    (tmp_path / "metrics.jsonl").write_text('{"step": 1, "train/loss": 2.0}\n{"step": 2, "tra')
    page = Page(write_run_report(RunDir(tmp_path)).read_text())
    assert "interrupted last phase: tokenizing" in read_words(page)
    assert page.rows()["training loss, step 1"] == ["2"]
    (tmp_path / "failure.txt").write_text("step 3: is nan")
    assert re.search(
        "failed last phase: tokenizing .* step 3: is nan",
        read_words(Page(write_run_report(RunDir(tmp_path)).read_text())),
    )
    (tmp_path / "config.yaml").write_text("model: {path: m}\nof_the_future: 1\n")
    page = Page(write_run_report(RunDir(tmp_path)).read_text())
    assert "of_the_future: 1" in page.text
    with pytest.raises(RunDirError, match="contains no run"):
        write_run_report(RunDir(tmp_path / "hosts"))


def test_a_report_of_online_training_has_rewards_and_rollouts(tmp_path: Path) -> None:
    import pyarrow as pa
    from pyarrow import feather

    base = {"model": {"path": "m"}, "data": {"train": "d"}}
    (tmp_path / ".raylm-run").touch()
    (tmp_path / "config.yaml").write_text(dump_yaml(load_config(TrainConfig, base)))
    lines = [{"step": n, "train/loss": 0.1, "train/accuracy": 1.0, "train/reward": n / 4} for n in (1, 2)]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    (tmp_path / "rollouts").mkdir()
    prompt = json.dumps({"prompt": "Say yes.", "columns": {}})
    rows = [
        {"step": 0, "group": 0, "prompt": prompt, "text": text, "reward": r}
        for text, r in (("No.", 0.0), ("Yes.", 1.0), ("Failed.", float("nan")))
    ]
    feather.write_feather(pa.Table.from_pylist(rows), tmp_path / "rollouts/batch-000000.feather")
    page = Page(write_run_report(RunDir(tmp_path)).read_text())
    assert page.rows()["training reward, step 2"] == ["0.5"]
    assert "Say yes. best in step 1 reward 1 Yes. worst in step 1 reward 0 No." in read_words(page)


def test_the_report_of_another_program_is_not_replaced(tmp_path: Path) -> None:
    for name in ("config.yaml", "report.html"):
        (tmp_path / name).write_text("by hand")
    with pytest.raises(RunDirError, match="contains no run"):
        write_run_report(RunDir(tmp_path))
    assert (tmp_path / "report.html").read_text() == "by hand"


def test_wall_time_leaves_out_the_time_between_sessions() -> None:
    def event(phase: str, time: float) -> dict[str, Any]:
        return {"phase": phase, "time": time}

    events = [
        event("starting", 0),
        event("training", 10),
        event("saving", 30),
        event("training", 32),
        event("starting", 1000),
        event("training", 1005),
        event("done", 1025),
        event("starting", 2000),
        event("training", 2001),
    ]
    steps = [{"step": 1, "time": 20.0}, {"step": 2, "time": 40.0}, {"step": 3, "time": 2004.0}]
    seconds = {"starting": 16.0, "training": 20 + 8 + 20 + 3, "saving": 2.0}
    assert sum_phase_seconds(events, steps) == seconds


def test_settings_as_a_list(tmp_path: Path) -> None:
    sources = ["d", {"path": "e", "weight": 2}]
    base = {"model": {"path": "m"}, "data": {"train": sources}, "training": {"method": "lora"}, "lora": {"rank": 16}}
    config = load_config(TrainConfig, base, ["optimizer.learning_rates={head: 0.1}", "data.shuffle=true"])
    assert flatten_settings(config, changed=True) == {
        "model.path": "m",
        "data.train": [{"path": "d"}, {"path": "e", "weight": 2.0}],
        "optimizer.learning_rates": {"head": 0.1},
    }
    flat = flatten_settings(config)
    assert (flat["lora.rank"], flat["rollout"], flat["optimizer.learning_rates"]) == (16, None, {"head": 0.1})
