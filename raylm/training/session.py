"""`raylm.Session`: your own training loop, with the workers, strategies and engines of raylm (docs/sessions.md).

The workers run in the background as in `raylm.train`, and wait for calls. They are other processes, so they share
no random generators with the user's code. A thread waits for their end.
"""

import asyncio
import atexit
import json
import threading
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from pydantic import JsonValue

from raylm.config.data import SourceConfig
from raylm.config.objective import ROW_KINDS
from raylm.data.batching.packing import pack_best_fit
from raylm.data.batching.reader import BatchIndices
from raylm.data.formats.content import NO_REWARDS
from raylm.data.schema import IGNORE_INDEX
from raylm.data.sources.raw_tables import build_raw_table
from raylm.data.sources.readers import RawRow
from raylm.data.sources.resolve import SourceFile
from raylm.data.tokenization.prompts import PromptReader
from raylm.data.tokenization.report import make_table
from raylm.data.tokenization.source import build_row_tokenizer
from raylm.data.tokenization.table import TokenTable
from raylm.errors import ConfigError, DataError, TrainingError
from raylm.runs.checkpoints.layout import find_newest_checkpoint, format_checkpoint_name
from raylm.runs.metrics import EventsWriter
from raylm.runs.trackers.uploader import send_metrics
from raylm.training.checks import check_run
from raylm.training.job import WorkerResult
from raylm.training.run import write_end_event
from raylm.training.session_settings import load_session_config
from raylm.training.start import StartedRun, start_run
from raylm.utils.cluster import get_results, start_actor
from raylm.utils.display import shows_log
from raylm.utils.formatting import join_names
from raylm.utils.imports import pickle_for_workers

if TYPE_CHECKING:
    import pyarrow as pa

    from raylm.rollouts.engine import Rollout
    from raylm.training.worker.session import BatchResult, Loss


Row = Mapping[str, Any] | Sequence[int]
"""A row of any dataset format (docs/data.md), or token ids, all of which are trained."""
_FILE = SourceFile("rows")
"""The name of the rows of a call in error messages."""


@dataclass(frozen=True, slots=True)
class Result:
    """The result of `Session.forward` and `Session.forward_backward`."""

    loss: float
    """In nats: the mean over all tokens with loss, over preference pairs, or with a custom loss over rows."""
    log_probs: list[np.ndarray]
    """Log-probabilities of the trained tokens in nats: (tokens,) fp32 for each row, in order. A pair has two. Empty for
    other objectives than `sft`."""


@dataclass(frozen=True, slots=True)
class Sample:
    """A completion from `Session.sample`."""

    text: str
    row: dict[str, list[int]]
    """A row to train on: `input_ids` of the prompt and the completion, and `labels` only for the completion."""
    log_probs: np.ndarray
    """(tokens,) fp32 in nats, under the weights that generated the completion."""
    is_truncated: bool
    """Whether the completion has reached `max_tokens`."""


class Channel:
    """An asynchronous Ray actor that passes the calls of a session to its workers, one call at a time."""

    def __init__(self, num_workers: int) -> None:
        self._calls = [asyncio.Queue[tuple[str, dict[str, Any]]]() for _ in range(num_workers)]
        self._results = asyncio.Queue[tuple[int, object]]()
        self._lock = asyncio.Lock()

    async def call(self, name: str, arguments: dict[str, Any]) -> list[object]:
        """Returns the results of all workers by rank. An interrupted call still ends before the next one begins."""
        async with self._lock:
            for calls in self._calls:
                calls.put_nowait((name, arguments))
            results = [await self._results.get() for _ in self._calls]
        return [result for _, result in sorted(results, key=itemgetter(0))]

    async def receive(self, rank: int) -> tuple[str, dict[str, Any]]:
        """Returns the name and the keyword arguments of the next call for a worker."""
        return await self._calls[rank].get()

    async def reply(self, rank: int, result: object) -> None:
        """Accepts the result of a worker."""
        self._results.put_nowait((rank, result))


