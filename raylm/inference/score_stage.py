"""Finds the completions in batches of rows, and scores them with a reward model."""

import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raylm.config.data import DataConfig
from raylm.config.score import ScoreConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import RawRow
from raylm.data.formats.content import load_row, parse_container
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.reasoning import get_final_answer
from raylm.data.formats.renaming import rename_columns
from raylm.data.formats.tool_calls import get_call_turn
from raylm.data.problems import RowProblem, as_row_problem
from raylm.data.prompts import parse_completions, reject_empty_prompt
from raylm.data.schema import build_conversation, format_as_text, parse_messages
from raylm.inference.answers import Line, ResultBatch
from raylm.inference.batches import InputRow, RowBatch
from raylm.inference.stage import Stage

if TYPE_CHECKING:
    from raylm.objectives.roles import ModelUse

_RESULT_FIELDS = ("score", "scores", "error", "error_kind")
_ANSWERED_COLUMNS = {"messages", "prompt", "system", "tools", "answer", "answers"}
"""The columns that are scored in a dataset that has answers next to its prompts."""


class ScoreStage(Stage):
    """The Ray Data actor with a reward model."""

    def __init__(self, config: ScoreConfig, use: "ModelUse", files: Sequence[SourceFile], use_gpu: bool) -> None:
        super().__init__(lambda: BatchScorer(config, use, files, use_gpu).score)


class BatchScorer:
    """Loads a reward model and scores batches of rows. Raises ModelError if the model can't be loaded."""

    def __init__(self, config: ScoreConfig, use: "ModelUse", files: Sequence[SourceFile], use_gpu: bool) -> None:
        import torch

        from raylm.objectives.reward_scoring import RewardModel

        data_config = DataConfig(
            train=config.data,
            template=config.template,
            chat_template_kwargs=config.chat_template_kwargs,
            role_map=config.role_map,
        )
        self._files = files
        self._role_map = config.role_map
        device = torch.device("cuda" if use_gpu else "cpu")
        self._model = RewardModel(use, data_config, files, device, config.precision)

    def close(self) -> None:
        """Frees the model."""
        del self._model

    def score(self, batch: RowBatch) -> ResultBatch:
        """Returns a batch's rows with their scores. Raises ModelError if the model overflows."""
        start_time = time.monotonic()
        raw_rows = [InputRow(*raw) for raw in batch["rows"]]
        rows = [(_rename_clashes(raw.read_values()), self._tokenize_row(batch["file"], raw)) for raw in raw_rows]
        sequences = [tokens for _, completions in rows if isinstance(completions, list) for tokens in completions]
        scores = iter(self._model.score(sequences))
        lines = []
        failed = Counter[str]()
        for row, completions in rows:
            if isinstance(completions, RowProblem):
                failed[completions.reason.value] += 1
                lines.append({**row, "error": str(completions), "error_kind": completions.reason.value})
                continue
            values = [next(scores) for _ in completions]
            if not all(map(math.isfinite, values)):
                raise self._model.non_finite_error
            if len(values) == 1:
                lines.append({**row, "score": values[0]})
            else:
                lines.append({**row, "scores": values})
        return {
            "file": batch["file"],
            "num_rows": batch["num_rows"],
            "start": batch["start"],
            "stop": batch["start"] + len(rows),
            "rows": lines,
            "failed": failed,
            "cut_off": {},
            "completions": len(sequences),
            "prompt_tokens": sum(map(len, sequences)),
            "tokens": 0,
            "seconds": time.monotonic() - start_time,
        }

    def _tokenize_row(self, file: int, raw: RawRow) -> list[list[int]] | RowProblem:
        """Returns the tokens of each completion, or the problem with the row."""
        try:
            if raw.text is None:
                raise RowProblem(raw.problem)
            sequences = []
            for completion in _parse_row(raw, self._files[file], self._role_map):
                if completion.kind == "conversation":
                    reject_empty_prompt(completion.fields["messages"])
                sequences.append(self._model.encode(completion, file))
            if (length := max(map(len, sequences), default=0)) > self._model.max_seq_len:
                raise RowProblem(f"has {length} tokens, more than max_seq_len={self._model.max_seq_len}.")
            return sequences
        except Exception as error:
            return as_row_problem(error)


