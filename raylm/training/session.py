"""`raylm.Session`: your own training loop, with the workers, strategies and engines of raylm (docs/sessions.md).

The workers run in the background as in `raylm.train`, and wait for calls. They are other processes, so they share
no random generators with the user's code. A thread waits for their end.
"""

import asyncio
import atexit
import json
import logging
import threading
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from raylm.config.data import SourceConfig
from raylm.config.load import load_config
from raylm.config.objective import OBJECTIVES, PAIRS, PROMPTS, ROW_KINDS, SUPERVISED
from raylm.config.rollout import RolloutConfig
from raylm.config.search_space import flatten_overrides
from raylm.config.train import TrainConfig
from raylm.data.batching.packing import pack_best_fit
from raylm.data.batching.reader import BatchIndices
from raylm.data.schema import IGNORE_INDEX
from raylm.data.sources.readers import RawRow
from raylm.data.sources.resolve import SourceFile
from raylm.data.tokenization.pipeline import build_raw_table, build_row_tokenizer
from raylm.data.tokenization.prompts import NO_REWARDS, PromptReader
from raylm.data.tokenization.report import make_table
from raylm.data.tokenization.table import TokenTable
from raylm.errors import ConfigError, DataError, TrainingError
from raylm.optim.registry import get_optimizer_spec
from raylm.runs.checkpoints.layout import find_newest_checkpoint, format_checkpoint_name
from raylm.runs.metrics import EventsWriter
from raylm.runs.progress import OPEN_END
from raylm.runs.trackers.uploader import send_metrics
from raylm.training.checks import check_run
from raylm.training.job import WorkerResult
from raylm.training.run import write_end_event
from raylm.training.start import StartedRun, start_run
from raylm.utils.cluster import get_results, start_actor
from raylm.utils.formatting import join_names
from raylm.utils.imports import pickle_for_workers

if TYPE_CHECKING:
    from raylm.rollouts.engine import Rollout
    from raylm.training.worker.session import BatchResult, Loss

logger = logging.getLogger(__name__)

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
_YOUR_LOOP = "your loop takes the steps, and ends the training"
_NO_EVALUATION = "it does not evaluate. Call `forward` on your evaluation rows"
_NO_LENGTH = "its number of steps is unknown. Pass learning_rate to `optimizer_step`"
_REFUSED = {
    "data.eval": _NO_EVALUATION,
    "data.eval_ratio": _NO_EVALUATION,
    "evaluation": _NO_EVALUATION,
    "training.early_stopping_patience": _NO_EVALUATION,
    "training.max_steps": _YOUR_LOOP,
    "training.num_epochs": _YOUR_LOOP,
    "training.max_time_s": _YOUR_LOOP,
    "checkpoint.saves_per_epoch": "it has no epochs. Call `save`",
    "schedule.warmup_ratio": _NO_LENGTH,
}
"""Settings that ask for something that a session does not do -> the reason."""
_UNUSED = (
    "data.train",
    "data.max_rows",
    "data.sample",
    "data.shuffle",
    "data.window_tokens",
    "data.on_bad_row",
    "data.max_bad_ratio",
    "training.global_batch_size",
    "training.micro_batch_size",
)
"""Settings that select and order the rows of `raylm train`. A session that continues a run may have them."""
_ENGINE_SETTINGS = ("temperature", "max_tokens", "num_engines", "engine")
"""Keys of section `rollout` that a session uses."""


