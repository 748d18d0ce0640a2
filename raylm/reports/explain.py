"""`raylm explain`: shows the examples in a step, the steps that used a row, and the rows with high loss.

Needs the run directory, and the files of any dataset that the run didn't keep, but no Ray and no model.
"""

import json
import math
import os
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np

from raylm.config.objective import PAIRS
from raylm.config.train import TrainConfig
from raylm.data.detection.resolve import name_files
from raylm.data.inspection.preview import Span, decode_tokens, format_spans, join_spans
from raylm.data.streaming.index import PieceSource
from raylm.data.tokenization.source import locate_tokenizer
from raylm.errors import DataError, RunDirError
from raylm.models.files.opened import locate_model
from raylm.runs.attempts import DatasetRecord, read_attempts
from raylm.runs.kept_rows import TrainingRows, open_training_rows
from raylm.runs.metrics import read_metrics
from raylm.runs.row_log import (
    find_outlier_rows,
    format_row_names,
    get_row_numbers,
    list_row_files,
    list_stages,
    read_trained_rows,
    sort_by_loss,
)
from raylm.runs.run_dir import CONFIG_FILE, RunDir
from raylm.runs.storage import open_existing_run
from raylm.runs.untrusted import check_locations, read_rollout_table, replace_model_trust
from raylm.storage.filesystem import resolve_location

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_CHANGED = ("(the file has changed since this row was trained on)", False)


@dataclass(frozen=True, slots=True)
class ExplainedRow:
    """A dataset row in a training step, or one of its rollouts in online training.

    Example:
        worst = raylm.explain("runs/mine")[0]
        print(worst.row, worst.text)
    """

    step: int
    """The step, starting at 1."""
    row: str
    """File and line, such as `data.jsonl:57`. Uses the row number if the file has at most one line."""
    loss: float | None
    """Mean loss of its labels in nats, or the loss of the pair. None if it was not trained on."""
    text: str
    """The text as the model saw it, with ⟦ ⟧ around the trained tokens."""
    copies: int = 1
    """Number of rows with the same tokens."""
    reward: float | None = None
    """Reward of a rollout. None if it has none."""
    spans: Sequence[Span] = field(default=(), repr=False)
    """The segments of `text` without the markers, each flagged as trained or not."""


def explain_run(
    location: str | Path,
    *,
    step: int | None = None,
    row: str | None = None,
    count: int = 10,
    trust_remote_code: bool = False,
) -> list[ExplainedRow]:
    """Explains a step, a row or the whole run. See `raylm.explain`."""
    with open_existing_run(location) as run:
        return _explain(run, step, row, count, trust_remote_code)


def _explain(run: RunDir, step: int | None, row: str | None, count: int, trust_remote_code: bool) -> list[ExplainedRow]:
    run_dir = run.store
    if not (run_dir / CONFIG_FILE).is_file():
        raise RunDirError(str(run_dir), "contains no run.", "Pass a run directory, such as runs/mine.")
    stages = list_stages(run)
    records = read_trained_rows(run)
    if not stages:
        raise RunDirError(str(run_dir), "has no record of its rows.", "It hasn't completed a step.")
    config = run.read_settings()
    # A step of online training has no records if all its rollouts have the same reward.
    steps = [*records["step"].tolist(), *(line["step"] for line in read_metrics(run.path) if "train/loss" in line)]
    if not steps:
        raise RunDirError(str(run_dir), "hasn't completed a step yet.")
    if step is not None and not min(steps) <= step <= max(steps):
        raise RunDirError(str(run_dir), f"has no step {step}.", f"It has steps {min(steps)} to {max(steps)}.")
    if config.objective.is_online:
        explained = _explain_rollouts(_read_rollouts(run.rollouts, records), step, row, count)
    else:
        check_locations(run_dir, config.model, config.data.train)
        config = replace_model_trust(config, run, "explain", trust_remote_code=trust_remote_code)
        explained = _explain_rows(run, config, records, step, row, count)
    if not explained and row is None:
        raise RunDirError(str(run_dir), "has no record of these rows.")
    if not explained:
        raise DataError(str(row), "was not used in training.", f"See rejected.jsonl and data.json in {run_dir}.")
    return explained


