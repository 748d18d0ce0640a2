"""Runs that end before their last step, in one process and on several ranks."""

import math
import os
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

import raylm
from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.errors import CheckpointError, ConfigError
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.control import (
    NO_IMPROVEMENT,
    REQUESTED,
    STOP_FILE,
    TIME_LIMIT,
    describe_stop_limit,
    stop_on_signals,
)
from raylm.runs.events import read_events
from raylm.runs.metrics import read_metrics
from raylm.runs.resolve import resolve_model
from raylm.runs.run_dir import RunDir
from raylm.trainer.callbacks import stopping
from raylm.trainer.callbacks.base import Run
from raylm.trainer.callbacks.stopping import EarlyStopping, StopRequests
from raylm.trainer.channel import Channel
from raylm.trainer.supervisor import Decision, Request
from raylm.training.resolve import check_settings
from raylm.tuning.supervisor import TrialSupervisor
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import Rows, list_saved_steps, make_config, read_stop_reason, run_in_process

ROWS = Rows(60)
HELD_OUT = Rows(8, seed=1)


def _losses(lines: Iterable[dict[str, Any]]) -> list[float]:
    return [line["train/loss"] for line in lines if "train/loss" in line]


def test_patience_counts_evaluations_since_the_best() -> None:
    def worse(*losses: float) -> list[int]:
        stopping = EarlyStopping()
        return [stopping.record(loss) for loss in losses]

    assert worse(3.0, 2.0, 2.0, 1.0, 1.5, 1.0) == [0, 0, 1, 0, 1, 2]
    assert worse(math.nan, 2.0, math.nan, 3.0) == [1, 0, 1, 2]


@pytest.mark.parametrize(
    ("max_time_s", "has_file", "reason"), [(600, False, None), (0.001, False, TIME_LIMIT), (0.001, True, REQUESTED)]
)
def test_the_clock_and_the_file_ask_for_a_stop(
    max_time_s: float, has_file: bool, reason: str | None, tiny_model_dir: Path, tmp_path: Path
) -> None:
    if has_file:
        (tmp_path / STOP_FILE).touch()
    run_in_process(make_config(tiny_model_dir, tmp_path, f"max_time_s={max_time_s}"), Rows(1), ends_attempt=True)
    assert read_stop_reason(tmp_path) == reason


