"""Scores conversations with any Transformers sequence classifier, through its own forward pass on padded batches."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from raylm.config.data import DataConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.problems import RowProblem
from raylm.data.templates.resolve import AUTO, warn_about_unknown_variables
from raylm.data.tokenization.source import locate_tokenizer
from raylm.errors import explain_non_finite
from raylm.models.files.opened import open_model
from raylm.models.load import load_classifier
from raylm.models.precision import choose_precision, convert_weights, look_up_in_fp32
from raylm.models.remote_code import explain_code_failure, uses_own_model_class
from raylm.models.rope import get_max_positions
from raylm.objectives.load import check_classifier
from raylm.objectives.roles import MAX_FORWARD_TOKENS, ModelUse
from raylm.utils.device import autocast
from raylm.utils.dtypes import has_native_bf16

_READS_PADDING = ("canine", "convbert", "fnet", "funnel", "nystromformer", "xlnet", "yoso")
"""Model types whose scores change with padding, despite the attention mask."""
_CPU_FORWARD_TOKENS = 768
"""This keeps a CPU busy, so a larger batch would only add padding."""


class RewardModel:
    """A loaded reward model with its tokenizer."""

    def __init__(
        self,
        use: ModelUse,
        data: DataConfig,
        files: Sequence[SourceFile],
        device: torch.device,
        precision: str = "auto",
    ) -> None:
        hf_config = check_classifier(use)
        source = replace(locate_tokenizer(use.config), text_only=True)
        self._dataset = FileDataset(tuple(files), data, model=source)
        self.tokenizer = self._dataset.tokenizer
        warn_about_unknown_variables(data.template, self.tokenizer, source.name, data.chat_template_kwargs)
        self.max_seq_len = use.max_seq_len or get_max_positions(hf_config) or MAX_FORWARD_TOKENS
        self._has_template = data.template != AUTO or bool(self.tokenizer.chat_template)
        if self._has_template:
            self._dataset.check_template()
        else:  # RoBERTa has more positions than it can use
            self.max_seq_len = min(self.max_seq_len, self.tokenizer.model_max_length)
        self._label_index = next((index for index, name in hf_config.id2label.items() if name == use.label), 0)
        self._pad_id = getattr(hf_config.get_text_config(), "pad_token_id", None)
        self._device = device
        models = [open_model(use.config.path, use.config.revision)]
        on_gpu = device.type == "cuda"
        self._precision = choose_precision(precision, models, has_bf16=has_native_bf16(device), has_fp16=on_gpu)
        self._runs_own_code = uses_own_model_class(use.config)
        self._model = load_classifier(use.config, device).requires_grad_(False)
        convert_weights(self._model, self._precision)
        look_up_in_fp32(self._model)
        for layer in set(self._model.modules()) - set(self._model.base_model.modules()):
            if isinstance(layer, nn.Linear):
                layer.register_forward_hook(_recompute_in_fp32)
        self.non_finite_error = explain_non_finite(use.config.path, self._precision, use.role.fp32_setting)
        """What to report if a score is NaN or infinite."""

    def encode(self, row: ParsedRow, file: int = 0) -> list[int]:
        """Returns the token IDs of a conversation or text, however long it is.

        Raises:
            RowProblem: The row is empty, or the chat template rejects it.
        """
        if not self._has_template:
            ids: list[int] = self.tokenizer.encode(_join_texts(row), split_special_tokens=True, verbose=False)
            if not ids:
                raise RowProblem("has no text to score.")
            return ids
        return self._dataset.encode(file, row)

    def score(self, sequences: Sequence[list[int]]) -> list[float]:
        """Returns each sequence's score: the model's only output, or the label's probability if it has several."""
        scores: dict[int, float] = {}
        capacity = _CPU_FORWARD_TOKENS if self._device.type == "cpu" else MAX_FORWARD_TOKENS
        if self._model.config.model_type in _READS_PADDING:
            capacity = 1
        waiting = sorted(range(len(sequences)), key=lambda index: -len(sequences[index]))
        while waiting:
            batch = waiting[: max(1, capacity // len(sequences[waiting[0]]))]
            scores.update(zip(batch, self._forward([sequences[index] for index in batch]).tolist(), strict=True))
            waiting = waiting[len(batch) :]
        return [scores[index] for index in range(len(sequences))]

    def _forward(self, sequences: Sequence[list[int]]) -> Tensor:
        hf_config = self._model.config
        pad_id = self._pad_id
        if pad_id is None or pad_id < 0:  # decoders score the last token that differs from the padding
            pad_id = min(set(range(len(sequences) + 1)) - {ids[-1] for ids in sequences})
            hf_config.get_text_config().pad_token_id = pad_id
        padded = pad_sequence(list(map(torch.tensor, sequences)), batch_first=True, padding_value=-1).to(self._device)
        mask = padded >= 0
        with (
            torch.no_grad(),
            autocast(self._precision, self._device),
            explain_code_failure(hf_config.name_or_path, self._runs_own_code),
        ):
            logits: Tensor = self._model(input_ids=padded.where(mask, pad_id), attention_mask=mask.long()).logits
        if hf_config.num_labels == 1 or hf_config.problem_type == "regression":
            return logits[:, self._label_index]
        is_multi_label = hf_config.problem_type == "multi_label_classification"
        return (logits.sigmoid() if is_multi_label else logits.softmax(-1))[:, self._label_index]


def _recompute_in_fp32(layer: nn.Linear, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    """A forward hook for the score head. bf16 would round similar scores into ties."""
    with torch.autocast(output.device.type, enabled=False):
        return layer.forward(inputs[0].float())


def _join_texts(row: ParsedRow) -> str:
    """Returns a row as plain text. A completion continues a text prompt, and blank lines separate messages."""
    if row.has_images or row.kind not in ("text", "text2text", "conversation"):
        raise RowProblem("is not text, so the reward model can't score it.")
    if row.kind == "text":
        return row.text
    if texts := row.find_prompt_and_completion():
        prompt, completion = texts  # a model writes its prompt's trailing space again
        return (prompt.removesuffix(" ") if completion.startswith(" ") else prompt) + completion
    return "\n\n".join(message["content"] for message in row.fields["messages"] if message.get("content"))
