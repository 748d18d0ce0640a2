"""`raylm.Session`: your own training loop, with the workers, strategies and engines of raylm (docs/sessions.md).

The workers run in the background as in `raylm.train`, and wait for calls. A thread waits for their end.
"""

import asyncio
import json
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from raylm.config.data import SourceSection
from raylm.config.load import load_config
from raylm.config.objective import ANSWERS, PAIRS
from raylm.config.rollout import RolloutSection
from raylm.config.tree import TrainConfig
from raylm.data.online_prompts import PromptReader
from raylm.data.pack import IGNORE_INDEX, best_fit
from raylm.data.readers import RawRow
from raylm.data.report import make_table
from raylm.data.sources import SourceFile
from raylm.data.store import raw_table, row_tokenizer
from raylm.data.stream import MicroBatch
from raylm.errors import ConfigError, DataError, TrainingError
from raylm.optim.table import optimizer_row
from raylm.ray_session import ray_session, results_of, start_actor
from raylm.runs.checkpoint import checkpoint_name
from raylm.runs.progress import OPEN_END, watch_run
from raylm.runs.run_dir import begin_run, open_run_dir
from raylm.training.before_start import check_processor, check_run

if TYPE_CHECKING:
    from torch import Tensor

    from raylm.training.rollouts.engine import Answer
    from raylm.training.session import PackResult

Row = Mapping[str, Any] | Sequence[int]
"""A row of any dataset format (docs/data.md), or token ids, all of which are trained."""
_FILE = SourceFile("rows")
_DEFAULTS = {
    "data.train": [],
    "run.dir": "runs/session",
    "schedule.name": "constant",
    "checkpoint.keep_last": OPEN_END,
    "checkpoint.asynchronous": False,
    "cluster.max_failures": 0,
}


@dataclass(frozen=True, slots=True)
class Result:
    """loss: in nats, the mean over all tokens with loss, over pairs, or over rows with a function of your own.
    log_probs: of the trained tokens in nats, (tokens,) fp32 for each answer in the order of the rows; a pair has two.
    Empty for other objectives than `sft`."""

    loss: float
    log_probs: list[np.ndarray]


@dataclass(frozen=True, slots=True)
class Sample:
    """An answer of the model. row: its tokens as a row to train on, with the prompt but without loss on it. log_probs:
    (tokens,) fp32 in nats, under the model that gave it. is_truncated: whether it has reached `max_tokens`."""

    text: str
    row: dict[str, list[int]]
    log_probs: np.ndarray
    is_truncated: bool


class Channel:
    """Brings the calls of a session to its workers, one after the other. An asynchronous Ray actor."""

    def __init__(self, num_workers: int) -> None:
        self._calls = [asyncio.Queue[Any]() for _ in range(num_workers)]
        self._results, self._lock = asyncio.Queue[tuple[int, Any]](), asyncio.Lock()

    async def call(self, name: str, arguments: Mapping[str, Any]) -> list[Any]:
        """Returns the results of all workers. An interrupted call still ends before the next one begins."""
        async with self._lock:
            for calls in self._calls:
                calls.put_nowait((name, arguments))
            results = [await self._results.get() for _ in self._calls]
        return [result for _, result in sorted(results, key=lambda one: one[0])]

    async def receive(self, rank: int) -> Any:
        """Returns the next call for a worker."""
        return await self._calls[rank].get()

    async def reply(self, rank: int, result: Any) -> None:
        """Accepts the result of a worker."""
        self._results.put_nowait((rank, result))