class Session:
    """A model that you train with your own loop.

    The gradients of all calls of `forward_backward` are added until `optimizer_step`. Use it as a context manager, or
    call `close`; else it is closed when Python exits. All methods raise RaylmError. If a worker is lost, the error
    names the last saved state.

    Example:
        with raylm.Session("HuggingFaceTB/SmolLM2-135M-Instruct", {"training.method": "lora"}) as session:
            result = session.forward_backward(rows)
            session.optimizer_step(learning_rate=1e-4)
            session.save()
    """

    @shows_log
    def __init__(self, model: str | Path, settings: Mapping[str, Any] | None = None) -> None:
        """Starts the workers, and returns when they have loaded the model.

        model: hub id or folder.
        settings: those of `raylm train` by dotted key, such as `{"training.method": "lora", "cluster.num_workers": 2}`.
            `rollout.temperature`, `rollout.engine` and `rollout.num_engines` are for `sample`.
        """
        self._config, self._rollout_config = load_session_config(model, settings or {})
        self._gradients: BatchResult | None = None
        self._num_samples = 0
        self._workers: Future[WorkerResult] = Future()
        with ExitStack() as stack:
            self._start(stack)
            self._exit_stack = stack.pop_all()
        atexit.register(self.close)

    def _start(self, stack: ExitStack) -> None:
        resolved = check_run(self._config)
        config = resolved.config
        self._config = config
        max_tokens = config.data.max_seq_len - 1
        self._row_tokenizer = build_row_tokenizer([_FILE], config.data, resolved.tokenizer)
        self._prompt_reader = PromptReader([_FILE], config.data, resolved.tokenizer, max_tokens=max_tokens)
        started = stack.enter_context(start_run(resolved, engines=self._rollout_config))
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
        with_engines = self._config.model_copy(update={"rollout": self._rollout_config})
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

        rows: rows of any dataset format, or lists of token ids.
        loss: a custom loss for one row, in place of the objective of the settings. It gets the log-probabilities of the
            trained tokens, as a list with one (tokens,) fp32 tensor or two for a pair, and the row. It returns a tensor
            without dimensions, and runs in the workers.
        """
        result, total = self._compute(rows, loss, trains=True)
        self._gradients = _sum_results([self._gradients, total]) if self._gradients else total
        return result

    def forward(self, rows: Iterable[Row]) -> Result:
        """Computes loss and log-probabilities without gradients, in evaluation mode. Also accepts pairs."""
        return self._compute(rows, None, trains=False)[0]

    def optimizer_step(self, learning_rate: float | None = None) -> float:
        """Updates the weights with the mean of the gradients since the last step.

        Every label, pair or row has the same weight, however the rows were divided into calls.

        learning_rate: by default `optimizer.learning_rate`, whose default is that of `objective.name`, also with a
            loss of your own.

        Returns the gradient norm before clipping to `optimizer.max_grad_norm`.
        """
        if self._gradients is None:
            raise TrainingError("optimizer_step", "there are no gradients.", "Call forward_backward first.")
        results = self._gradients
        self._gradients = None
        return float(self._call("optimizer_step", results=results, learning_rate=learning_rate)[0])

    def sample(
        self, prompts: Iterable[str | Row], *, max_tokens: int = 256, n: int = 1, greedy: bool = False
    ) -> list[list[Sample]]:
        """Generates completions with vLLM and the current weights. The first call starts the engine.

        prompts: texts of user messages, rows of any dataset format, or lists of token ids.
        max_tokens: maximum length of a completion.
        n: number of completions for each prompt.
        greedy: whether to use greedy decoding instead of sampling.

        Returns the `n` completions of each prompt.
        """
        from raylm.rollouts.engine import Prompt, RolloutRequest

        if self._config.method.quantized:
            problem = "the engines would generate with the unquantized weights."
            raise ConfigError(f"training.method={self._config.training.method}", problem, "Set training.method=lora.")
        requests = []
        for ids in map(self._tokenize_prompt, prompts):
            self._num_samples += 1  # the seed of a completion depends on it
            key = None if greedy else str(self._num_samples)
            requests.append(RolloutRequest(Prompt("", ids, json.dumps(ids)), key, n, max_tokens))
        groups = self._call("sample", requests=requests)[0]
        return [[_make_sample(rollout) for rollout in group] for group in groups]

    def save(self, name: str | None = None) -> Path:
        """Writes a checkpoint of the weights and the optimizer state, and returns its folder.

        `raylm export RUN` exports it, and `training.resume` continues from it, in a session or with `raylm train`.

        name: name of a link to the checkpoint. `checkpoint.keep_last` does not delete checkpoints with a link.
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
        self._exit_stack.close()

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
        """Calls a method of SessionSteps (worker/session.py) in all workers. Returns their results by rank, or raises
        the first error."""
        import ray

        if not self._workers.done():
            pending = self._channel.call.remote(name, arguments)
            try:
                while not self._workers.done():
                    if ray.wait([pending], timeout=1)[0]:
                        [results] = get_results([pending])
                        errors = [result for result in results if isinstance(result, Exception)]
                        if errors:
                            self._gradients = None
                            raise errors[0]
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

        dict_rows = [row if isinstance(row, Mapping) else {"input_ids": list(row)} for row in rows]
        table = self._tokenize(dict_rows, trains=trains, has_custom_loss=loss is not None)
        batch_sequences = self._pack(table, keeps_rows_together=loss is not None)
        batches = []
        for sequences in batch_sequences:
            row_indices, counts = np.unique(table.rows[sequences], return_counts=True)
            batch_rows = [dict_rows[row_index] for row_index in row_indices] if loss else []
            batches.append(SessionBatch(BatchIndices(table, sequences), batch_rows, counts.tolist()))
        remedy = "Create such values within the function."
        function = pickle_for_workers(loss, "the loss function", remedy=remedy) if loss else None
        by_rank = self._call("compute", session_batches=batches, function=function, trains=trains)
        # Rank r has computed the micro-batches r, r + world_size, and so on.
        results = [by_rank[index % len(by_rank)][index // len(by_rank)] for index in range(len(batches))]
        total = _sum_results(results)
        return Result(
            total.sums[0] / max(1, total.units), _group_log_probs_by_row(table, batch_sequences, results)
        ), total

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
        capacity = max(self._config.packed_length, *lengths) if self._config.data.packing else 1
        return [
            np.flatnonzero(np.isin(groups, packed)) for packed in pack_best_fit(np.minimum(lengths, capacity), capacity)
        ]

    def _tokenize(self, rows: Sequence[Mapping[str, Any]], *, trains: bool, has_custom_loss: bool) -> TokenTable:
        """Returns the tokens of rows. Raises DataError for the first one that cannot be used."""
        raw = _to_raw_table(rows)
        tokenized = self._row_tokenizer.tokenize(raw)
        table, report = make_table([tokenized], [_FILE], [SourceConfig(path=_FILE.path)])
        if not has_custom_loss:  # which gets all columns
            report.check_unused_content(raw["text"].to_pylist())
        for bad in report.rejected:
            raise DataError(bad.where, bad.problem)
        if not rows:
            raise DataError("rows", "are empty.")
        if trains and not has_custom_loss:
            report.check_kind("rows", self._config.objective)
        if len(report.kinds) > 1:
            kinds = join_names([ROW_KINDS[kind] for kind in report.kinds])
            raise DataError("rows", f"contain {kinds}.", "Pass each kind in a call of its own.")
        return table

    def _tokenize_prompt(self, prompt: "str | Row") -> list[int]:
        """Returns the token ids of a prompt. Raises DataError."""
        if not isinstance(prompt, str | Mapping):
            return list(prompt)
        row = {"prompt": prompt} if isinstance(prompt, str) else prompt
        raw = _to_raw_table([row])
        table = self._prompt_reader.tokenize(raw)
        _, report = make_table([table], [_FILE], [SourceConfig(path=_FILE.path)], NO_REWARDS)
        report.check_unused_content(raw["text"].to_pylist())
        (tokenized,) = table.to_pylist()
        if tokenized["reason"]:
            raise DataError("a prompt", tokenized["problem"])
        return list(tokenized["input_ids"])


def _to_raw_table(rows: Sequence[Mapping[str, Any]]) -> "pa.Table":
    texts = [json.dumps(row, default=_to_list) for row in rows]
    return build_raw_table(0, [RawRow(index, 0, text) for index, text in enumerate(texts)])


def _to_list(value: object) -> JsonValue:
    """Converts arrays and tensors in a row."""
    if hasattr(value, "tolist"):
        return value.tolist()
    raise TypeError(f"a row contains {type(value).__name__}, which JSON does not support")


def _group_log_probs_by_row(
    table: TokenTable, batch_sequences: Sequence[np.ndarray], results: "Sequence[BatchResult]"
) -> list[np.ndarray]:
    """Returns `Result.log_probs`. batch_sequences: the stored sequences of each result, of which a pair is one."""
    stored: dict[int, list[np.ndarray]] = {}
    for sequences, result in zip(batch_sequences, results, strict=True):
        size = len(result.log_probs) // len(sequences)
        for position, sequence in enumerate(sequences):
            stored[int(sequence)] = result.log_probs[size * position : size * (position + 1)]
    log_probs = []
    for _, sequences_of_row in groupby(sorted(stored), key=table.rows.__getitem__):
        sides = zip(*(stored[sequence] for sequence in sequences_of_row), strict=True)
        log_probs += [np.concatenate(parts) for parts in sides]  # a copy, because Ray's arrays are read-only
    return log_probs


def _sum_results(results: "Sequence[BatchResult]") -> "BatchResult":
    """Returns the sums of all results, without log-probabilities."""
    sums = [sum(column) for column in zip(*(result.sums for result in results), strict=False)]
    counts = {name: sum(getattr(result, name) for result in results) for name in ("units", "tokens", "loss_tokens")}
    return replace(results[0], sums=sums, log_probs=[], **counts)


def _make_sample(rollout: "Rollout") -> Sample:
    (tokens,) = rollout.sequences
    labels = [IGNORE_INDEX] * len(tokens.prompt_ids) + list(tokens.token_ids)
    row = {"input_ids": [*tokens.prompt_ids, *tokens.token_ids], "labels": labels}
    return Sample(rollout.text, row, np.array(tokens.log_probs, np.float32), rollout.is_truncated)