@dataclass(frozen=True, slots=True)
class Result:
    """loss: in nats, the mean over all tokens with loss, over pairs, or over rows with a function of your own.
    log_probs: of the trained tokens in nats, (tokens,) fp32 for each row in their order; a pair has two. Empty for
    other objectives than `sft`."""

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
        self._results = asyncio.Queue[tuple[int, Any]]()
        self._lock = asyncio.Lock()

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
    call `close`; else it is closed when Python exits. All methods raise RaylmError. If a worker is lost, the error
    names the last saved state.
    """

    def __init__(self, model: str | Path, settings: Mapping[str, Any] | None = None) -> None:
        """model: hub id or folder. settings: those of `raylm train` by dotted key, such as `{"training.method": "lora",
        "cluster.num_workers": 2}`. `rollout.temperature`, `rollout.engine` and `rollout.num_engines` are for `sample`.

        Returns when the workers have loaded the model.
        """
        self._config, self._sampling = _read_settings(model, settings or {})
        self._gradients: BatchResult | None = None
        self._num_samples = 0
        self._workers: Future[WorkerResult] = Future()
        with ExitStack() as stack:
            self._start(stack)
            self._open = stack.pop_all()
        atexit.register(self.close)

    def _start(self, stack: ExitStack) -> None:
        resolved = check_run(self._config)
        self._config = config = resolved.config
        max_tokens = config.data.max_seq_len - 1
        self._rows = build_row_tokenizer([_FILE], config.data, resolved.tokenizer)
        self._prompts = PromptReader([_FILE], config.data, resolved.tokenizer, max_tokens=max_tokens)
        started = stack.enter_context(start_run(resolved, engines=self._sampling))
        self._run = started.job.run
        self._start_from = started.job.start_from
        stack.enter_context(send_metrics(config, self._run.path))
        self._start_workers(started)
        stack.callback(self._end_workers)
        self._call("discard")  # waits until the workers are ready
        stack.callback(self._wait_for_workers)  # not before, because they may wait for resources for a long time

    def _start_workers(self, started: StartedRun) -> None:
        import ray

        from raylm.training.launch.ray_train import TrainData, fit

        node = ray.get_runtime_context().get_node_id()
        self._channel = start_actor(node, Channel, self._config.cluster.max_workers)
        with_engines = self._config.model_copy(update={"rollout": self._sampling})
        data = TrainData(None, ray.put((None, None)), session=(self._channel, with_engines))

        def run_workers() -> None:
            try:
                self._workers.set_result(fit(started.job, data, started.resources))
            except BaseException as error:  # the next call raises it
                self._workers.set_exception(error)

        EventsWriter(self._run.path).write("starting the workers")
        # A daemon, because Python waits for all other threads before it calls `close` at its exit.
        threading.Thread(target=run_workers, name="raylm-session", daemon=True).start()

    def forward_backward(self, rows: Iterable[Row], loss: "Loss | None" = None) -> Result:
        """Computes the loss of some rows, and adds its gradients to those since the last step.

        loss: your own loss for a row, in place of the objective of the settings. It gets the log-probabilities of the
        trained tokens, as a list with one (tokens,) fp32 tensor, or two for a pair, and the row. It returns a tensor
        without dimensions, and runs in the workers.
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
        results = self._gradients
        self._gradients = None
        return float(self._call("optimizer_step", results=results, learning_rate=learning_rate)[0])

    def sample(
        self, prompts: Iterable[str | Row], *, max_tokens: int = 256, n: int = 1, greedy: bool = False
    ) -> list[list[Sample]]:
        """Answers prompts with vLLM and the weights of this moment. The first call starts the engine.

        prompts: questions, rows of any dataset format, or token ids. max_tokens: maximum length of an answer. n:
        number of answers to each prompt. greedy: return the most likely answer.
        """
        from raylm.rollouts.engine import Prompt, RolloutRequest

        if self._config.method.quantized:
            problem = "the engines would answer with the original weights."
            raise ConfigError(f"training.method={self._config.training.method}", problem, "Set training.method=lora.")
        requests = []
        for ids in map(self._prompt, prompts):
            self._num_samples += 1  # the seed of an answer depends on it
            key = None if greedy else str(self._num_samples)
            requests.append(RolloutRequest(Prompt("", ids, json.dumps(ids)), key, n, max_tokens))
        answers = self._call("sample", requests=requests)[0]
        return [[_sample_of(answer) for answer in some] for some in answers]

    def save(self, name: str | None = None) -> Path:
        """Writes a checkpoint of weights and optimizer, and returns its folder. name: of a link to it, which also keeps
        it from `checkpoint.keep_last`.

        `raylm export RUN` exports it, and `training.resume` continues from it, in a session or with `raylm train`.
        """
        path = self._run.checkpoints / format_checkpoint_name(self._call("save")[0])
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
        atexit.unregister(self.close)
        self._open.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _end_workers(self) -> None:
        if not self._workers.done():
            self._channel.call.remote("end", {})

    def _wait_for_workers(self) -> None:
        self._end_workers()
        if self._workers.exception() is None:
            write_end_event(self._run, self._workers.result())

    def _call(self, name: str, **arguments: Any) -> list[Any]:
        """Returns the results of all workers. Raises their errors."""
        import ray

        if not self._workers.done():
            pending = self._channel.call.remote(name, arguments)
            try:
                while not self._workers.done():
                    if ray.wait([pending], timeout=1)[0]:
                        [results] = get_results([pending])
                        if error := next((one for one in results if isinstance(one, Exception)), None):
                            self._gradients = None
                            raise error
                        return list(results)
            except KeyboardInterrupt:
                self._gradients = None
                self._channel.call.remote("discard", {})  # after the interrupted call
                raise
        saved = find_newest_checkpoint(self._run.checkpoints) or self._start_from
        remedy = f"Continue with training.resume={saved}." if saved else "Nothing was saved."
        reason = self._workers.exception()
        raise TrainingError(
            "session", f"the workers have ended: {reason or 'the session is closed'}", remedy
        ) from reason

    def _compute(self, rows: Iterable[Row], loss: "Loss | None", *, trains: bool) -> "tuple[Result, BatchResult]":
        """Returns the result for the user, and the sums over all rows."""
        from raylm.training.worker.session import SessionBatch

        rows = [row if isinstance(row, Mapping) else {"input_ids": list(row)} for row in rows]
        table = self._tokenize(rows, trains=trains, has_own_loss=loss is not None)
        members = self._pack(table, keeps_rows_together=loss is not None)
        packs = []
        for sequences in members:
            numbers, counts = np.unique(table.rows[sequences], return_counts=True)
            rows_of_loss = [rows[number] for number in numbers] if loss else []
            packs.append(SessionBatch(BatchIndices(table, sequences), rows_of_loss, counts.tolist()))
        remedy = "Create such values within the function."
        function = loss and pickle_for_workers(loss, "the loss function", remedy=remedy)
        parts = self._call("compute", packs=packs, function=function, trains=trains)
        results = [parts[number % len(parts)][number // len(parts)] for number in range(len(packs))]
        total = _add(results)
        return Result(total.sums[0] / max(1, total.units), _log_probs_by_row(table, members, results)), total

    def _pack(self, table: TokenTable, *, keeps_rows_together: bool) -> list[np.ndarray]:
        """Returns the stored sequences of each micro-batch, in ascending order. A row has several if its chat template
        changes earlier turns, or with `data.truncation=split`. Raises DataError."""
        groups = np.arange(len(table.lengths))
        if keeps_rows_together:
            groups = table.rows
        if not self._config.data.packing and len(np.unique(groups)) < len(groups):
            number = int(groups[np.flatnonzero(np.diff(groups) == 0)[0]])
            problem = "has several sequences, which your loss needs in one micro-batch."
            raise DataError(f"rows: row {number}", problem, "Set data.packing=true.")
        lengths = np.bincount(groups, table.lengths).astype(int)
        capacity = max(self._config.row_tokens, *lengths) if self._config.data.packing else 1
        return [
            np.flatnonzero(np.isin(groups, packed)) for packed in pack_best_fit(np.minimum(lengths, capacity), capacity)
        ]

    def _tokenize(self, rows: Sequence[Any], *, trains: bool, has_own_loss: bool) -> TokenTable:
        """Returns the tokens of rows. Raises DataError for the first one that cannot be used."""
        import ray

        raw = _raw_table(rows)
        found = self._rows.tokenize(raw)
        table, report = make_table([found], [_FILE], [SourceConfig(path=_FILE.path)])
        if not has_own_loss:  # which gets all columns
            report.check_unused_content(raw["text"].to_pylist())
        for bad in report.rejected:
            raise DataError(bad.where, bad.problem)
        if not rows:
            raise DataError("rows", "are empty.")
        if trains and not has_own_loss:
            report.check_kind("rows", self._config.objective)
        if len(report.kinds) > 1:
            kinds = join_names([ROW_KINDS[kind] for kind in report.kinds])
            raise DataError("rows", f"contain {kinds}.", "Pass each kind in a call of its own.")
        return replace(table, refs=[ray.put(found)])

    def _prompt(self, prompt: "str | Row") -> list[int]:
        """Returns the token ids of a prompt. Raises DataError."""
        if not isinstance(prompt, str | Mapping):
            return list(prompt)
        row = {"prompt": prompt} if isinstance(prompt, str) else prompt
        raw = _raw_table([row])
        table = self._prompts.tokenize(raw)
        _, report = make_table([table], [_FILE], [SourceConfig(path=_FILE.path)], NO_REWARDS)
        report.check_unused_content(raw["text"].to_pylist())
        (found,) = table.to_pylist()
        if found["reason"]:
            raise DataError("a prompt", found["problem"])
        return list(found["input_ids"])


def _read_settings(model: str | Path, settings: Mapping[str, Any]) -> tuple[TrainConfig, RolloutConfig]:
    """Returns the configuration of the workers, and that of the engines. Raises ConfigError."""
    flat = flatten_overrides(dict(settings))
    assert isinstance(flat, dict)
    engines = {key.removeprefix("rollout."): value for key, value in flat.items() if key.startswith("rollout.")}
    others = {key: value for key, value in flat.items() if not key.startswith("rollout.")}
    name = others.get("objective.name")
    if name in OBJECTIVES and OBJECTIVES[name].row_kind == PROMPTS:  # else the error would ask for rewards
        raise ConfigError(f"objective.name={name}", "cannot be used in a session.", "See docs/sessions.md.")
    config = load_config(TrainConfig, {"model.path": str(model), **_DEFAULTS}, _without_unused(others))
    objective = config.objective
    training = config.training
    optimizer = config.optimizer
    unsupported = {
        f"objective.name={objective.name}": objective.spec.row_kind not in (SUPERVISED, PAIRS) or objective.distills,
        f"optimizer.name={optimizer.name}": get_optimizer_spec(optimizer.name).estimates_curvature,
        "training.strategy=deepspeed": config.strategy == "deepspeed",
        "training.precision=fp16": training.precision == "fp16",
        "training.sequence_parallel_size": training.sequence_parallel_size > 1,
        "cluster.num_workers=[min, max]": config.cluster.is_elastic,
        f"schedule.name={config.schedule.name}": config.schedule.name not in ("constant", "inverse_sqrt"),
        "run.storage_path with an address": "://" in (config.run.storage_path or ""),
    }
    for setting, is_used in unsupported.items():
        if is_used:
            raise ConfigError(setting, "cannot be used in a session.", "See docs/sessions.md.")
    for key in engines:
        if key.partition(".")[0] not in _ENGINE_SETTINGS:
            raise ConfigError(f"rollout.{key}", "cannot be used in a session.", "See docs/sessions.md.")
    return config, load_config(RolloutConfig, {"max_tokens": config.data.max_seq_len}, engines)


def _without_unused(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings that a session uses, and warns of the others. Raises ConfigError for those that ask for
    something that it does not do."""
    for key, value in settings.items():
        reason = _REFUSED.get(key) or _REFUSED.get(key.partition(".")[0])
        if reason and value:
            raise ConfigError(key, f"cannot be used in a session: {reason}.", "Remove it.")
    if unused := [key for key in _UNUSED if key in settings and settings[key] not in (None, [])]:
        logger.warning("A session does not use %s, because its rows come from your calls", join_names(unused))
    used = {key: value for key, value in settings.items() if key not in _UNUSED}
    num_workers = used.get("cluster.num_workers", 1)
    # Any number of workers can share the rows of a call.
    return {**used, "training.global_batch_size": num_workers} if isinstance(num_workers, int) else used


def _raw_table(rows: Sequence[Mapping[str, Any]]) -> Any:
    texts = [json.dumps(row, default=_as_list) for row in rows]
    return build_raw_table(0, [RawRow(index, 0, text) for index, text in enumerate(texts)])


def _as_list(value: Any) -> Any:
    """Converts arrays and tensors in a row."""
    if hasattr(value, "tolist"):
        return value.tolist()
    raise TypeError(f"a row contains {type(value).__name__}, which JSON does not support")


def _log_probs_by_row(
    table: TokenTable, members: Sequence[np.ndarray], results: "Sequence[BatchResult]"
) -> list[np.ndarray]:
    """Returns `Result.log_probs`. members: the stored sequences of each result, of which a pair is one."""
    stored: dict[int, list[np.ndarray]] = {}
    for sequences, result in zip(members, results, strict=True):
        size = len(result.log_probs) // len(sequences)
        for position, sequence in enumerate(sequences):
            stored[int(sequence)] = result.log_probs[size * position : size * (position + 1)]
    log_probs = []
    for _, sequences_of_row in groupby(sorted(stored), key=table.rows.__getitem__):
        sides = zip(*(stored[sequence] for sequence in sequences_of_row), strict=True)
        log_probs += [np.concatenate(parts) for parts in sides]  # a copy, because Ray's arrays are read-only
    return log_probs


def _add(results: "Sequence[BatchResult]") -> "BatchResult":
    """Returns the sums of all results, without log-probabilities."""
    sums = [sum(column) for column in zip(*(one.sums for one in results), strict=False)]
    counts = {name: sum(getattr(one, name) for one in results) for name in ("units", "tokens", "loss_tokens")}
    return replace(results[0], sums=sums, log_probs=[], **counts)


def _sample_of(answer: "Rollout") -> Sample:
    (tokens,) = answer.sequences
    labels = [IGNORE_INDEX] * len(tokens.prompt_ids) + list(tokens.token_ids)
    row = {"input_ids": [*tokens.prompt_ids, *tokens.token_ids], "labels": labels}
    return Sample(answer.text, row, np.array(tokens.log_probs, np.float32), answer.is_truncated)
