"""A trial's training run and its reports, in this process."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raylm.errors import CheckpointWriteError, DivergenceError, HostMemoryError, RaylmError, RunDirError, TrainingError
from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.control import NO_IMPROVEMENT, STOP_FILE, TIME_LIMIT
from raylm.runs.events import Phase, read_events
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import Resources
from raylm.trainer.supervisor import Decision, TrialReport
from raylm.training.callbacks import Callback, Run, StepResult
from raylm.training.launch.failures import find_non_retryable_error
from raylm.training.planning.hardware import Machines
from raylm.tuning.datasets import SweepData
from raylm.tuning.trainable import RunningTrial, SweepTrial
from raylm.tuning.trials import Trial, TrialState, read_trial, write_trial
from tests.support.waiting import wait_until
from tests.trainer.support import list_saved_steps
from tests.tuning.support import RATE, load_sweep, make_reports, read_losses, write_checkpoints

Start = Callable[[Trial, dict[str, object]], RunningTrial]
COUNTER = """
import raylm

steps = []

class Counter(raylm.Callback):
    def after_step(self, run, result):
        steps.append(run.step)
        run.log({"my/count": len(steps)})
"""


def is_open(run: RunDir) -> bool:
    return any(run.ranks.glob("attempt-*"))


@pytest.fixture
def start(sweep: dict[str, Any], tmp_path: Path) -> Iterator[Start]:
    def start_trial(trial: Trial, overrides: dict[str, object]) -> RunningTrial:
        configs = load_sweep(sweep, overrides)
        write_trial(configs.dir.path, trial)
        running = RunningTrial(
            trial,
            configs,
            SweepData(configs.check(), tmp_path),
            Resources(threads=1),
            Machines(host_bytes=2**34, use_gpu=False),
        )
        stack.callback(running.close)
        return running

    with ExitStack() as stack:
        yield start_trial


def test_a_trial_stops_at_its_report_and_resumes_even_if_the_report_was_lost(start: Start, tmp_path: Path) -> None:
    run_dir = tmp_path / "sweep/trials/0000"
    first = start(Trial(0, {}), {"mode": "max"})
    first.advance()
    first.close()
    assert read_losses(run_dir)[-1][:2] == (2, "eval/loss")

    trial = Trial(0, {})
    second = start(trial, {"mode": "max"})
    second.advance()
    second.advance()
    evaluations = [(step, loss) for step, name, loss in read_losses(run_dir) if name == "eval/loss"]
    assert [(report.step, report.value) for report in trial.reports] == evaluations
    assert [report.progress for report in trial.reports] == [50, 100]
    assert [attempt.first_step for attempt in read_attempts(run_dir)] == [0, 2]
    assert (trial.state, trial.reason) == ("finished", "")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("overrides", "steps", "reason"),
    [
        ({"training.eval_interval_steps": None, "checkpoint.interval_steps": 1}, [4], ""),
        ({"training.eval_interval_steps": None, "training.evals_per_epoch": 3}, [3, 4], ""),
        ({"metric": "train/loss", "checkpoint.interval_steps": 3}, [3, 4], ""),
        ({"training.max_time_s": 1e-9}, [1], TIME_LIMIT),
        ({"mode": "max", "training.early_stopping_patience": 1, "training.max_steps": 8}, [2, 4], NO_IMPROVEMENT),
    ],
)
def test_evaluations_and_requested_checkpoints_with_the_metric_are_reports(
    overrides: dict[str, object], steps: list[int], reason: str, start: Start
) -> None:
    trial = Trial(0, {RATE: 1e-2})
    running = start(trial, overrides)
    while not trial.has_ended:
        running.advance()
    assert [report.step for report in trial.reports] == steps
    assert trial.reason == reason
    assert trial.last.value == trial.last.metrics[str(overrides.get("metric", "eval/loss"))]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("rate", "overrides", "kind"),
    [
        (1e30, {}, DivergenceError),
        (1e2, {"metric": "eval/perplexity", "training.eval_interval_steps": 1}, DivergenceError),
        (1e-3, {"metric": "train/loss_scale"}, TrainingError),
    ],
)
def test_a_trial_without_a_finite_metric_fails(
    rate: float, overrides: dict[str, object], kind: type[Exception], start: Start, tmp_path: Path
) -> None:
    running = start(Trial(0, {RATE: rate}), overrides)
    with pytest.raises(kind) as caught:
        running.advance()
    running.close()
    assert type(caught.value) is kind
    assert kind is TrainingError or not list_saved_steps(tmp_path / "sweep/trials/0000")


class Scripted(Callback):
    """Replaces each step's validation loss, and notes the steps that are saved."""

    losses = (4.0, 2.0, 3.0, 2.5)

    def after_step(self, run: Run, result: StepResult) -> None:
        run.log({"eval/loss": self.losses[run.step - 1]})

    def save(self, run: Run) -> None:
        run.log({"my/saved": 1})


