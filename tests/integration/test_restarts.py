"""After a failure that one of raylm's own choices could explain, a run restarts, and records what really ran.

The planner only compiles and stores activations on GPUs, so these tests plant that choice in a CPU's run.
"""

import gc
import inspect
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch._dynamo.backends.common import aot_autograd
from torch._dynamo.exc import BackendCompilerFailed

import raylm
from raylm.config.train import TrainConfig
from raylm.errors import DivergenceError, HostMemoryError, KernelError, OutOfMemoryError
from raylm.models.attention.switch import get_attention
from raylm.models.structure import get_decoder_blocks
from raylm.runs.attempts import read_attempts
from raylm.runs.events import read_events
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.trainer.callbacks import gradient_check
from raylm.trainer.job import Resources
from raylm.training.callbacks import Callback, Run, StepResult
from raylm.training.launch import ray_train
from raylm.training.planning import decide
from raylm.training.planning.hardware import Machines
from raylm.tuning.datasets import SweepData
from raylm.tuning.trainable import RunningTrial
from raylm.tuning.trials import Trial, write_trial
from tests.data.support import write_rows
from tests.support.gradient_faults import scale_gradient
from tests.support.in_process import train
from tests.support.tiny_model import build_bf16_sensitive_model
from tests.trainer.support import make_config, read_checkpoint
from tests.tuning.support import load_sweep

pytestmark = pytest.mark.integration

NUM_STEPS = 4
COMPILE = torch.compile
Plant = Callable[[Callable[..., Any]], None]


def run_graph(graph: torch.fx.GraphModule, inputs: list[torch.Tensor]) -> Callable[..., Any]:
    return graph


def fail(graph: torch.fx.GraphModule, inputs: list[torch.Tensor]) -> Callable[..., Any]:
    raise ModuleNotFoundError("No module named 'triton'")


def raise_compiler_error() -> None:
    raise BackendCompilerFailed(fail, ModuleNotFoundError("No module named 'triton'"), inspect.currentframe())


class InBackward(Callback):
    """Calls a function on the last rank of a compiled run, once step 4's backward pass has begun."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def before_step(self, run: Run) -> None:
        if run.config.training.compile and run.step == 3 and run.strategy.rank == run.strategy.world_size - 1:
            run.strategy.module.model.model.norm.weight.register_hook(self._call)

    def _call(self, gradient: torch.Tensor) -> None:
        self._function()


class Raises(Callback):
    """Raises one error after step 3 of each attempt, and notes what the attempt's workers use."""

    def __init__(self, *errors: Exception) -> None:
        self._errors = list(errors)
        self.used: list[tuple[object, ...]] = []
        self.models: list[weakref.ref[torch.nn.Module]] = []

    def start(self, run: Run) -> None:
        assert not any(model() for model in self.models), "the failed attempt's model wasn't freed"
        self.models.append(weakref.ref(run.strategy.module))
        recomputes = all(block.gradient_checkpointing for block in get_decoder_blocks(run.model))
        attention = get_attention(run.model).removeprefix("raylm_")
        self.used.append((run.config.training.compile, recomputes, run.precision, attention))

    def after_step(self, run: Run, result: StepResult) -> None:
        if run.step == 3 and self._errors:
            raise self._errors.pop(0)


