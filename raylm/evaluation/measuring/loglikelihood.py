"""Computes log-likelihoods for multiple-choice answers and for the assistant turns in dataset rows.

This module decides which tokens are scored, so they are the same wherever the model runs: in this process
(local_scorer.py) or behind a server (server_scorer.py).
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.data.batching.micro_batches import MicroBatch, PackingOptions, plan_micro_batches
from raylm.data.copies.columns import ColumnFilter
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.formats.reasoning import CompletionReader, close_reasoning
from raylm.data.tokenization.table import Example, TokenSequence
from raylm.evaluation.questions.tasks import Question, SourceRow, build_messages
from raylm.evaluation.results import RowResult
from raylm.utils.keys import compute_key

if TYPE_CHECKING:
    from raylm.data.tokenization.source import TokenizerSource

SHOWN_CHARS = 300
"""Number of leading characters from a row to include in its result."""
_OTHER_ANSWER = "(something else)"
_BRANCH_ROOM = 0.25
"""A micro-batch may be this much larger than the longest sequence, so a long question fits with all its choices."""


@dataclass(frozen=True, slots=True)
class Likelihood:
    """Log-likelihood of a sequence's scored tokens, in nats.

    For a reward model, `log_likelihood` holds the sequence's reward.

    Attributes:
        is_greedy: Every token was the model's top choice.
    """

    log_likelihood: float
    is_greedy: bool


class LoglikelihoodScorer(ABC):
    """Turns rows and questions into tokens, and their log-likelihoods into results. A subclass runs the model."""

    def __init__(self, config: EvaluateConfig, files: Sequence[SourceFile]) -> None:
        """Sets up scoring. `files` must include the files from every dataset."""
        self._config = config
        self._files = files
        self._packs_sequences = True
        self._shares_prefixes = False
        self._is_reward_model = False

    def score(self, task: TaskConfig | None, rows: Sequence[Any]) -> list[RowResult]:
        """Scores questions, or rows of a dataset if there is no task."""
        if task:
            return self.score_questions(task, rows)
        return self.score_pairs(rows) if rows[0].is_pair else self.score_rows(rows)

    def score_rows(self, rows: Sequence[SourceRow]) -> list[RowResult]:
        """Scores the assistant turns in dataset rows, using the same tokens and labels as training."""
        from raylm.data.problems import DROPPED_THINKING, OMITTED_TURNS
        from raylm.models.greedy import build_samples, split_last_turn

        sequences = self._tokenize_rows(rows)
        lines = {row.number: _start_line(row, self._show_row(row)) for row in rows}
        rows_by_id = {row.number: row for row in rows}
        sample_turns = {}
        ids_by_row: dict[int, list[int]] = {}
        scored_sequences = []
        scored_lines = []
        for sequence in sequences:
            line = lines[sequence["index"]]
            problem = "is a preference pair." if sequence["first"] else sequence["problem"]
            if problem:
                line |= {"error": problem, "error_kind": sequence["reason"] or "malformed"}
                continue
            omitted = sequence["omitted"] or ()
            if OMITTED_TURNS in omitted:  # a model with a longer context would be scored on more of the row
                line |= {"error": f"has turns beyond max_seq_len={self._max_seq_len}.", "error_kind": "too_long"}
            if any(part.startswith(DROPPED_THINKING) for part in omitted):
                line["drops_thinking"] = True
            ids = np.array(sequence["input_ids"], np.int32)
            mask = np.array(sequence["loss_mask"], bool)
            has_prompt = not mask[1:].all()
            if line["id"] in ids_by_row and not has_prompt:
                line.setdefault("split_at_bytes", []).append(line["bytes"])
            elif has_prompt or not self._is_document(rows_by_id[line["id"]]):
                line["loss_on"] = self._config.loss_on
            tokens = TokenSequence(ids, mask, tuple(sequence["images"] or ()))
            scored_ids = tokens.input_ids[tokens.loss_mask]
            ids_by_row.setdefault(line["id"], []).extend(scored_ids.tolist())
            line["bytes"] += len(self._tokenizer.decode(scored_ids, skip_special_tokens=True).encode())
            scored_sequences.append(tokens)
            scored_lines.append(line)
            parts = None if tokens.images else split_last_turn(ids, mask)
            if parts and rows_by_id[line["id"]].is_sampled:
                sample_turns[line["id"]] = parts
        for line, likelihood in zip(scored_lines, self._compute_likelihoods(scored_sequences), strict=True):
            line["nats"] -= likelihood.log_likelihood
        for number, row_ids in ids_by_row.items():
            lines[number] |= self._describe_tokens(row_ids)
        samples = build_samples(self._generate, self._tokenizer, sample_turns.values(), self._completion_reader.show)
        for number, sample in zip(sample_turns, samples, strict=True):
            lines[number] |= {
                "prompt": sample["prompt"],
                "expected": sample["expected"],
                "answer": sample["completion"],
            }
        return list(lines.values())

    def score_pairs(self, rows: Sequence[SourceRow]) -> list[RowResult]:
        """Scores preference pairs as two-choice questions, using the same tokens as training."""
        from raylm.models.greedy import decode_prompts

        lines: dict[int, RowResult] = {row.number: {"id": row.number} for row in rows}
        pairs = {}
        for sequence in self._tokenize_rows(rows):
            boundary = sequence["first"]
            if sequence["problem"] or sequence["images"] or not boundary:
                problem = sequence["problem"] or "is not a text-only preference pair."
                lines[sequence["index"]] |= {"error": problem, "error_kind": sequence["reason"] or "malformed"}
                continue
            ids = np.split(np.array(sequence["input_ids"], np.int32), [boundary])
            masks = np.split(np.array(sequence["loss_mask"], bool), [boundary])
            pairs[sequence["index"]] = list(map(TokenSequence, ids, masks))
        scores = iter(self._compute_likelihoods([side for pair in pairs.values() for side in pair]))
        for row in rows:
            if pair := pairs.get(row.number):
                lines[row.number] |= self._rank_pair(row, pair, [next(scores).log_likelihood for _ in pair])
        prompts = [chosen.input_ids[: chosen.loss_mask.argmax()] for chosen, _ in pairs.values()]
        for number, prompt in zip(pairs, decode_prompts(prompts, self._tokenizer), strict=True):
            lines[number]["prompt"] = prompt
        return list(lines.values())

    def score_questions(self, task: TaskConfig, questions: Sequence[Question]) -> list[RowResult]:
        """Chooses an answer to each question."""
        encoded = [self._encode(task, question) for question in questions]
        fitting = [pairs for pairs in encoded if self._check_length(pairs) is None]
        scores = iter(self._compute_likelihoods([_build_sequence(*pair) for pairs in fitting for pair in pairs]))
        lines: list[RowResult] = []
        for question, pairs in zip(questions, encoded, strict=True):
            if problem := self._check_length(pairs):
                lines.append({"id": question.id, "error": problem, "error_kind": "too_long"})
                continue
            _, scored_ids = pairs[question.expected]
            likelihoods = [next(scores) for _ in pairs]
            lines.append(_choose_answer(task, question, likelihoods) | self._describe_tokens(scored_ids.tolist()))
        return lines

    @abstractmethod
    def _score_micro_batches(
        self, sequences: Sequence[TokenSequence], micro_batches: Sequence[MicroBatch]
    ) -> Iterable[list[Likelihood]]:
        """Returns the likelihoods of each micro-batch's members."""

    @abstractmethod
    def _generate(self, prompts: Sequence[np.ndarray], ends: set[int]) -> list[np.ndarray]:
        """Returns token IDs for a short greedy completion of each prompt, stopping at any token in `ends`."""

    def _use_tokenizer(self, source: "TokenizerSource", max_seq_len: int, *, needs_chat: bool, text_only: bool) -> None:
        """Loads the model's tokenizer and chat template.

        Args:
            needs_chat: Whether a task needs the chat template.
            text_only: Whether to reject rows with images.

        Raises:
            ModelError: One of them can't be used.
        """
        from raylm.data.templates.resolve import (
            AUTO,
            PLAIN_PRESET,
            find_reasoning_markers,
            load_chat_template,
            warn_about_unknown_variables,
        )
        from raylm.models.tokenizer import detect_added_bos

        config = self._config
        data = DataConfig(
            train=config.data or "none",
            template=config.template,
            fallback_template=config.fallback_template or PLAIN_PRESET,
            chat_template_kwargs=config.chat_template_kwargs,
            role_map=config.role_map,
            system=config.system,
            loss_on=config.loss_on,
            allow_special_tokens=config.allow_special_tokens,
            max_seq_len=max_seq_len,
        )
        source = replace(source, text_only=text_only, allows_fallback=not self._is_reward_model)
        self._dataset = FileDataset(tuple(self._files), data, model=source)
        self._tokenizer = self._dataset.tokenizer
        warn_about_unknown_variables(config.template, self._tokenizer, source.name, config.chat_template_kwargs)
        self._bos = detect_added_bos(self._tokenizer)
        self._template = None
        if needs_chat:
            self._template = load_chat_template(
                config.template, self._tokenizer, source.name, config.chat_template_kwargs, config.fallback_template
            )
        markers = find_reasoning_markers(AUTO, self._tokenizer, source.name, config.chat_template_kwargs)
        self._completion_reader = CompletionReader(self._tokenizer, markers)
        self._max_seq_len = max_seq_len
        self._dataset.check_template()

    def _tokenize_rows(self, rows: Sequence[SourceRow]) -> list[dict[str, Any]]:
        return list(self._dataset.tokenize((row.file, replace(row.raw, index=row.number)) for row in rows).to_pylist())

    def _show_row(self, row: SourceRow) -> str:
        """Returns the beginning of a row without its unused columns, for its result."""
        column_filter = ColumnFilter((self._dataset.make_reader(row.file),))
        return (column_filter.apply(row.raw).text or "")[:SHOWN_CHARS]

    def _rank_pair(self, row: SourceRow, pair: Sequence[TokenSequence], scores: Sequence[float]) -> RowResult:
        """Returns a pair's result. The chosen side comes first, and a tie counts as wrong."""
        chosen, rejected = scores
        ids = [side.input_ids[side.loss_mask].tolist() for side in pair]
        choices = self._tokenizer.batch_decode(ids, skip_special_tokens=True)
        line: RowResult = {
            "question": self._show_row(row),
            "choices": choices,
            "expected": 0,
            "answer": 0 if chosen > rejected else 1,
            "correct": chosen > rejected,
        }
        if self._is_reward_model:
            return line | {"margin": chosen - rejected}
        loss: RowResult = {"log_likelihoods": scores, "nats": -chosen, "bytes": len(choices[0].encode())}
        return line | loss | self._describe_tokens(ids[0])

    def _encode(self, task: TaskConfig, question: Question) -> list[tuple[np.ndarray, np.ndarray]]:
        """Returns the tokens of the prompt and of the completion for each choice.

        Both are encoded as one text, as a model reads them. The completion has the tokens after the prompt's own.
        """
        pairs = []
        for prompt, completion in zip(question.prompts, question.completions, strict=True):
            if self._template and task.chat:
                messages = build_messages(prompt, self._config.system)
                prefill = messages[-1]["content"] if messages[-1]["role"] == "assistant" else None
                prompt = self._template.render_prompt({"messages": messages if prefill is None else messages[:-1]})
                prompt = close_reasoning(prompt, self._template.reasoning_markers) + (prefill or "")
            else:
                assert isinstance(prompt, str), "only tasks in the chat format have messages"
                prompt_end = len(prompt.rstrip())  # tokens contain the space before a word
                prefix = self._bos or ""
                if not prefix and not prompt_end:  # the first token of the completion needs a token before it
                    prefix = self._tokenizer.bos_token or self._tokenizer.eos_token
                completion = prompt[prompt_end:] + completion
                prompt = prefix + prompt[:prompt_end]
            prompt_ids, all_ids = self._tokenizer([prompt, prompt + completion], add_special_tokens=False)["input_ids"]
            boundary = min(len(prompt_ids), len(all_ids) - 1)  # the completion can merge with the prompt's last token
            pairs.append((np.array(prompt_ids[:boundary], np.int32), np.array(all_ids[boundary:], np.int32)))
        return pairs

    def _is_document(self, row: SourceRow) -> bool:
        parsed = self._dataset.parse(row.file, row.raw)
        return parsed.kind in ("text", "tokens")

    def _describe_tokens(self, ids: list[int]) -> RowResult:
        """Returns the number of scored tokens, and a digest that shows whether another model has the same ones."""
        return {"tokens": len(ids), "token_digest": compute_key(ids, self._tokenizer.convert_ids_to_tokens(ids))}

    def _check_length(self, pairs: Sequence[tuple[np.ndarray, np.ndarray]]) -> str | None:
        longest = max(len(prompt_ids) + len(completion_ids) for prompt_ids, completion_ids in pairs)
        limit = self._max_seq_len
        if longest > limit:
            return f"has {longest} tokens, more than max_seq_len={limit}."
        return None

    def _compute_likelihoods(self, sequences: Sequence[TokenSequence]) -> list[Likelihood]:
        """Returns the likelihood of each sequence's scored tokens (`loss_mask`)."""
        micro_batches = self._plan_micro_batches(sequences)
        results: dict[int, Likelihood] = {}
        for planned, likelihoods in zip(
            micro_batches, self._score_micro_batches(sequences, micro_batches), strict=True
        ):
            results.update(zip(planned.members.tolist(), likelihoods, strict=True))
        return [results[index] for index in range(len(sequences))]

    def _plan_micro_batches(self, sequences: Sequence[TokenSequence]) -> list[MicroBatch]:
        """Long sequences get their own micro-batches, because LongRoPE scales all positions by the longest sequence."""
        from raylm.objectives.roles import MAX_FORWARD_TOKENS

        examples = [Example([part.input_ids], int(part.loss_mask.sum()), bool(part.images)) for part in sequences]
        lengths = np.array([example.num_tokens for example in examples])
        is_long = lengths > MAX_FORWARD_TOKENS
        long_limit = min(self._max_seq_len, int(lengths.max(initial=0) * (1 + _BRANCH_ROOM)))
        micro_batches = []
        for indices, limit in ((np.flatnonzero(~is_long), MAX_FORWARD_TOKENS), (np.flatnonzero(is_long), long_limit)):
            options = PackingOptions(limit if self._packs_sequences else 1, self._shares_prefixes)
            planned = plan_micro_batches([examples[index] for index in indices], options)
            micro_batches += [each._replace(members=indices[each.members]) for each in planned if len(each.members)]
        return micro_batches