@pytest.mark.integration
def test_a_paused_run_waits_before_the_next_step(tiny_model_dir: Path, tmp_path: Path) -> None:
    """A trial waits at each report until it may continue. Its results are the same as without the pause."""
    settings = ["training.max_steps=4", "checkpoint={interval_steps: 1, keep_last: 9, metric: train/loss}"]
    free = run_in_process(make_config(tiny_model_dir, tmp_path / "free", *settings), ROWS)
    config = make_config(tiny_model_dir, tmp_path / "held", *settings)
    supervisor = TrialSupervisor(RunDir(tmp_path / "held"))
    seen: list[int] = []

    def let_on() -> None:
        decision = None
        for _ in range(4):
            report = None
            while report is None:
                report = supervisor.wait_for_report(decision)
            time.sleep(0.2)
            seen.append(read_metrics(tmp_path / "held")[-1]["step"])
            decision = Decision(report.id, saves=False)
        supervisor.wait_for_report(decision)

    other = threading.Thread(target=let_on, daemon=True)
    other.start()
    held = run_in_process(config, ROWS, is_trial=True, supervisor=supervisor)
    other.join()
    assert seen == [1, 2, 3, 4]
    assert _losses(held) == _losses(free)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_the_first_signal_asks_for_a_stop_and_the_second_one_ends(
    tmp_path: Path, number: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`timeout` sends the signal twice, so the handler pauses before it allows the second one."""
    in_pause: list[Any] = []
    pause = SimpleNamespace(time=time.time, sleep=lambda _: in_pause.append(signal.getsignal(number)))
    monkeypatch.setattr("raylm.runs.control.time", pause)
    former = [signal.getsignal(one) for one in (signal.SIGTERM, signal.SIGINT)]
    with stop_on_signals(tmp_path):
        assert not (tmp_path / STOP_FILE).exists()
        os.kill(os.getpid(), number)
        assert (tmp_path / STOP_FILE).exists()
        assert in_pause[0] not in (signal.SIG_DFL, signal.default_int_handler)
        assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)
    assert [signal.getsignal(one) for one in (signal.SIGTERM, signal.SIGINT)] == former


def test_a_run_stops_when_evaluations_no_longer_improve_and_exports(tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = ["data.eval=unused.json", "training.eval_interval_steps=1", "training.early_stopping_patience=2"]
    settings += ["optimizer.learning_rate=1.0", "export.enabled=true"]  # so large that the loss soon rises
    config = make_config(tiny_model_dir, tmp_path, *settings)
    plan_rows = Rows(4)
    lines = run_in_process(config, ROWS, evaluation=lambda: list(_stream(config, plan_rows)), ends_attempt=True)
    scores = [line["eval/loss"] for line in lines if "eval/loss" in line]
    best = scores.index(min(scores))
    assert len(scores) == best + 1 + 2  # two evaluations after the best one
    assert list_saved_steps(tmp_path)[-1] == len(scores)
    assert read_stop_reason(tmp_path) == NO_IMPROVEMENT
    assert (tmp_path / "export" / "model.safetensors").is_file()


def test_an_urgent_checkpoint_does_not_wait_for_an_evaluation(tiny_model_dir: Path, tmp_path: Path) -> None:
    """A preempted node has little time, and a user who stops a run does not want to wait."""
    settings = ["data.eval=unused.json", "training.eval_interval_steps=1", "training.max_steps=2"]
    config = make_config(tiny_model_dir, tmp_path / "preempted", *settings)
    run_in_process(config, ROWS, evaluation=lambda: list(_stream(config, Rows(4))), is_node_preempted=lambda: True)
    phases = [event["phase"] for event in read_events(tmp_path / "preempted")]
    steps = ["training", "saving", "evaluating", "training", "evaluating", "saving"]
    assert phases[phases.index("training") :] == steps
    asked = make_config(tiny_model_dir, tmp_path / "asked", *settings, "checkpoint.metric=train/loss")
    (tmp_path / "asked").mkdir()
    (tmp_path / "asked" / STOP_FILE).touch()
    lines = run_in_process(asked, ROWS, evaluation=lambda: list(_stream(asked, Rows(4))))
    assert [(line["step"], "eval/loss" in line) for line in lines] == [(1, False)]
    assert list_saved_steps(tmp_path / "asked") == [1]
    (checkpoint,) = list_checkpoints(tmp_path / "asked" / "checkpoints")
    assert read_meta(checkpoint).score is None, "it does not replace the best one, which a sweep has reported"


def _loss(model_dir: Path, rows: Rows) -> float:
    """Returns the mean loss of an exported model, computed by transformers."""
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(model_dir, dtype=torch.float32).eval()
    loss = 0.0
    count = 0
    for ids, mask in zip(rows.ids, rows.masks, strict=True):
        labels = torch.tensor(np.where(mask, ids, -100)).long()[None]
        number = int(mask[1:].sum())
        with torch.no_grad():
            loss += float(model(input_ids=torch.tensor(ids)[None].long(), labels=labels).loss) * number
        count += number
    return loss / count


STOPS_EARLY = (
    *("data.eval=unused.json", "training.eval_interval_steps=1", "training.early_stopping_patience=1"),
    *("export.enabled=true", "export.dtype=fp32", "checkpoint.keep_last=1"),
    *("optimizer.learning_rate=1.0", "schedule.name=constant"),  # so large that the loss soon rises
)


@pytest.mark.integration
@pytest.mark.parametrize(
    "settings",
    [
        [],
        ["training.ema_decay=0.5"],
        ["optimizer.name=schedulefree_adamw"],
        ["training.method=lora"],
        ["training.method=qlora", "optimizer.learning_rate=3.0"],
        ["training.method=lisa", "lisa.num_active_layers=1", "lisa.interval_steps=1"],
    ],
    ids=lambda settings: " ".join(settings) or "full",
)
def test_early_stopping_exports_the_best_weights(tiny_model_dir: Path, tmp_path: Path, settings: list[str]) -> None:
    config = make_config(tiny_model_dir, tmp_path, *STOPS_EARLY, *settings)
    lines = run_in_process(config, ROWS, evaluation=lambda: [HELD_OUT.batch(range(8))])
    _check_best_is_exported(tmp_path, lines, exact=config.training.method != "qlora")


def _check_best_is_exported(run_dir: Path, lines: list[dict[str, Any]], *, exact: bool = True) -> None:
    scores = {line["step"]: line["eval/loss"] for line in lines if "eval/loss" in line}
    best = min(scores, key=lambda step: scores[step])
    assert best < max(scores), "the last weights are the best: nothing is tested"
    assert resolve_model(str(run_dir)).step == best
    if exact:  # qlora evaluates on 4-bit weights and exports on the full ones
        assert _loss(run_dir / "export", HELD_OUT) == pytest.approx(scores[best], rel=1e-4)


def _stream(config: TrainConfig, rows: Rows) -> Iterator[Any]:
    from tests.trainer.support import make_plan

    yield from rows.stream(make_plan(config, rows), 1)


def _stopped_at(rank: int, world_size: int, config: TrainConfig, rows: Rows, step: int) -> list[dict[str, Any]]:
    """Runs a training in which only rank 0 gets the request to stop, during a step."""

    def ask(callback: StopRequests, run: Run) -> None:
        if rank == 0 and run.step + 1 == step:
            patch.setattr(Channel, "poll", lambda _: Request.STOP)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StopRequests, "before_step", ask)
        return train_rank(rank, world_size, config, rows)


@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_all_ranks_stop_after_the_same_step_and_the_run_goes_on(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, strategy: str
) -> None:
    settings = [f"training.strategy={strategy}", "cluster.num_workers=2", "export.enabled=true"]
    whole = pool.run(2, train_rank, make_config(tiny_model_dir, tmp_path / "whole", *settings), ROWS)[0]
    config = make_config(tiny_model_dir, tmp_path / "cut", *settings)
    pool.run(2, _stopped_at, config, ROWS, 3)
    assert list_saved_steps(tmp_path / "cut") == [3]
    assert not (tmp_path / "cut" / "export").exists(), "a user who stops a run does not want to wait"
    checkpoint = list_checkpoints(tmp_path / "cut" / "checkpoints")[-1]
    resumed = pool.run(2, train_rank, config, ROWS, 3, checkpoint)[0]
    assert _losses(resumed) == _losses(whole)
    assert (tmp_path / "cut" / "export").is_dir()


def test_the_best_weights_of_a_sharded_run_are_exported(pool: Ranks, tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = [*STOPS_EARLY, "training.strategy=fsdp", "cluster.num_workers=2", "training.eval_on_start=true"]
    lines = pool.run(2, train_rank, make_config(tiny_model_dir, tmp_path, *settings), ROWS)[0]
    assert [line["step"] for line in lines if "eval/loss" in line][:2] == [0, 1]
    _check_best_is_exported(tmp_path, lines[1:], exact=False)  # train_rank evaluates on some of the rows


@pytest.mark.integration
def test_any_checkpoint_can_be_exported_afterwards(tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = [*STOPS_EARLY, "export.enabled=false", "checkpoint.keep_last=9", "checkpoint.interval_steps=1"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    lines = run_in_process(config, ROWS, evaluation=lambda: [HELD_OUT.batch(range(8))])
    (tmp_path / "config.yaml").write_text(dump_yaml(config))
    scores = {line["step"]: line["eval/loss"] for line in lines if "eval/loss" in line}
    best = min(scores, key=lambda step: scores[step])
    for asked, step in ((None, best), ("best", best), ("last", max(scores)), (1, 1), (None, 1)):
        result = raylm.export(tmp_path, asked)
        assert (result.step, result.adapter_dir) == (step, None)
        assert _loss(Path(result.export_dir), HELD_OUT) == pytest.approx(scores[step], rel=1e-4)
    with pytest.raises(CheckpointError, match=r"has no checkpoint for step 77\. Steps with a checkpoint: 1, 2"):
        raylm.export(tmp_path, 77)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["export.which=best"], r"export\.which=best, .* needs evaluations during the run"),
        ([*STOPS_EARLY, "checkpoint.keep_best=false"], r"early stopping, needs .* and checkpoint\.keep_best=true"),
    ],
)
def test_the_best_checkpoint_cannot_be_exported_unless_it_is_known_and_kept(
    tmp_path: Path, settings: list[str], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        make_config(tmp_path, tmp_path, *settings)


def test_a_time_limit_ends_a_run_with_a_checkpoint(tiny_model_dir: Path, tmp_path: Path) -> None:
    lines = run_in_process(make_config(tiny_model_dir, tmp_path, "training.max_time_s=0.001"), ROWS, ends_attempt=True)
    assert len(lines) == 1
    assert list_saved_steps(tmp_path) == [1]
    assert read_stop_reason(tmp_path) == "training.max_time_s is over"


@pytest.mark.parametrize(
    ("settings", "is_trial", "saved"),
    [
        ("eval_interval_steps=1", False, [1, 3]),
        ("eval_interval_steps=1", True, [1, 2, 3]),
        ("eval_interval_minutes=1e-9", True, [1, 2, 3]),
        ("eval_interval_steps=1 keep_best=false", False, [3]),
        ("eval_interval_steps=1 checkpoint.metric=train/loss", False, [3]),
        ("early_stopping_patience=1", False, [1, 2]),
        ("early_stopping_patience=1", True, [1, 2]),
    ],
)
def test_an_evaluation_is_saved_if_it_is_the_best_so_far(
    settings: str, is_trial: bool, saved: list[int], tiny_model_dir: Path, tmp_path: Path
) -> None:
    """The rate is too small to change a weight, so no evaluation improves on the first."""
    base = ["data.eval=unused.json", "evals_per_epoch=auto", "max_steps=3", "keep_last=9", "learning_rate=1e-30"]
    config = make_config(tiny_model_dir, tmp_path, *base, *settings.split())
    run_in_process(config, ROWS, evaluation=lambda: [HELD_OUT.batch(range(2))], is_trial=is_trial)
    assert list_saved_steps(tmp_path) == saved


@pytest.mark.parametrize(
    ("objective", "reported", "missing"),
    [
        ("sft", "eval/perplexity", "eval/accuracy"),
        ("sft", "train/loss", "train/kl"),
        ("dpo", "eval/accuracy", "eval/perplexity"),
        ("reward", "eval/rewards/chosen", "eval/kl"),
        ("kto", "eval/kl", "eval/rewards/chosen"),
        ("distill objective.teacher=t", "eval/teacher_agrees", "eval/perplexity"),
    ],
)
def test_another_objectives_metric_is_refused_before_training(
    objective: str, reported: str, missing: str, tmp_path: Path
) -> None:
    settings = f"data.eval=e.json objective.name={objective}".split()
    check_settings(make_config(tmp_path, tmp_path, *settings, f"checkpoint.metric={reported}"))
    with pytest.raises(ConfigError) as caught:
        check_settings(make_config(tmp_path, tmp_path, *settings, f"checkpoint.metric={missing}"))
    assert caught.value.where == "checkpoint.metric"
    assert missing not in caught.value.remedy


def test_a_missing_metric_gets_one_warning(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    settings = ["data.eval=e.json", "max_steps=3", "eval_interval_steps=1", "early_stopping_patience=1"]
    config = make_config(tiny_model_dir, tmp_path, *settings, "checkpoint.metric=eval/rewards/mine/mean")
    run_in_process(config, ROWS, evaluation=lambda: [HELD_OUT.batch(range(2))])
    assert [record.levelname for record in caplog.records if record.name == stopping.__name__] == ["WARNING"]


def test_patience_needs_evaluations() -> None:
    base: Any = {"model.path": "m", "data.train": "d.json", "training.early_stopping_patience": 2}
    with pytest.raises(ConfigError, match=r"needs evaluations .* Set data\.eval"):
        load_config(TrainConfig, {}, base)
    with pytest.raises(ConfigError):
        load_config(TrainConfig, {}, base | {"data.eval_ratio": 0.05, "evals_per_epoch": None, "export.which": "last"})
    base["training.eval_interval_steps"] = 5
    with pytest.raises(ConfigError, match=r"eval_on_start need data\.eval"):
        load_config(TrainConfig, {}, base)
    load_config(TrainConfig, {}, base | {"data.eval_ratio": 0.05})
    with pytest.raises(ConfigError, match=r"need data\.eval"):
        load_config(TrainConfig, {}, base | {"data.eval_ratio": 0})
    with pytest.raises(ConfigError, match=r"eval_ratio can't be combined with eval"):
        load_config(TrainConfig, {}, base | {"data.eval_ratio": 0.05, "data.eval": "e.json"})


@pytest.mark.parametrize("setting", ["checkpoint.metric=train/loss checkpoint.interval_steps", "eval_interval_steps"])
@pytest.mark.parametrize(("interval", "is_report"), [(1, True), (2, False)])
def test_a_trial_that_is_asked_to_stop_keeps_the_report_of_its_current_step(
    setting: str, interval: int, is_report: bool, tiny_model_dir: Path, tmp_path: Path
) -> None:
    (tmp_path / STOP_FILE).touch()
    config = make_config(
        tiny_model_dir, tmp_path, *f"global_batch_size=1 data.eval=e.json {setting}={interval}".split()
    )
    lines = run_in_process(config, ROWS, evaluation=lambda: [HELD_OUT.batch(range(2))], is_trial=True)
    assert lines[-1]["step"] == 1
    assert (read_meta(tmp_path / "checkpoints/step-00000001").score is not None) == is_report


@pytest.mark.parametrize(
    ("variables", "limit", "warns"),
    [
        ({"RAY_JOB_STOP_WAIT_TIME_S": "3"}, "unless a second signal kills the process", False),
        ({"RAY_JOB_CONFIG_JSON_ENV_VAR": "{}"}, "kills the job after 3 s", True),
        ({"RAY_JOB_CONFIG_JSON_ENV_VAR": "{}", "RAY_JOB_STOP_WAIT_TIME_S": "600"}, "kills the job after 600 s", False),
    ],
)
def test_the_log_names_the_time_limit_of_a_job(
    variables: dict[str, str],
    limit: str,
    warns: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.delenv("RAY_JOB_STOP_WAIT_TIME_S", raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with stop_on_signals(tmp_path):
        assert limit in describe_stop_limit()
    assert ("Set RAY_JOB_STOP_WAIT_TIME_S=600" in caplog.text) == warns


@pytest.mark.parametrize(("patience", "evaluated"), [("null", [1]), ("1", [])])
def test_a_time_limit_validates_unless_that_would_cost_patience(
    tiny_model_dir: Path, tmp_path: Path, patience: str, evaluated: list[int]
) -> None:
    settings = ["data.eval=unused.json", "eval_interval_steps=3", "eval_on_start=false", "max_time_s=0.001"]
    config = make_config(tiny_model_dir, tmp_path, *settings, f"early_stopping_patience={patience}")
    lines = run_in_process(config, ROWS, evaluation=lambda: [HELD_OUT.batch(range(2))])
    assert [line["step"] for line in lines if "eval/loss" in line] == evaluated


@pytest.mark.parametrize("saved_step", [2, 3])
def test_patience_survives_a_resume(saved_step: int, tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = ["data.eval=e.json", "eval_interval_steps=1", "early_stopping_patience=2", "learning_rate=1e-30"]
    config = make_config(tiny_model_dir, tmp_path, *settings, "num_epochs=9", "checkpoint.interval_steps=1")
    for start_from in (None, tmp_path / f"checkpoints/step-{saved_step:08d}"):
        stop_after = None if start_from else saved_step
        lines = run_in_process(
            config, Rows(1), evaluation=lambda: [HELD_OUT.batch([0])], start_from=start_from, stop_after=stop_after
        )
    assert lines[-1]["step"] == 3
