"""If a run fails after `compile=auto` chose to compile it, it restarts uncompiled and ends with the same weights.

The planner only compiles on GPUs, so these tests add the choice to a CPU's layout, and plant faults in the backend.
"""

import inspect
from collections.abc import Callable, Iterator
from dataclasses import replace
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
from raylm.errors import DivergenceError, KernelError, OutOfMemoryError
from raylm.runs.attempts import read_attempts
from raylm.runs.events import read_events
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.trainer.callbacks import gradient_check
from raylm.training.callbacks import Callback, Run, StepResult
from raylm.training.launch import ray_train
from raylm.training.planning import layout
from tests.data.support import write_rows
from tests.support.gradient_faults import scale_gradient
from tests.support.in_process import train
from tests.trainer.support import make_config, read_checkpoint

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
    """Raises one error after step 3 of each start, and records how the run was set up."""

    def __init__(self, *errors: Exception) -> None:
        self._errors = list(errors)
        self.starts: list[tuple[object, object]] = []

    def start(self, run: Run) -> None:
        self.starts.append((run.config.training.compile, run.config.training.gradient_checkpointing))

    def after_step(self, run: Run, result: StepResult) -> None:
        if run.step == 3 and self._errors:
            raise self._errors.pop(0)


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
    monkeypatch.setattr(layout, "should_compile", lambda *_: True)
    yield lambda backend: monkeypatch.setattr(torch, "compile", partial(COMPILE, backend=backend))
    torch.compiler.set_stance("default")
    torch.compiler.reset()


def assert_restarted(folder: Path, config: TrainConfig, *, step: int, reason: str, atol: float = 1e-5) -> None:
    [warning] = [text for event in read_events(folder) if "Restarting" in (text := event.get("warning") or "")]
    assert warning.startswith("Restarting with compile=false: ")
    assert reason in warning
    assert int(max(RunDir(folder).rows.iterdir()).name.split("-")[1]) == step
    assert [line["step"] for line in read_metrics(folder) if "train/loss" in line] == list(range(1, NUM_STEPS + 1))
    assert not RunDir(folder).failure.exists()
    found, expected = (
        read_checkpoint(max(run.glob("checkpoints/step-*"))) for run in (folder, Path(config.run.output))
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=atol)


def test_a_broken_compiler_is_not_blamed_on_attention(config: TrainConfig, plant: Plant, tmp_path: Path) -> None:
    plant(fail)
    train(config, [f"output={tmp_path / 'auto'}", "attention=segments"])
    assert_restarted(tmp_path / "auto", config, step=0, reason="when it's compiled", atol=0)
    assert "compile: auto" in (tmp_path / "auto/config.yaml").read_text()
    recorded = [read_attempts(run)[-1].load_config() for run in (tmp_path / "auto", Path(config.run.output))]
    assert [used.training.compile for used in recorded] == [True, "auto"]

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


@pytest.mark.slow
@pytest.mark.usefixtures("plant")
def test_a_nan_loss_restarts_uncompiled_only_once(
    config: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)
    callback = Raises(*(DivergenceError("step 3", "the loss is nan.") for _ in range(2)))
    with pytest.raises(DivergenceError):
        train(config, [f"output={tmp_path}"], callbacks=[callback])
    assert callback.starts == [(True, False), (False, False)]
    assert "the loss is nan" in RunDir(tmp_path).failure.read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("plant")
def test_running_out_of_memory_keeps_its_own_restart(
    config: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Running out of memory on the host or inside the compiler counts as a failure to compile."""
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)
    out_of_memory = torch.OutOfMemoryError("CUDA out of memory.")
    callback = Raises(out_of_memory)
    with pytest.raises(OutOfMemoryError):
        train(config, [f"output={tmp_path / 'full'}"], callbacks=[callback])
    assert callback.starts == [(True, False)]

    callback = Raises(MemoryError("Cannot allocate memory"))
    assert train(config, [f"output={tmp_path / 'host'}"], callbacks=[callback]).steps == NUM_STEPS
    assert callback.starts == [(True, False), (False, False)]

    plan = layout.plan_layout
    monkeypatch.setattr(layout, "plan_layout", lambda *a, **k: replace(plan(*a, **k), lighter_checkpointing=False))
    callback = Raises(BackendCompilerFailed(fail, out_of_memory, None), out_of_memory)
    assert train(config, [f"output={tmp_path / 'both'}"], callbacks=[callback]).steps == NUM_STEPS
    assert callback.starts == [(True, False), (False, False), (False, True)]