class RunsOut(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        if run.step == 3 and not run.model.is_gradient_checkpointing:
            raise torch.OutOfMemoryError("CUDA out of memory.")


@pytest.fixture(scope="module")
def config(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> TrainConfig:
    """Its own output has the uncompiled run."""
    folder = tmp_path_factory.mktemp("uncompiled")
    rows = write_rows(folder / "rows.jsonl", [{"input_ids": list(range(5 + row, 20 + 2 * row))} for row in range(16)])
    settings = [f"data.train={rows}", f"training.max_steps={NUM_STEPS}", "metrics.report_to=[]"]
    settings += ["training.global_batch_size=4", "checkpoint.interval_steps=2", "checkpoint.asynchronous=false"]
    config = make_config(tiny_model_dir, folder / "run", *settings)
    train(config)
    return config


@pytest.fixture
def plant(config: TrainConfig, monkeypatch: pytest.MonkeyPatch) -> Iterator[Plant]:
    """Makes `auto` compile, and yields a function that sets the backend."""
    monkeypatch.setattr(decide, "should_compile", lambda *_: True)
    yield lambda backend: monkeypatch.setattr(torch, "compile", partial(COMPILE, backend=backend))
    torch.compiler.set_stance("default")
    torch.compiler.reset()


def list_start_steps(folder: Path) -> list[int]:
    return [int(group.name.split("-")[1]) for group in sorted(RunDir(folder).rows.iterdir())]


def list_recorded(folder: Path) -> list[tuple[object, ...]]:
    """Returns what `Raises.used` should be, by the run's attempts."""
    recorded = []
    for attempt in read_attempts(folder):
        training = attempt.load_config().training
        measured = map(attempt.measured.get, ("training.precision", "model.attention"))
        recorded.append((training.compile, training.gradient_checkpointing, *measured))
    return recorded


def assert_restarted(folder: Path, config: TrainConfig, *, step: int, reason: str, atol: float = 1e-5) -> None:
    [warning] = [text for event in read_events(folder) if "Restarting" in (text := event.get("warning") or "")]
    assert warning.startswith("Restarting with compile=false: ")
    assert reason in warning
    assert list_start_steps(folder)[-1] == read_attempts(folder)[-1].first_step == step
    assert_same_result(folder, config, atol=atol)


def assert_same_result(folder: Path, config: TrainConfig, *, atol: float = 1e-5) -> None:
    assert [line["step"] for line in read_metrics(folder) if "train/loss" in line] == list(range(1, NUM_STEPS + 1))
    assert not RunDir(folder).failure.exists()
    found, expected = (
        read_checkpoint(max(run.glob("checkpoints/step-*"))) for run in (folder, Path(config.run.output))
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=atol)


def run_out_of_vram() -> Exception:
    return torch.OutOfMemoryError("CUDA out of memory.")


def run_out_of_host_memory() -> Exception:
    return MemoryError("Cannot allocate memory")


def run_out_while_compiling() -> Exception:
    return BackendCompilerFailed(fail, run_out_of_vram(), None)


def diverge() -> Exception:
    return DivergenceError("step 3", "the loss is nan.")


@pytest.mark.parametrize(
    ("settings", "failures", "attempts", "final_error"),
    [
        ([], [run_out_of_vram], [(True, False), (True, True)], None),
        ([], [run_out_of_host_memory], [(True, False), (False, False)], None),
        ([], [run_out_while_compiling, run_out_of_vram], [(True, False), (False, False), (False, True)], None),
        ([], [run_out_of_vram, run_out_of_vram], [(True, False), (True, True)], OutOfMemoryError),
        ([], [diverge, diverge], [(True, False), (False, False)], DivergenceError),
        (["gradient_checkpointing=false"], [run_out_of_vram], [(True, False)], OutOfMemoryError),
        (["compile=true"], [run_out_of_host_memory], [(True, False)], HostMemoryError),
    ],
    ids=["vram", "host", "both", "vram twice", "nan twice", "the user's checkpointing", "the user's compile"],
)
@pytest.mark.usefixtures("plant")
def test_each_attempt_records_what_its_workers_used(
    settings: list[str],
    failures: list[Callable[[], Exception]],
    attempts: list[tuple[bool, bool]],
    final_error: type[Exception] | None,
    config: TrainConfig,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`attempts` has each one's `compile` and `gradient_checkpointing`."""
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)
    monkeypatch.setattr("raylm.training.checks.method.check_compiler", lambda: None)
    callback = Raises(*(make_error() for make_error in failures))
    gc.disable()
    try:
        with pytest.raises(final_error) if final_error else nullcontext():
            train(config, [f"output={tmp_path}", *settings], callbacks=[callback])
    finally:
        gc.enable()
    assert list_recorded(tmp_path) == callback.used
    assert [used[:2] for used in callback.used] == attempts
    starts = [attempt.first_step for attempt in read_attempts(tmp_path)]
    assert starts == list_start_steps(tmp_path) == [0, 2, 2][: len(attempts)]
    assert RunDir(tmp_path).failure.exists() == bool(final_error)
    if not final_error:
        assert_same_result(tmp_path, config)
        assert "gradient_checkpointing: auto" in (tmp_path / "config.yaml").read_text()


def test_a_wider_precision_is_an_attempt_too(
    config: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.utils.dtypes._LIMITS_WITHOUT_BF16", ())
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_bf16": True})
    model = build_bf16_sensitive_model(tmp_path / "sensitive")
    callback = Raises(run_out_of_vram())
    train(config, [f"model={model}", f"output={tmp_path / 'run'}", "precision=auto"], callbacks=[callback])
    unfit, *trained = list_recorded(tmp_path / "run")
    assert (unfit, trained) == ((False, False, None, None), callback.used)
    assert [used[1:3] for used in trained] == [(False, "fp32"), (True, "fp32")]


def test_a_resumed_run_chooses_for_its_machines_again(config: TrainConfig, tmp_path: Path) -> None:
    settings = [f"output={tmp_path}", "resume=auto", "num_epochs=auto"]
    train(config, settings, callbacks=[RunsOut()])
    train(config, [*settings, "max_steps=5"])
    assert [recorded[1] for recorded in list_recorded(tmp_path)] == [False, True, False]


def test_a_trial_restarts_and_reports_each_step_once(config: TrainConfig, tmp_path: Path) -> None:
    callback = tmp_path / "runs_out.py"
    callback.write_text(f"import torch\nfrom raylm import Callback, Run, StepResult\n{inspect.getsource(RunsOut)}")
    base = config.model_dump(mode="json", exclude_unset=True, exclude={"run", "export", "checkpoint"})
    sweep = {
        "base": base,
        "output": str(tmp_path / "sweep"),
        "space": {"optimizer.weight_decay": [0.0]},
        "search": "grid",
    }
    changes = {"data.eval_ratio": 0.2, "training.eval_interval_steps": 2, "training.callbacks": [f"{callback}:RunsOut"]}
    configs = load_sweep(sweep, {f"base.{key}": value for key, value in changes.items()})
    trial = Trial(0, {})
    write_trial(configs.dir.path, trial)
    machines = Machines(host_bytes=2**34, use_gpu=False)
    running = RunningTrial(trial, configs, SweepData(configs.check(), tmp_path), Resources(threads=1), machines)
    try:
        while running.advance():
            pass
    finally:
        running.close()
    assert [recorded[1] for recorded in list_recorded(configs.trial_dir(0))] == [False, True]
    assert (trial.state, [report.step for report in trial.reports]) == ("finished", [2, 4])


@pytest.mark.slow
@pytest.mark.usefixtures("ray_cluster")
def test_on_ray_train_a_lost_worker_returns_to_the_newest_checkpoint_within_its_attempt(
    config: TrainConfig, tmp_path: Path
) -> None:
    """The second attempt resumes from step 2, so that's the checkpoint in its job."""
    has_died = tmp_path / "died"

    class Fails(Callback):
        def after_step(self, run: Run, result: StepResult) -> None:
            if run.step == 3 and not run.model.is_gradient_checkpointing:
                raise torch.OutOfMemoryError("CUDA out of memory.")
            if run.step == 5 and not has_died.exists():
                has_died.touch()
                os._exit(1)

    folder = tmp_path / "run"
    assert raylm.train(config, [f"output={folder}", "max_steps=6"], callbacks=[Fails()]).steps == 6
    assert list_start_steps(folder) == [0, 2, 4]
    assert [recorded[1:3] for recorded in list_recorded(folder)] == [(False, "fp32"), (True, "fp32")]


def test_a_broken_compiler_is_not_blamed_on_attention(config: TrainConfig, plant: Plant, tmp_path: Path) -> None:
    plant(fail)
    train(config, [f"output={tmp_path / 'auto'}", "attention=segments"])
    assert_restarted(tmp_path / "auto", config, step=0, reason="when it's compiled", atol=0)
    assert "compile: auto" in (tmp_path / "auto/config.yaml").read_text()
    recorded = [read_attempts(run)[-1].load_config() for run in (tmp_path / "auto", Path(config.run.output))]
    assert [used.training.compile for used in recorded] == [False, False]

    with mock.patch("raylm.training.checks.method.check_compiler"), pytest.raises(KernelError, match="compile=false"):
        train(config, [f"output={tmp_path / 'true'}", "compile=true"])


@pytest.mark.slow
def test_a_backward_pass_that_fails_to_compile(config: TrainConfig, plant: Plant, tmp_path: Path) -> None:
    plant(aot_autograd(fw_compiler=run_graph, bw_compiler=fail))
    train(config, [f"output={tmp_path}"])
    assert_restarted(tmp_path, config, step=0, reason="triton", atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("only_in_trees", [False, True])
def test_wrong_compiled_gradients(
    only_in_trees: bool, config: TrainConfig, plant: Plant, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    batches = mock.Mock(wraps=gradient_check.make_probe_batches)
    monkeypatch.setattr(gradient_check, "make_probe_batches", batches)

    def run_wrongly(graph: torch.fx.GraphModule, *inputs: torch.Tensor) -> list[Any]:
        is_wrong = batches.called and batches.call_args.args[2].shares_prefixes == only_in_trees
        return [scale_gradient(one, 2) if is_wrong and torch.is_tensor(one) else one for one in graph(*inputs)]

    plant(lambda graph, _: partial(run_wrongly, graph))
    train(config, [f"output={tmp_path}", "check_gradients=true"])
    assert_restarted(tmp_path, config, step=0, reason="differs by", atol=0)


@pytest.mark.slow
def test_a_recompilation_fails_while_recomputing(config: TrainConfig, plant: Plant, tmp_path: Path) -> None:
    plant(run_graph)
    switch_backend = InBackward(lambda: torch.compiler.set_stance(force_backend=fail))
    train(config, [f"output={tmp_path}", "gradient_checkpointing=true"], callbacks=[switch_backend])
    assert_restarted(tmp_path, config, step=2, reason="triton")


@pytest.mark.slow
@pytest.mark.usefixtures("ray_cluster", "plant")
def test_one_rank_fails_while_the_other_waits_for_its_gradients(
    config: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train_without_inductor(train_loop_config: dict[str, Any]) -> Any:
        torch.compile = lambda function, **_: function  # in a worker
        return ray_train.train_func(train_loop_config)

    monkeypatch.setattr(ray_train, "train_func", train_without_inductor)
    raylm.train(config, [f"output={tmp_path}", "num_workers=2"], callbacks=[InBackward(raise_compiler_error)])
    assert_restarted(tmp_path, config, step=2, reason="triton", atol=1e-4)