def select_scores(line: Line) -> Line:
    """Returns the fields of an output line that don't come from its input row."""
    scores: Line = {name: line[name] for name in ("score", "scores") if name in line}
    return scores or {"score": None, "error": line["error"], "error_kind": line["error_kind"]}


def _rename_clashes(row: Line) -> Line:
    """A result keeps its name, so an input column with the same one gets a prefix."""

    def rename(name: str) -> str:
        while name in row:
            name = f"input_{name}"
        return name

    return {rename(name) if name in _RESULT_FIELDS else name: value for name, value in row.items()}


def _parse_row(raw: RawRow, file: SourceFile, role_map: Mapping[str, str]) -> list[ParsedRow]:
    return parse_answered_row(raw, file) or parse_completions(raw, file, role_map)


def parse_answered_row(raw: RawRow, file: SourceFile) -> list[ParsedRow]:
    """Like `_parse_generated_row`, but a dataset with answers next to its prompts gets its `columns` and checks."""
    row = load_row(raw.text or "", plain=file.options.plain)
    if not isinstance(row, dict) or not {"messages", "prompt"} & row.keys():
        return []
    if "completion" in row or "completions" in row:  # raylm generate has checked its other columns
        return _parse_generated_row(row)
    ignored = tuple(row.keys() - _ANSWERED_COLUMNS)
    chats = [replace(chat, ignored_columns=ignored) for chat in _parse_generated_row(rename_columns(row, file.columns))]
    if chats:
        file.check_late_content(chats[0], row)
    return chats


def _list_completions(row: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the completions in a row of `raylm generate`, or in the column `answer` or `answers` of a dataset.

    Returns none for a prompt-completion dataset, which also has the column `completion`, but is parsed as in training.
    """
    if "completion" in row and ("finish_reason" in row or "error_kind" in row):
        return [row]
    completions = row.get("completions")
    if isinstance(completions, list) and all(isinstance(item, dict) and "completion" in item for item in completions):
        return completions
    answers = [row] if "answer" in row else parse_container(row.get("answers") or [])
    listed = answers if isinstance(answers, list) else [answers]
    lines = [answer if isinstance(answer, dict) else {"answer": answer} for answer in listed]
    return [
        {**line, "completion": None if line.get("answer") is None else format_as_text(line["answer"])} for line in lines
    ]


def _parse_generated_row(row: Any) -> list[ParsedRow]:
    """Returns a conversation for each completion in a row of `raylm generate`, without thinking; none for other
    rows."""
    if not isinstance(row, dict) or not {"messages", "prompt"} & row.keys():
        return []
    completions = _list_completions(row)
    texts = [get_final_answer(completion) for completion in completions]
    if not texts:
        return []
    if None in texts:
        raise RowProblem(f"has no completion: {row.get('error', 'no reason given')}")
    prompt = row["messages"] if "messages" in row else row["prompt"]
    history = parse_messages([{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt, {})
    if history and history[-1]["role"] == "assistant" and "prompt_tokens" not in row:
        remedy = "Remove the one that you don't want to score, or score a .jsonl output of raylm generate."
        raise RowProblem("has an answer at the end of its messages, and another next to them.", remedy)
    turns = [
        get_call_turn(completion) or {"role": "assistant", "content": text or ""}
        for completion, text in zip(completions, texts, strict=True)
    ]
    chats = [build_conversation([*history, turn], row) for turn in turns]
    return [ParsedRow("conversation", chat, has_text_prompt=isinstance(prompt, str)) for chat in chats]