class Session:
    """A model that you train with your own loop.

    The gradients of all calls of `forward_backward` are added until `optimizer_step`. Use it as a context manager, or
    call `close`. All methods raise RaylmError. If a worker is lost, the error names the last saved state.
    """

    def __init__(self, model: str | Path, settings: Mapping[str, Any] | None = None) -> None:
        """model: hub id or folder. settings: those of `raylm train` by dotted key, such as `{"training.method": "lora",
        "cluster.num_workers": 2}`. `rollout.temperature`, `rollout.engine` and `rollout.num_engines` are for `sample`.

        Returns when the workers have loaded the model.
        """
        self._config, self._sampling = _read_settings(model, settings or {})
        self._gradients: PackResult | None = None
        self._num_samples, self._saved = 0, ""
        self._workers: Future[Any] = Future()
        with ExitStack() as stack:
            self._start(stack)
            self._open = stack.pop_all()

    def _start(self, stack: ExitStack) -> None:
        from raylm.training.identity import check_settings, settings_identity
        from raylm.training.job import WorkerJob
        from raylm.training.nodes import find_resources
        from raylm.training.ray_trainer import TrainData, fit
        from raylm.training.run import resume_point

        config, source = check_run(self._config)
        self._config, section = config, config.data
        self._rows = row_tokenizer([_FILE], section, source)
        self._prompts = PromptReader([_FILE], section, source, max_tokens=section.max_seq_len - 1)
        self._run = run = stack.enter_context(open_run_dir(config))
        if start_from := resume_point(config, run):
            check_settings(start_from, config)
        stack.enter_context(watch_run(run.path))
        cpus = max(os.cpu_count() or 1, config.cluster.max_workers * (config.cluster.cpus_per_worker or 1) + 1)
        ray = stack.enter_context(ray_session(config.cluster.address, num_cpus=cpus))
        sampling = config.model_copy(update={"rollout": self._sampling})
        resources = find_resources(sampling, run)
        check_processor(config, on_gpu=resources.use_gpu)
        begin_run(config, run)
        node = ray.get_runtime_context().get_node_id()
        self._channel = start_actor(node, Channel, config.cluster.max_workers)
        job = WorkerJob(config, run, OPEN_END, (OPEN_END,), settings_identity(config), start_from)
        data = TrainData(None, ray.put((None, None)), session=(self._channel, sampling))
        thread = stack.enter_context(ThreadPoolExecutor(1, "raylm-session"))
        self._workers = thread.submit(fit, job, data, resources)
        stack.callback(self._end_workers)
        self._call("discard")  # waits until the workers are ready

    def forward_backward(
        self, rows: Iterable[Row], loss: "Callable[[list[Tensor], Mapping[str, Any]], Tensor] | None" = None
    ) -> Result:
        """Computes the loss of some rows, and adds its gradients to those since the last step.

        loss: your own loss for a row, in place of the objective of the settings. It gets the log-probabilities of the
        trained tokens, (tokens,) fp32 for each answer, and the row, and returns a tensor without dimensions. It runs in
        the workers.
        """
        result, total = self._compute(rows, loss, trains=True)
        self._gradients = _add([self._gradients, total]) if self._gradients else total
        return result

    def forward(self, rows: Iterable[Row]) -> Result:
        """Computes loss and log-probabilities without gradients, in evaluation mode. Also accepts pairs."""
        return self._compute(rows, None, trains=False)[0]

    def optimizer_step(self, learning_rate: float | None = None) -> float:
        """Updates the weights with the mean of the gradients since the last step. Every label, pair or row has the same
        weight, however it was divided into calls.

        learning_rate: default `optimizer.learning_rate`. Returns the norm of the gradient before it was clipped to
        `optimizer.max_grad_norm`.
        """
        if self._gradients is None:
            raise TrainingError("optimizer_step", "there are no gradients.", "Call forward_backward first.")
        results, self._gradients = self._gradients, None
        return float(self._call("optimizer_step", results=results, learning_rate=learning_rate)[0])

    def sample(
        self, prompts: Iterable[str | Row], *, max_tokens: int = 256, samples: int = 1, greedy: bool = False
    ) -> list[list[Sample]]:
        """Answers prompts with vLLM and the weights of this moment. The first call starts the engine.

        prompts: questions, rows of any dataset format, or token ids. max_tokens: maximum length of an answer. samples:
        number of answers to each prompt. greedy: return the most likely answer.
        """
        from raylm.training.rollouts.engine import Prompt, Request

        if self._config.method.quantized:
            problem = "the engines would answer with the original weights."
            raise ConfigError(f"training.method={self._config.training.method}", problem, "Set training.method=lora.")
        requests = []
        for ids in map(self._prompt, prompts):
            self._num_samples += 1  # the seed of an answer depends on it
            key = None if greedy else str(self._num_samples)
            requests.append(Request(Prompt("", ids, json.dumps(ids)), key, samples, max_tokens))
        answers = self._call("sample", requests=requests)[0]
        return [[_sample_of(answer) for answer in some] for some in answers]

    def save(self, name: str | None = None) -> Path:
        """Writes a checkpoint of weights and optimizer, and returns its folder. name: of a link to it.

        `raylm export RUN` exports it, and `training.resume` continues from it, in a session or with `raylm train`.
        """
        path = self._run.checkpoints / checkpoint_name(self._call("save")[0])
        self._saved = str(path)
        if name in (None, path.name):
            return path
        link = path.with_name(str(name))
        if link.exists() and not link.is_symlink():
            raise ConfigError(str(link), "exists.", "Choose another name.")
        link.unlink(missing_ok=True)
        link.symlink_to(path.name)
        return link

    def close(self) -> None:
        """Ends the workers and engines. Changes since the last `save` are lost."""
        self._open.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _end_workers(self) -> None:
        if not self._workers.done():
            self._channel.call.remote("end", {})

    def _call(self, name: str, **arguments: Any) -> list[Any]:
        """Returns the results of all workers. Raises their errors."""
        import ray

        if not self._workers.done():
            pending = self._channel.call.remote(name, arguments)
            try:
                while not self._workers.done():
                    if ray.wait([pending], timeout=1)[0]:
                        [results] = results_of([pending])
                        if error := next((one for one in results if isinstance(one, Exception)), None):
                            self._gradients = None
                            raise error
                        return list(results)
            except KeyboardInterrupt:
                self._gradients = None
                self._channel.call.remote("discard", {})  # after the interrupted call
                raise
        remedy = f"Continue with training.resume={self._saved}." if self._saved else "Nothing was saved."
        reason = self._workers.exception()
        raise TrainingError(
            "session", f"the workers have ended: {reason or 'the session is closed'}", remedy
        ) from reason

    def _compute(self, rows: Iterable[Row], loss: Any, *, trains: bool) -> "tuple[Result, PackResult]":
        """Returns the result for the user, and the sums over all rows."""
        from raylm.training.session import Pack

        given = [row if isinstance(row, Mapping) else {"input_ids": list(row)} for row in rows]
        table, section = self._tokenize(given, for_objective=trains and loss is None), self._config.data
        capacity = max(self._config.row_tokens, *table.lengths) if section.packing else 1
        members = best_fit(np.minimum(table.lengths, capacity), capacity)
        sent = [[given[table.rows[one]] for one in some] if loss else [] for some in members]
        packs = [Pack(MicroBatch(table, np.array(some)), own) for some, own in zip(members, sent, strict=True)]
        parts = self._call("compute", packs=packs, function=loss, trains=trains)
        results = [parts[number % len(parts)][number // len(parts)] for number in range(len(packs))]
        log_probs: dict[int, list[np.ndarray]] = {}
        for some, result in zip(members, results, strict=True):
            size = len(result.log_probs) // len(some)
            log_probs |= {one: result.log_probs[size * at : size * (at + 1)] for at, one in enumerate(some)}
        total = _add(results)
        each = [values.copy() for one in sorted(log_probs) for values in log_probs[one]]  # Ray's are read-only
        return Result(total.sums[0] / max(1, total.units), each), total

    def _tokenize(self, rows: Sequence[Mapping[str, Any]], *, for_objective: bool) -> Any:
        """Returns the TokenTable of rows. Raises DataError for the first one that cannot be used."""
        import ray

        found = self._rows.table(_raw_table(rows))
        table, report = make_table([found], [_FILE], [SourceSection(path=_FILE.path)])
        for bad in report.rejected:
            raise DataError(bad.where, bad.problem)
        if not rows:
            raise DataError("rows", "are empty.")
        if for_objective:
            report.check_kind("rows", self._config.objective)
        return replace(table, refs=[ray.put(found)])

    def _prompt(self, prompt: "str | Row") -> list[int]:
        """Returns the token ids of a prompt. Raises DataError."""
        if not isinstance(prompt, str | Mapping):
            return list(prompt)
        row = {"prompt": prompt} if isinstance(prompt, str) else prompt
        (found,) = self._prompts.table(_raw_table([row])).to_pylist()
        if found["reason"]:
            raise DataError("a prompt", found["problem"])
        return list(found["input_ids"])


def _read_settings(model: str | Path, settings: Mapping[str, Any]) -> tuple[TrainConfig, RolloutSection]:
    """Returns the configuration of the workers, and that of the engines. Raises ConfigError."""
    engines = {key.removeprefix("rollout."): value for key, value in settings.items() if key.startswith("rollout.")}
    others = {key: value for key, value in settings.items() if not key.startswith("rollout.")}
    config = load_config(TrainConfig, {"model.path": str(model), **_DEFAULTS}, others)
    objective, training, optimizer = config.objective, config.training, config.optimizer
    unsupported = {
        f"objective.name={objective.name}": objective.row.rows not in (ANSWERS, PAIRS) or objective.distills,
        f"optimizer.name={optimizer.name}": optimizer_row(optimizer.name).estimates_curvature,
        "training.strategy=deepspeed": config.strategy == "deepspeed",
        "training.precision=fp16": training.precision == "fp16",
        "training.sequence_parallel_size": training.sequence_parallel_size > 1,
        "cluster.num_workers=[min, max]": config.cluster.is_elastic,
        "run.storage_path with an address": "://" in (config.run.storage_path or ""),
    }
    for setting, is_used in unsupported.items():
        if is_used:
            raise ConfigError(setting, "cannot be used in a session.", "See docs/sessions.md.")
    return config, load_config(RolloutSection, {"max_tokens": config.data.max_seq_len, **engines})


def _raw_table(rows: Sequence[Mapping[str, Any]]) -> Any:
    texts = [json.dumps(row, default=_as_list) for row in rows]
    return raw_table(0, [RawRow(index, 0, text) for index, text in enumerate(texts)])


def _as_list(value: Any) -> Any:
    """Converts arrays and tensors in a row."""
    if hasattr(value, "tolist"):
        return value.tolist()
    raise TypeError(f"a row contains {type(value).__name__}, which JSON does not support")


def _add(results: "Sequence[PackResult]") -> "PackResult":
    """Returns the sums of all results, without log-probabilities."""
    sums = [sum(column) for column in zip(*(one.sums for one in results), strict=False)]
    counts = {name: sum(getattr(one, name) for one in results) for name in ("units", "tokens", "loss_tokens")}
    return replace(results[0], sums=sums, log_probs=[], **counts)


def _sample_of(answer: "Answer") -> Sample:
    (tokens,) = answer.sequences
    labels = [IGNORE_INDEX] * len(tokens.prompt_ids) + list(tokens.token_ids)
    row = {"input_ids": [*tokens.prompt_ids, *tokens.token_ids], "labels": labels}
    return Sample(answer.text, row, np.array(tokens.log_probs, np.float32), answer.is_truncated)