class Tied(Scripted):
    def after_step(self, run: Run, result: StepResult) -> None:
        super().after_step(run, result)
        run.log({"eval/perplexity": 1.0})


SCRIPTED = {"training.callbacks": [f"{__name__}:Scripted"], "training.eval_interval_steps": 1}


def list_written_steps(run_dir: Path) -> list[int]:
    return [line["step"] for line in read_metrics(run_dir) if "my/saved" in line]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("rival", "overrides", "written"),
    [
        pytest.param(None, {}, [1, 2], id="its own best scores"),
        pytest.param(Trial(1, {}, "finished", reports=make_reports([3])), {}, [2], id="above a finished trial"),
        pytest.param(Trial(1, {}, "stopped", reports=make_reports([1])), {}, [], id="below a stopped trial"),
        pytest.param(Trial(1, {}, reports=make_reports([1])), {}, [1, 2], id="a leader that may still fail"),
        pytest.param(Trial(1, {}, "failed", reports=make_reports([1])), {}, [1, 2], id="a leader that has failed"),
        pytest.param(Trial(1, {RATE: 1}, "finished", reports=make_reports([2])), {}, [2], id="a tie that it wins"),
        pytest.param(Trial(1, {RATE: 1e-9}, "finished", reports=make_reports([2])), {}, [], id="a tie that it loses"),
        pytest.param(Trial(1, {}, "finished", reports=make_reports([1])), {"keep": "all"}, [1, 2, 4], id="keep=all"),
        pytest.param(Trial(1, {}, "finished", reports=make_reports([3])), {"mode": "max"}, [1], id="mode=max"),
        pytest.param(
            Trial(1, {}, "finished", reports=make_reports([1])),
            {"interval_minutes": 1e-9, "asynchronous": False},
            [1, 2, 3],
            id="backups",
        ),
        pytest.param(Trial(1, {}, "finished", reports=make_reports([0])), {"metric": "train/loss"}, [], id="train/"),
    ],
)
def test_only_a_score_that_could_win_is_saved(
    rival: Trial | None, overrides: dict[str, object], written: list[int], start: Start, tmp_path: Path
) -> None:
    if rival:
        write_trial(tmp_path / "sweep", rival)
    trial = Trial(0, {RATE: 1e-3})
    running = start(trial, SCRIPTED | overrides)
    while not trial.has_ended:
        running.advance()
    assert (trial.state, trial.last.step) == ("finished", 4)
    assert list_written_steps(tmp_path / "sweep/trials/0000") == written
    assert set(written[-1:]) <= set(list_saved_steps(tmp_path / "sweep/trials/0000"))


def test_among_tied_steps_the_lowest_validation_loss_keeps_its_checkpoint(start: Start, tmp_path: Path) -> None:
    trial = Trial(0, {})
    overrides = {"training.callbacks": [f"{__name__}:Tied"], "metric": "eval/perplexity", "keep": "all"}
    running = start(trial, SCRIPTED | overrides)
    while not trial.has_ended:
        running.advance()
    assert trial.find_best_report("eval/perplexity", "min").step == 2
    assert list_saved_steps(tmp_path / "sweep/trials/0000") == [2, 4]


