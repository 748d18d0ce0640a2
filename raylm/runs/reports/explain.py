"""`raylm explain`: what a run has trained on in a step, when it has trained a row, and which rows it learned badly.

Needs the run directory and the data files, but no Ray and no model.
"""

import json
import math
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from raylm.config.objective import PAIRS
from raylm.config.train import TrainConfig
from raylm.data.preview import decode_tokens, mark_trained
from raylm.data.sources.readers import read_rows
from raylm.data.sources.resolve import list_files, name_files
from raylm.data.tokenization.pipeline import TokenizerSource, build_raw_table, build_row_tokenizer
from raylm.errors import DataError, RunDirError
from raylm.models.folder import resolve_model_folder
from raylm.runs.attempts import read_attempts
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

_ROW = re.compile(r": (?:(?:instance|row) (\d+))?(?: ?\(?line (\d+)\)?)?$")
"""The end of the place of a row (data/sources/readers.py)."""


@dataclass(frozen=True, slots=True)
class ExplainedRow:
    """A row in a step of a run, or one of the answers to it.

    step: from 1. row: file and line, such as `data.jsonl:57`; the number of the row if the file has no lines, or only
    one. loss: in nats, the mean over its labels, or that of the pair; None if it was not trained. text: as the model
    saw it, with ⟦ ⟧ around the trained tokens. copies: number of rows with the same tokens. reward: of an answer in
    online training; None if it has none.
    """

    step: int
    row: str
    loss: float | None
    text: str
    copies: int = 1
    reward: float | None = None


def explain_run(
    run_dir: Path, *, step: int | None = None, row: str | None = None, count: int = 10
) -> list[ExplainedRow]:
    """Explains a step, a row or the whole run. See `raylm.explain`."""
    if not (run_dir / CONFIG_FILE).is_file():
        raise RunDirError(str(run_dir), "contains no run.", "Give a run directory, such as runs/train.")
    run = RunDir(run_dir)
    stages = [stage for stage in list_stages(run) if not stage.attempt.is_session]
    records = read_trained_rows(run)
    has_session = any(attempt.is_session for attempt in read_attempts(run_dir))
    if has_session and (not stages or (step is not None and step not in records["step"])):
        problem = "has no record of these rows, because the rows of a session come from your program."
        raise RunDirError(str(run_dir), problem, "`Session.forward` returns the log-probabilities of any rows.")
    if not stages:
        raise RunDirError(
            str(run_dir), "has no record of its rows.", "It has taken no step, or is of an older version."
        )
    config = stages[-1].attempt.load_config()
    # A step of online training has no records if all its answers have the same reward.
    steps = [*records["step"].tolist(), *(line["step"] for line in read_metrics(run_dir) if "train/loss" in line)]
    if not steps:
        raise RunDirError(str(run_dir), "has taken no step yet.")
    if step is not None and not min(steps) <= step <= max(steps):
        raise RunDirError(str(run_dir), f"has no step {step}.", f"It has the steps {min(steps)} to {max(steps)}.")
    if config.objective.is_online:
        assert config.rollout is not None
        rounds = RunDir(Path(config.rollout.replay or run_dir)).rollouts
        found = _explain_answers(_read_answers(rounds, records), step, row, count)
    else:
        found = _explain_rows(run, config, records, step, row, count)
    if not found:
        raise DataError(str(row), "was not trained.", f"See rejected.jsonl and data.json in {run_dir}.")
    return found


def _explain_rows(
    run: RunDir, config: TrainConfig, records: np.ndarray, step: int | None, row: str | None, count: int
) -> list[ExplainedRow]:
    paths = list_row_files(run)
    places = records["row"]
    copies = [1] * len(records)
    if row is not None:
        name, _, number = row.rpartition(":")
        files = [place for place, path in enumerate(paths) if _names_file(name, path)]
        if not files or not number.isdecimal():
            (example,) = format_row_names(run, places[:1])
            raise DataError(row, "is not a row of this run.", f"Write FILE:LINE, such as {example}.")
        chosen = records[np.isin(places["file"], files) & (get_row_numbers(places) == int(number))]
    elif step is not None:
        chosen = records[records["step"] == step]
        chosen = sort_by_loss(chosen)[:count]
    else:
        loudest = find_outlier_rows(records, count)
        chosen = np.array([one.record for one in loudest])
        copies = [one.copies for one in loudest]
    texts = _read_texts(config, paths, chosen["row"])
    return [
        ExplainedRow(
            step=int(one["step"]),
            row=name,
            loss=float(one["loss"]),
            text=texts.get(one["row"].tobytes(), "(the file has changed: this row had other tokens)"),
            copies=number,
        )
        for one, name, number in zip(chosen, format_row_names(run, chosen["row"]), copies, strict=False)
    ]


