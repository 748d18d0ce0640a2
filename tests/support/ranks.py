"""Runs functions on several ranks without Ray, in processes that all tests share. They are forks of a process that
has already imported the heavy packages."""

import gc
import multiprocessing
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import torch

from raylm.config.train import TrainConfig
from tests.support.auto import fill_auto
from tests.trainer.support import Rows, make_plan

TIMEOUT_S = 240
IMPORTED = [__name__, "deepspeed", "peft", "raylm.trainer.main", "transformers.models.llama.modeling_llama"]
"""Modules that each rank would import for seconds."""


class Ranks:
    """A pool of processes. Each call runs a function on the first n of them, as ranks of one process group."""

    def __init__(self) -> None:
        self._pipes: list[Any] = []
        self._processes: list[Any] = []
        # Outlives the calls: a rank closes its FileStore after it has answered. If the folder is deleted at that
        # moment, PyTorch waits five minutes for the file to appear.
        self._stores = tempfile.TemporaryDirectory()

    def _start(self) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(IMPORTED)
        ours, theirs = context.Pipe()
        process = context.Process(target=_serve, args=(theirs,), daemon=True)
        process.start()
        self._pipes.append(ours)
        self._processes.append(process)

    def run(self, world_size: int, function: Callable[..., Any], *arguments: Any) -> list[Any]:
        """Returns the result of `function(rank, world_size, *arguments)` on each rank. Raises the first error of a
        rank."""
        while len(self._pipes) < world_size:
            self._start()
        try:
            results = self._answers(world_size, function, arguments)
        except (OSError, EOFError):  # a process has died or hangs: the next test gets new ones
            self._kill()
            raise
        for _, error, trace in results:
            if error is not None:
                print(trace)
                raise error
        return [result for result, _, _ in results]

    def _answers(self, world_size: int, function: Callable[..., Any], arguments: tuple[Any, ...]) -> list[Any]:
        store = f"{self._stores.name}/{uuid4()}"
        for rank, pipe in enumerate(self._pipes[:world_size]):
            pipe.send((store, rank, world_size, function, arguments))
        answers = []
        for rank, pipe in enumerate(self._pipes[:world_size]):
            if not pipe.poll(TIMEOUT_S):
                raise TimeoutError(f"rank {rank} does not answer")
            answers.append(pipe.recv())
        return answers

    def close(self) -> None:
        """Ends the processes."""
        self._kill()
        self._stores.cleanup()

    def _kill(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()
        self._pipes = []
        self._processes = []


def _serve(pipe: Any) -> None:
    import torch.distributed as dist

    torch.set_num_threads(1)
    gc.freeze()  # DeepSpeed collects garbage at each start, which takes long with so many imported modules
    while True:
        store, rank, world_size, function, arguments = pipe.recv()
        dist.init_process_group("gloo", store=dist.FileStore(store, world_size), rank=rank, world_size=world_size)
        dist.barrier()  # or a rank that finishes at once could close a connection that another is still opening
        try:
            pipe.send((function(rank, world_size, *arguments), None, ""))
        except Exception as error:  # sent to the test, which raises it
            pipe.send((None, error, traceback.format_exc()))
        finally:
            dist.destroy_process_group()
            _forget_deepspeed()


def _forget_deepspeed() -> None:
    """Resets DeepSpeed. It keeps the first process groups, and counts modules and parameters, as long as the process
    runs."""
    if "deepspeed.runtime.zero.parameter_offload" in sys.modules:
        from deepspeed.comm import comm
        from deepspeed.runtime.zero import Init
        from deepspeed.runtime.zero.parameter_offload import DeepSpeedZeRoOffload
        from deepspeed.utils import groups

        comm.cdb = None
        groups._WORLD_GROUP = None
        Init.param_id = 0
        DeepSpeedZeRoOffload._register_deepspeed_module.__defaults__[0][0] = 0


def train_rank(
    rank: int,
    world_size: int,
    config: TrainConfig,
    rows: Rows,
    start: int = 0,
    start_from: Path | None = None,
    *,
    ends_attempt: bool = False,
) -> list[dict[str, Any]]:
    """Runs the worker of a training on `rows`. Returns the lines of metrics.jsonl. Evaluates on `rows` if data.eval
    is set. Rank 0 then exports, as the driver would, and with `ends_attempt` writes the last event."""
    from raylm.runs.metrics import read_metrics
    from raylm.runs.run_dir import RunDir
    from raylm.trainer.data import WorkerData
    from raylm.trainer.job import WorkerJob
    from raylm.trainer.main import train_worker
    from raylm.training.launch.export_task import export_trained_model
    from raylm.training.result import write_end_event
    from tests.support.history import connect

    config = fill_auto(config, rows.to_table())
    plan = make_plan(config, rows)
    run = RunDir(Path(config.run.output))
    run.path.mkdir(parents=True, exist_ok=True)
    job = WorkerJob(config, run, plan.num_steps, plan.steps_per_epoch, start_from)
    assert job.read_start().step == start
    data = WorkerData(rows.to_table(), plan)
    if config.data.eval:
        data.evaluation = data.first_window
    result = train_worker(job, data, torch.device("cpu"), connect(run, rank), world_size=world_size)
    if rank == 0:
        export_trained_model(job, result)
        if ends_attempt:
            write_end_event(run, result)
    return list(read_metrics(run.path))