def _choose_answer(task: TaskConfig, question: Question, likelihoods: Sequence[Likelihood]) -> RowResult:
    """Returns the result of a question: the choice with the highest log-likelihood, and whether it is correct.

    A lone choice is the answer only if the model would write it. Scoring doesn't reveal what it would write instead.
    """
    values = [likelihood.log_likelihood for likelihood in likelihoods]
    sizes = [len(choice) if task.per_character else 1 for choice in question.choices]
    best = max(range(len(values)), key=lambda index: values[index] / sizes[index])
    answer = best if len(values) > 1 or likelihoods[0].is_greedy else _OTHER_ANSWER
    return {
        "id": question.id,
        "question": question.text,
        "choices": question.choices,
        "expected": question.expected,
        "answer": answer,
        "correct": answer == question.expected,
        "log_likelihoods": values,
        "nats": -values[question.expected],
        "bytes": len(question.completions[question.expected].encode()),
    }


def _start_line(row: SourceRow, shown: str) -> RowResult:
    """Returns the result of a dataset row before its assistant turns are scored."""
    return {"id": row.number, "question": shown, "nats": 0.0, "tokens": 0, "bytes": 0}


def _build_sequence(prompt_ids: np.ndarray, completion_ids: np.ndarray) -> TokenSequence:
    """Returns a sequence in which the tokens of the completion are scored."""
    return TokenSequence(
        np.concatenate([prompt_ids, completion_ids]), np.repeat([False, True], [len(prompt_ids), len(completion_ids)])
    )