@pytest.mark.integration
@pytest.mark.parametrize("fails", [False, True])
def test_a_trial_trains_on_while_it_saves_but_does_not_end(
    fails: bool, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checkpoint for step 2 can't be completed until the run waits for it, after step 4."""
    run_dir = tmp_path / "sweep/trials/0000"
    complete = CheckpointWriter._complete

    def complete_late(*arguments: Any) -> None:
        wait_until(lambda: any(event.get("step") == 4 for event in read_events(run_dir)), "step 4 has a phase")
        wait_until(lambda: read_events(run_dir)[-1]["phase"] == Phase.SAVING, "the run waits")
        if fails:
            raise OSError("No space left on device")
        complete(*arguments)

    monkeypatch.setattr(CheckpointWriter, "_complete", complete_late)
    write_trial(tmp_path / "sweep", Trial(1, {}, "finished", reports=make_reports([3])))
    trial = Trial(0, {})
    running = start(trial, SCRIPTED)
    for _ in range(3):
        running.advance()
    assert not list_saved_steps(run_dir)
    with pytest.raises(CheckpointWriteError) if fails else nullcontext():
        running.advance()
    assert (trial.has_ended, list_saved_steps(run_dir)) == ((False, []) if fails else (True, [2]))


@pytest.mark.integration
@pytest.mark.parametrize("method", ["lora", "lisa"])
def test_a_report_has_the_size_of_the_optimizers_state(method: str, start: Start) -> None:
    """Lion keeps one number per trained weight. The moving average is stored with its state, but doesn't count."""
    extra = {"lisa.num_active_layers": 1} if method == "lisa" else {"training.ema_decay": 0.9}
    trial = Trial(0, {"training.method": method, "optimizer.name": "lion", **extra})
    start(trial, {"training.callbacks": [f"{__name__}:TrainedBytes"]}).advance()
    assert trial.last.optimizer_bytes == pytest.approx(trial.last.metrics["my/bytes"], rel=0.03)


class TrainedBytes(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        run.log({"my/bytes": sum(weight.nbytes for weight in run.strategy.module.parameters() if weight.requires_grad)})


def test_a_trial_is_refused_if_its_checkpoints_do_not_fit_on_the_disk(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=1000)
    monkeypatch.setattr("shutil.disk_usage", lambda path: usage)
    with pytest.raises(RunDirError) as caught:
        start(Trial(0, {}), {})
    assert caught.value.where.startswith(str(tmp_path / "sweep/trials/0000/checkpoints"))
    assert not read_attempts(tmp_path / "sweep/trials/0000")


@pytest.mark.integration
def test_a_trial_that_runs_out_of_memory_gets_the_planners_advice(start: Start, tmp_path: Path) -> None:
    file = tmp_path / "hungry.py"
    file.write_text("import raylm\nclass Hungry(raylm.Callback):\n    def start(self, run): bytearray(2**60)\n")
    settings = {"training.micro_batch_tokens": 4096, "training.global_batch_size": 256}
    running = start(Trial(0, {}), {"training.callbacks": [f"{file}:Hungry"], **settings})
    with pytest.raises(HostMemoryError) as caught:
        running.advance()
    assert "micro_batch_tokens=1024" in caught.value.remedy


@pytest.fixture
def actor(sweep: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SweepTrial]:
    """What Tune runs in an actor, set to trial 0. Its callback counts steps in a global variable."""
    (tmp_path / "counter.py").write_text(COUNTER)
    with chdir(tmp_path):
        configs = load_sweep(sweep, {"training.callbacks": ["counter.py:Counter"]})
        data = SweepData(configs.check(), tmp_path)

    class Actor(SweepTrial):
        trial_name = "0000"

        def setup(self, config: dict[str, Any]) -> None:
            rest = (configs, data, Resources(threads=1), Machines(host_bytes=0, use_gpu=False))
            super().setup(config, configs, lambda trial: RunningTrial(trial, *rest), {})

    monkeypatch.setattr("ray.tune.trainable.trainable.DEFAULT_STORAGE_PATH", str(tmp_path / "ray"))
    for name in ("quiet_ray", "set_up_worker_logging"):  # they would change the logging of later tests
        monkeypatch.setattr(f"raylm.tuning.trainable.{name}", lambda: None)
    with mock.patch.dict(os.environ), chdir("."):
        trainable = Actor()
        yield trainable
        trainable.stop()


def test_a_reused_actor_stops_its_trial_and_forgets_the_users_global_variables(
    actor: SweepTrial, tmp_path: Path
) -> None:
    for number, rate in enumerate([1e-2, 1e-3]):
        write_trial(tmp_path / "sweep", Trial(number, {RATE: rate}))
        actor.trial_name = str(number)
        assert actor.reset({})
        result = actor.train()
        assert (result["step"], result["my/count"], result["done"]) == (2, 2, False)
        assert (result["trial"].number, result["train/learning_rate"]) == (number, rate)
    assert not is_open(RunDir(tmp_path / "sweep/trials/0000"))
    last = actor.train()
    assert (last["step"], last["my/count"], last["done"]) == (4, 4, True)
    assert last["eval/loss"] == read_losses(Path(last["run_dir"]))[-1][2]
    assert 4 * 4 * 16 < last["tokens"] <= 4 * 4 * 64  # four steps of four rows


def test_a_trial_that_was_killed_before_its_save_measures_that_score_again(actor: SweepTrial, tmp_path: Path) -> None:
    """On a GPU, the score can come out differently, so the stored one must not outlive its weights."""
    write_trial(tmp_path / "sweep", Trial(0, {}, reports=[TrialReport(2, 0.001)]))
    first, last = actor.train(), actor.train()
    run_dir = Path(last["run_dir"])
    evaluations = [(step, loss) for step, name, loss in read_losses(run_dir) if name == "eval/loss"]
    assert [(report.step, report.value) for report in last["trial"].reports] == evaluations
    assert (first["step"], last["done"]) == (2, True)


def test_a_failed_save_at_a_stop_is_a_storage_fault_and_its_report_is_made_again(
    actor: SweepTrial, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_trial(tmp_path / "sweep", Trial(0, {}))
    write_trial(tmp_path / "sweep", actor.train()["trial"])
    with monkeypatch.context() as patch:
        patch.setattr(CheckpointWriter, "_complete", mock.Mock(side_effect=OSError("No space left on device")))
        with pytest.raises(CheckpointWriteError):
            actor.save_checkpoint("unused")
    actor.cleanup()
    results = [actor.train() for _ in range(2)]
    assert [(one["step"], one["training_iteration"], one["done"]) for one in results] == [(2, 1, False), (4, 2, True)]
    assert results[-1]["trial"].state == "finished"


def test_a_report_that_new_workers_repeat_replaces_the_old_ones_before_it_is_saved(start: Start) -> None:
    """The stored reports stand for workers that Ray Train has restarted from step 0."""
    trial = Trial(0, {}, reports=[TrialReport(2, 0.002), TrialReport(3, 0.001)])
    assert start(trial, {}).advance()
    assert [(report.step, report.value > 1) for report in trial.reports] == [(2, True)]


@pytest.mark.parametrize(("rival_loss", "saved"), [(0, []), (99, [2])])
def test_a_trial_that_the_scheduler_stops_ends_after_its_save(
    rival_loss: float, saved: list[int], actor: SweepTrial, tmp_path: Path
) -> None:
    write_trial(tmp_path / "sweep", Trial(0, {}))
    write_trial(tmp_path / "sweep", Trial(1, {}, "finished", reports=make_reports([rival_loss])))
    run = RunDir(Path(actor.train()["run_dir"]))
    actor.save_checkpoint("unused")
    assert (is_open(run), list_saved_steps(run.path), read_losses(run.path)[-1][0]) == (False, saved, 2)


def test_a_stop_fails_if_new_workers_report_instead(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stored reports would have no weights. A run that never hears of its stop stands for the new workers."""
    running = start(Trial(0, {}), {})
    running.advance()
    with monkeypatch.context() as patch:
        patch.setattr(running, "_decide", lambda report, reason: Decision(report.id, saves=False))
        with pytest.raises(ConnectionError, match="workers were lost") as caught:
            running.stop()
    assert not find_non_retryable_error([caught.value])


def test_a_paused_trial_saves_even_if_it_is_losing_and_frees_its_run(actor: SweepTrial, tmp_path: Path) -> None:
    write_trial(tmp_path / "sweep", Trial(1, {}, "finished", reports=make_reports([0])))
    write_trial(tmp_path / "sweep", Trial(0, {}))
    run = RunDir(Path(actor.train()["run_dir"]))
    assert is_open(run)
    (run.path / STOP_FILE).touch()
    actor.save_checkpoint("unused")
    assert (is_open(run), run.read_saved_step()) == (False, 2)


@pytest.mark.parametrize(
    ("state", "expected"), [("stopped", [(3, False), (2, True)]), ("unfinished", [(3, False), (2, False), (2, True)])]
)
def test_a_trial_without_a_budget_only_repeats_its_reports(
    state: TrialState, expected: list[tuple[int, bool]], actor: SweepTrial, tmp_path: Path
) -> None:
    write_trial(tmp_path / "sweep", Trial(0, {}, state, reports=make_reports([3, 2])))
    write_checkpoints(actor._configs, read_trial(tmp_path / "sweep/trials/0000"))
    (tmp_path / "sweep/trials/0000" / STOP_FILE).touch()
    results = [actor.train() for _ in expected]
    assert [(result["eval/loss"], result["done"]) for result in results] == expected
    assert "trial" not in results[1]
    assert not read_attempts(tmp_path / "sweep/trials/0000")


@pytest.mark.parametrize("trial", [Trial(0, {}, "failed"), Trial(0, {RATE: -1})])
def test_a_failure_that_a_restart_would_repeat_is_final(trial: Trial, actor: SweepTrial, tmp_path: Path) -> None:
    write_trial(tmp_path / "sweep", trial)
    with pytest.raises(RaylmError) as caught:
        actor.train()
    assert find_non_retryable_error([caught.value])
    assert not isinstance(caught.value, RunDirError)