def _explain_rows(
    run: RunDir, config: TrainConfig, records: np.ndarray, step: int | None, row: str | None, count: int
) -> list[ExplainedRow]:
    paths = list_row_files(run)
    origins = records["row"]
    copies = [1] * len(records)
    if row is not None:
        name, _, number = row.rpartition(":")
        files = [index for index, path in enumerate(paths) if _matches_file(name, path)]
        if not files or not number.isdecimal():
            (example,) = format_row_names(run, origins[:1])
            raise DataError(row, "is not a row of this run.", f"Use FILE:LINE, such as {example}.")
        chosen = records[np.isin(origins["file"], files) & (get_row_numbers(origins) == int(number))]
    elif step is not None:
        chosen = records[records["step"] == step]
        chosen = sort_by_loss(chosen)[:count]
    else:
        outliers = find_outlier_rows(run, count)
        chosen = np.array([outlier.record for outlier in outliers])
        copies = [outlier.copies for outlier in outliers]
    spans_by_row = _read_spans(run, config, paths, chosen["row"])
    explained = []
    for record, name, num_copies in zip(chosen, format_row_names(run, chosen["row"]), copies, strict=False):
        spans = spans_by_row.get(record["row"].tobytes(), [_CHANGED])
        loss = float(record["loss"])
        explained.append(ExplainedRow(int(record["step"]), name, loss, format_spans(spans), num_copies, spans=spans))
    return explained


def _read_spans(run: RunDir, config: TrainConfig, paths: Sequence[str], rows: np.ndarray) -> dict[bytes, list[Span]]:
    """Reads and tokenizes rows again. Returns their texts by their records, if their tokens or the whole dataset's text
    are still the same."""
    locate_model(config.model.path)
    trained = open_training_rows(run, config, locate_tokenizer(config.model), "data.train")
    dataset = trained.dataset
    texts = dict[bytes, list[Span]]()
    has_same_text = cache(partial(_has_same_text, trained, read_attempts(run.path)[-1].datasets))
    names = list(name_files(dataset.files))
    for number, name in enumerate(names):
        wanted = rows[[_is_same_file(paths[file_number], name, names) for file_number in rows["file"]]]
        raw_rows = trained.read_raw_rows(number, set(wanted["index"].tolist()))
        for line in dataset.tokenize((number, raw) for raw in raw_rows).to_pylist():
            for origin in wanted[wanted["index"] == line["index"]]:
                if origin["digest"] == line["digest"] % 2**32 or (origin.tobytes() not in texts and has_same_text()):
                    texts[origin.tobytes()] = _decode_spans(line, dataset.tokenizer)
    return texts


def _has_same_text(trained: TrainingRows, recorded: Sequence[DatasetRecord]) -> bool:
    dataset = trained.dataset
    with tempfile.TemporaryDirectory() as scratch:  # a stranger's run mustn't choose where the rows are copied
        source = PieceSource.open(dataset.with_settings(cache=False), Path(scratch))
        pieces = source.list_pieces(may_use_ray=False, kept=trained.kept)
    return all(
        index in trained.digests or source.digest_source(pieces, index).startswith(one.digest or "?")
        for index, one in enumerate(recorded)
    )


def _is_same_file(recorded: str, path: str, paths: Sequence[str]) -> bool:
    """Returns whether one of a dataset's `paths` is a recorded file. If that has moved, its name has to do."""
    return path == recorded if recorded in paths else Path(recorded).name == Path(path).name


