"""Log-likelihoods of the choices of questions, and of the assistant turns in dataset rows.

Sequences are packed without padding, as in training. The choices of a question share its text, so the text is computed
only once (objectives/shared_prefix.py). Only scored tokens reach the output layer.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.config.shared import ModelConfig
from raylm.data.batching.packing import pack_best_fit
from raylm.data.sources.resolve import SourceFile
from raylm.data.templates.reasoning import CompletionReader, close_reasoning
from raylm.data.tokenization.encoder import TokenSequence
from raylm.engines.precision import find_probe
from raylm.evaluation.tasks import Question, SourceRow, build_messages
from raylm.inference.result_log import Line
from raylm.utils.formatting import format_percent

if TYPE_CHECKING:
    import torch
    from torch import Tensor
    from transformers import PreTrainedModel

    from raylm.data.batching.batch import PackedBatch
    from raylm.objectives.module import LossModule

logger = logging.getLogger(__name__)

CHUNK_TOKENS = 512
"""Number of scored tokens whose logits exist at the same time."""
SHOWN_CHARS = 300
"""Length of the beginning of a dataset row in its result."""

Group = Sequence[TokenSequence]
"""Sequences with tokens to score (`loss_mask`), such as a question with each of its choices."""


@dataclass(frozen=True, slots=True)
class Likelihood:
    """Log-likelihood of the scored tokens of a sequence, in nats. is_greedy: each of them is the most likely one."""

    log_likelihood: float
    is_greedy: bool


class LoglikelihoodScorer:
    """A model that scores rows and questions."""

    def __init__(self, config: EvaluateConfig, files: Sequence[SourceFile], *, needs_gpu: bool = False) -> None:
        """files: files of all datasets. needs_gpu: whether Ray has reserved a GPU for this process."""
        import torch

        self._config = config
        self._files = files
        self._needs_gpu = needs_gpu
        self._device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        self._module: LossModule | None = None
        self._run: Callable[[PackedBatch], Any] | None = None

    def load(self, folder: str, needs_chat: bool) -> None:
        """Loads a model in place of the previous one. needs_chat: whether a task needs the chat template.

        Raises ModelError, if possible before reading the weights, and ClusterError if the GPU cannot be used.
        """
        from raylm.objectives.load import freeze_model, load_checked
        from raylm.objectives.roles import make_command_model_use
        from raylm.utils.device import check_gpu

        if self._needs_gpu:
            check_gpu("raylm evaluate")
        model_config = ModelConfig(path=folder)
        self.load_tokenizer(model_config, needs_chat)
        precision = choose_precision(self._config.precision, folder, self._device)
        # Frees the memory of the previous model, to which both refer.
        self._module = None
        self._run = None
        use = make_command_model_use(model_config, self._config.max_seq_len, scores=False)
        module = load_checked(use, self._device, precision, lambda model: freeze_model(model, precision)).module
        self.use_module(module, module, precision, self._device)

    def load_tokenizer(self, model_config: ModelConfig, needs_chat: bool) -> None:
        """Checks the configuration of a model, and loads its tokenizer and chat template. Raises ModelError."""
        from raylm.data.batching.prefetch import BatchReader
        from raylm.data.templates.resolve import find_reasoning_markers, load_chat_template
        from raylm.data.tokenization.row_renderer import detect_added_bos
        from raylm.data.tokenization.source import build_row_tokenizer
        from raylm.models.rope import get_max_positions
        from raylm.objectives.load import check_model_use, locate_tokenizer
        from raylm.objectives.roles import MAX_FORWARD_TOKENS, make_command_model_use

        config = self._config
        pretrained_config = check_model_use(make_command_model_use(model_config, config.max_seq_len, scores=False))
        source = locate_tokenizer(model_config)
        self._tokenizer = source.load()
        self._bos = detect_added_bos(self._tokenizer)
        self._template = None
        if needs_chat:
            self._template = load_chat_template(
                config.template, self._tokenizer, source.name, config.chat_template_kwargs
            )
        markers = find_reasoning_markers([], self._tokenizer, model_config.path, config.chat_template_kwargs)
        self._completion_reader = CompletionReader(self._tokenizer, markers)
        self._max_seq_len = config.max_seq_len or get_max_positions(pretrained_config) or MAX_FORWARD_TOKENS
        data = DataConfig(
            train=config.data or "none",
            template=config.template,
            chat_template_kwargs=config.chat_template_kwargs,
            role_map=config.role_map,
            system=config.system,
            max_seq_len=self._max_seq_len,
        )
        self._row_tokenizer = build_row_tokenizer(self._files, data, source, self._tokenizer)
        self._image_reader = BatchReader(model_config)

    def use_module(
        self, module: "LossModule", forward: Callable[["PackedBatch"], Any], precision: str, device: "torch.device"
    ) -> None:
        """Uses a model that is already loaded, such as one in training. forward: runs the module on a batch."""
        self._module = module
        self._run = forward
        self._precision = precision
        self._device = device

    def score(self, task: TaskConfig | None, rows: Sequence[Any]) -> list[Line]:
        """Scores questions, or rows of a dataset if there is no task."""
        return self.score_questions(task, rows) if task else self.score_rows(rows)

    def score_rows(self, rows: Sequence[SourceRow]) -> list[Line]:
        """Scores the assistant turns of dataset rows, with the tokens and labels of training."""
        import pyarrow as pa

        from raylm.data.sources.raw_tables import build_raw_table
        from raylm.models.greedy import generate_greedy_completions, split_last_turn
        from raylm.utils.device import autocast

        raw = [build_raw_table(row.file, [replace(row.raw, index=row.number)]) for row in rows]
        sequences = self._row_tokenizer.tokenize(pa.concat_tables(raw)).to_pylist()
        lines = {row.number: _start_line(row) for row in rows}
        sampled_ids = {row.number for row in rows if row.is_sampled}
        sample_turns = {}
        groups = []
        group_lines = []
        for sequence in sequences:
            line = lines[sequence["index"]]
            problem = "is a preference pair." if sequence["first"] else sequence["problem"]
            if problem:
                line |= {"error": problem, "error_kind": sequence["reason"] or "malformed"}
                continue
            ids = np.array(sequence["input_ids"], np.int32)
            mask = np.array(sequence["loss_mask"], bool)
            tokens = TokenSequence(ids, mask, tuple(sequence["images"] or ()))
            scored_ids = tokens.input_ids[tokens.loss_mask]
            line["tokens"] += len(scored_ids)
            line["bytes"] += len(self._tokenizer.decode(scored_ids, skip_special_tokens=True).encode())
            groups.append([tokens])
            group_lines.append(line)
            parts = None if tokens.images else split_last_turn(ids, mask)
            if parts and line["id"] in sampled_ids:
                sample_turns[line["id"]] = parts
        for line, (likelihood,) in zip(group_lines, self._compute_likelihoods(groups), strict=True):
            line["nats"] -= likelihood.log_likelihood
        assert self._module is not None
        with autocast(self._precision, self._device):
            samples = generate_greedy_completions(
                self._module.model, self._tokenizer, sample_turns.values(), self._completion_reader.show
            )
        for number, sample in zip(sample_turns, samples, strict=True):
            lines[number] |= {
                "prompt": sample["prompt"],
                "expected": sample["expected"],
                "answer": sample["completion"],
            }
        return list(lines.values())

    def score_questions(self, task: TaskConfig, questions: Sequence[Question]) -> list[Line]:
        """Chooses an answer to each question."""
        encoded = [self._encode(task, question) for question in questions]
        fitting = [pairs for pairs in encoded if self._check_length(pairs) is None]
        scores = iter(self._compute_likelihoods([[_build_sequence(*pair) for pair in pairs] for pairs in fitting]))
        lines = []
        for question, pairs in zip(questions, encoded, strict=True):
            if problem := self._check_length(pairs):
                lines.append({"id": question.id, "error": problem, "error_kind": "too_long"})
                continue
            num_tokens = len(pairs[question.expected][1])
            lines.append({**_choose_answer(task, question, next(scores)), "tokens": num_tokens})
        return lines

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

    def _check_length(self, pairs: Sequence[tuple[np.ndarray, np.ndarray]]) -> str | None:
        longest = max(len(prompt_ids) + len(completion_ids) for prompt_ids, completion_ids in pairs)
        limit = self._max_seq_len
        if longest > limit:
            return f"has {longest} tokens, more than max_seq_len={limit}."
        return None

    def _compute_likelihoods(self, groups: Sequence[Group]) -> list[list[Likelihood]]:
        """Returns the likelihood of each sequence in each group."""
        from raylm.objectives.roles import MAX_FORWARD_TOKENS

        lengths = np.array([sum(len(part.input_ids) for part in group) for group in groups], np.int64)
        results: list[list[Likelihood]] = [[] for _ in groups]
        for members in pack_best_fit(lengths, max(MAX_FORWARD_TOKENS, int(lengths.max(initial=0)))):
            scored = iter(self._forward([groups[index] for index in members]))
            for index in members:
                results[index] = [next(scored) for _ in groups[index]]
        return results

    def _forward(self, groups: Sequence[Group]) -> list[Likelihood]:
        """Returns the likelihoods of all sequences, from one forward pass."""
        import torch

        from raylm.data.batching.batch import collate
        from raylm.utils.device import autocast

        assert self._module is not None
        assert self._run is not None
        parts = [part for group in groups for part in group]
        batch = collate([part.input_ids for part in parts], [part.loss_mask for part in parts])
        images = [image for part in parts for image in part.images]
        pixels = self._image_reader.load_pixels(images)
        batch = replace(batch, group_sizes=tuple(map(len, groups)), images=pixels).to(self._device)
        with torch.no_grad(), autocast(self._precision, self._device), self._module.override_objective(_score_tokens):
            log_probs, is_best = self._run(batch)
        counts = [int(part.loss_mask[1:].sum()) for part in parts]  # nothing predicts the first token
        return [
            Likelihood(float(values.sum()), bool(best.all()))
            for values, best in zip(log_probs.split(counts), is_best.split(counts), strict=True)
        ]


def choose_precision(setting: str, folder: str, device: "torch.device") -> str:
    """Returns the precision for scoring a model. With `auto`, it is not one that would round its training away."""
    from raylm.utils.device import resolve_precision

    precision = resolve_precision(setting, device)
    probe = find_probe(folder)
    if not (probe and probe.loses_change_in(precision)):
        return precision
    if setting == "auto":  # the files have this type, so their weights need no more memory
        return "fp16" if device.type == "cuda" and not probe.loses_change_in("fp16") else "fp32"
    percent = format_percent(probe.dtype_ratios[precision])
    logger.warning("%s: bf16 keeps only %s of the training's change. Set precision=auto.", folder, percent)
    return precision


def _score_tokens(model: "PreTrainedModel", hidden: "Tensor", batch: "PackedBatch") -> tuple["Tensor", "Tensor"]:
    """Returns the log-probability of each label of a batch, and whether it is the most likely token."""
    import torch

    from raylm.models.structure import get_output_layer
    from raylm.objectives.cross_entropy import compute_logits, find_labeled_positions

    head = get_output_layer(model)
    labeled = find_labeled_positions(batch.labels, batch.loss_tokens)
    log_probs = []
    is_best = []
    for states, targets in zip(
        hidden[labeled].split(CHUNK_TOKENS), batch.labels[labeled].split(CHUNK_TOKENS), strict=True
    ):
        logits = compute_logits(states, head)
        log_probs.append(logits.gather(1, targets[:, None]).squeeze(1) - logits.logsumexp(-1))
        is_best.append(logits.argmax(-1) == targets)
    return torch.cat(log_probs).double().cpu(), torch.cat(is_best).cpu()


def _choose_answer(task: TaskConfig, question: Question, likelihoods: Sequence[Likelihood]) -> Line:
    """Returns the result of a question: the choice with the highest log-likelihood, and whether it is correct."""
    values = [likelihood.log_likelihood for likelihood in likelihoods]
    sizes = [len(choice) if task.per_character else 1 for choice in question.choices]
    answer = max(range(len(values)), key=lambda index: values[index] / sizes[index])
    is_correct = answer == question.expected if len(values) > 1 else likelihoods[0].is_greedy
    return {
        "id": question.id,
        "question": question.text,
        "choices": question.choices,
        "expected": question.expected,
        "answer": answer,
        "correct": is_correct,
        "log_likelihoods": values,
        "nats": -values[question.expected],
        "bytes": len(question.completions[question.expected].encode()),
    }


def _start_line(row: SourceRow) -> Line:
    """Returns the result of a dataset row before its assistant turns are scored. It has the beginning of the row."""
    return {"id": row.number, "question": (row.raw.text or "")[:SHOWN_CHARS], "nats": 0.0, "tokens": 0, "bytes": 0}


def _build_sequence(prompt_ids: np.ndarray, completion_ids: np.ndarray) -> TokenSequence:
    """Returns a sequence in which the tokens of the completion are scored."""
    return TokenSequence(
        np.concatenate([prompt_ids, completion_ids]), np.repeat([False, True], [len(prompt_ids), len(completion_ids)])
    )