def _read_texts(config: TrainConfig, paths: Sequence[str], rows: np.ndarray) -> dict[bytes, str]:
    """Reads and tokenizes rows again. Returns their texts by their records, if the tokens are still the same."""
    model = config.model
    source = TokenizerSource(
        resolve_model_folder(model.path, model.revision), model.path, model.revision, model.trust_remote_code
    )
    files = list_files(config.data.train)
    tokenizer = source.load()
    texts = dict[bytes, str]()
    rows_of = build_row_tokenizer(files, config.data, source, tokenizer)
    for number, (file, name) in enumerate(zip(files, name_files(files), strict=True)):
        wanted = rows[[paths[one] == name for one in rows["file"]]]
        left = set(wanted["index"].tolist())
        found = []
        for raw in read_rows(file.path, file.options) if left else ():
            if raw.index in left:
                found.append(raw)
                left.remove(raw.index)
            if not left:
                break
        for line in rows_of.tokenize(build_raw_table(number, found)).to_pylist():
            for one in wanted[wanted["index"] == line["index"]]:
                if one["digest"] == line["digest"] % 2**32:
                    parts = [
                        slice(line["first"] or None),
                        *([slice(line["first"], None)] if line["kind"] == PAIRS else []),
                    ]
                    texts[one.tobytes()] = "\n".join(
                        mark_trained(decode_tokens(tokenizer, line["input_ids"][part]), line["loss_mask"][part])
                        for part in parts
                    )
    return texts


def _names_file(name: str, path: str) -> bool:
    """Returns whether a name that the user has typed means a file: its path, or the last parts of its path."""
    if name and path in (name, str(Path(name).expanduser().resolve())):
        return True
    return path.endswith(f"/{os.path.normpath(name)}")


@dataclass(frozen=True, slots=True)
class _Answer:
    """A recorded answer. path, number: file and number of its prompt."""

    path: str
    number: int
    explained: ExplainedRow


def _read_answers(rounds: Path, records: np.ndarray) -> list[_Answer]:
    """Returns the answers of all recorded rounds. records: see `read_trained_rows`."""
    places = zip(records["row"]["file"].tolist(), records["row"]["index"].tolist(), strict=True)
    losses = dict(zip(places, records["loss"].tolist(), strict=True))
    answers = []
    for line in _round_lines(rounds):
        path, _, number = _ROW.sub(_number, line["location"]).rpartition(":")
        explained = ExplainedRow(
            step=line["step"] + 1,
            row=f"{path.rpartition('/')[2]}:{number}",
            loss=losses.get((line["step"], line["number"])),
            text=f"{_prompt_of(line['prompt'])}\n⟦{line['text']}⟧",
            reward=line["reward"] if math.isfinite(line["reward"]) else None,
        )
        answers.append(_Answer(path, int(number), explained))
    return answers


def _explain_answers(answers: Sequence[_Answer], step: int | None, row: str | None, count: int) -> list[ExplainedRow]:
    """Explains online training. A whole run is explained by the prompts with the lowest mean rewards, after those whose
    answers never got one."""
    if step is not None:
        return [answer.explained for answer in answers if answer.explained.step == step][:count]
    if row is not None:
        name, _, number = row.rpartition(":")
        return [
            answer.explained for answer in answers if str(answer.number) == number and _names_file(name, answer.path)
        ]
    prompts: dict[tuple[str, int], list[ExplainedRow]] = {}
    for answer in answers:
        prompts.setdefault((answer.path, answer.number), []).append(answer.explained)
    means = []
    for explained in prompts.values():
        rewards = [answer.reward for answer in explained if answer.reward is not None]
        means.append(replace(explained[-1], reward=fmean(rewards) if rewards else None))
    return sorted(means, key=lambda prompt: -math.inf if prompt.reward is None else prompt.reward)[:count]


def _round_lines(rounds: Path) -> Iterator[dict[str, Any]]:
    """Yields the answers of all steps. `number`: of the row in its step."""
    from pyarrow import feather

    for file in sorted(rounds.glob("batch-*.feather")):
        table = feather.read_table(file, columns=["step", "group", "sample", "location", "prompt", "text", "reward"])
        numbers = Counter[int]()
        known = set[tuple[int, int]]()
        for line in table.to_pylist():
            numbers[line["step"]] += 1
            if (line["group"], line["sample"]) not in known:  # a conversation can have several sequences
                known.add((line["group"], line["sample"]))
                yield {**line, "number": numbers[line["step"]] - 1}


def _number(place: re.Match[str]) -> str:
    """See `get_row_numbers`."""
    return f":{max(int(place[2] or 0), int(place[1] or -1) + 1)}"


def _prompt_of(row: str) -> str:
    prompt = json.loads(row)["prompt"]
    return prompt if isinstance(prompt, str) else str(prompt[-1]["content"])