def _decode_spans(line: dict[str, Any], tokenizer: "PreTrainedTokenizerBase") -> list[Span]:
    """Returns the text of a tokenized row. A pair has two sequences."""
    parts = [slice(line["first"] or None)]
    if line["kind"] == PAIRS:
        parts.append(slice(line["first"], None))
    spans: list[Span] = []
    for part in parts:
        texts = decode_tokens(tokenizer, line["input_ids"][part])
        spans += [("\n", False), *join_spans(texts, line["loss_mask"][part])]
    return spans[1:]


def _matches_file(name: str, path: str) -> bool:
    """Returns whether a name that the user has typed means a file: its path, or the last parts of its path."""
    if name and path in (name, resolve_location(name)):
        return True
    return path.endswith(f"/{os.path.normpath(name)}")


@dataclass(frozen=True, slots=True)
class _RecordedRollout:
    """A recorded rollout, with the file and row number that its prompt came from."""

    path: str
    number: int
    explained: ExplainedRow


def _read_rollouts(folder: Path, records: np.ndarray) -> list[_RecordedRollout]:
    """Returns the rollouts of all steps in a folder.

    Args:
        records: The rows from `read_trained_rows`, which supply each rollout's loss.
    """
    positions = zip(records["row"]["file"].tolist(), records["row"]["index"].tolist(), strict=True)
    losses = dict(zip(positions, records["loss"].tolist(), strict=True))
    rollouts = []
    for line in _iterate_rollout_rows(folder):
        path = line["path"]
        number = line["row_number"]
        spans = [(f"{extract_prompt_text(line['prompt'])}\n", False), (line["text"], True)]
        explained = ExplainedRow(
            step=line["step"] + 1,
            row=f"{path.rpartition('/')[2]}:{number}",
            loss=losses.get((line["step"], line["number"])),
            text=format_spans(spans),
            spans=spans,
            reward=line["reward"] if math.isfinite(line["reward"]) else None,
        )
        rollouts.append(_RecordedRollout(path, number, explained))
    return rollouts


def _explain_rollouts(
    rollouts: Sequence[_RecordedRollout], step: int | None, row: str | None, count: int
) -> list[ExplainedRow]:
    """Explains online training. A whole run is explained by the prompts with the lowest mean rewards, after those whose
    rollouts never got one."""
    if step is not None:
        return [rollout.explained for rollout in rollouts if rollout.explained.step == step][:count]
    if row is not None:
        name, _, number = row.rpartition(":")
        return [
            rollout.explained
            for rollout in rollouts
            if str(rollout.number) == number and _matches_file(name, rollout.path)
        ]
    prompts: dict[tuple[str, int], list[ExplainedRow]] = {}
    for rollout in rollouts:
        prompts.setdefault((rollout.path, rollout.number), []).append(rollout.explained)
    means = []
    for explained in prompts.values():
        rewards = [rollout.reward for rollout in explained if rollout.reward is not None]
        means.append(replace(explained[-1], reward=fmean(rewards) if rewards else None))
    return sorted(means, key=lambda prompt: -math.inf if prompt.reward is None else prompt.reward)[:count]


def _iterate_rollout_rows(folder: Path) -> Iterator[dict[str, Any]]:
    """Yields the first row of each recorded rollout. Its key `number` is the position of the row in its step."""
    columns = ["step", "group", "sample", "path", "row_number", "prompt", "text", "reward"]
    for file in sorted(folder.glob("batch-*.feather")):
        table = read_rollout_table(file, columns)
        seen = set[tuple[int, int]]()
        for number, line in enumerate(table.to_pylist()):
            if (line["group"], line["sample"]) not in seen:  # a conversation can have several sequences
                seen.add((line["group"], line["sample"]))
                yield {**line, "number": number}


def extract_prompt_text(row: str) -> str:
    """Returns a prompt's last message, given the JSON in a generation batch's `prompt` column."""
    prompt = json.loads(row)["prompt"]
    return prompt if isinstance(prompt, str) else str(prompt[-1]["content"])
