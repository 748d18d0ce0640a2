"""Scores rows and questions with a model in this process, on one GPU or on the CPU.

Sequences are packed without padding, as in training. Shared prefixes, such as few-shot examples or the question before
its choices, are computed once. Only scored tokens reach the output layer.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from raylm.config.evaluation import EvaluateConfig
from raylm.config.inference import InferenceConfig
from raylm.config.shared import ModelConfig
from raylm.data.batching.micro_batches import MicroBatch
from raylm.data.detection.resolve import SourceFile
from raylm.data.tokenization.table import TokenSequence
from raylm.engines.precision import choose_inference_precision, find_unfit_precisions
from raylm.errors import ModelError, explain_non_finite
from raylm.evaluation.measuring.loglikelihood import Likelihood, LoglikelihoodScorer
from raylm.inference.backends.codec import locate_tokenizer_files
from raylm.models.files.opened import open_model

if TYPE_CHECKING:
    import torch
    from torch import Tensor
    from transformers import PreTrainedModel

    from raylm.data.batching.batch import PackedBatch
    from raylm.objectives.module import LossModule

CHUNK_TOKENS = 512
"""Number of tokens whose logits are in memory at once."""


class LocalScorer(LoglikelihoodScorer):
    """Computes log-likelihoods with a Transformers model."""

    def __init__(self, config: EvaluateConfig, files: Sequence[SourceFile]) -> None:
        super().__init__(config, files)
        self._module: LossModule | None = None
        self._run: Callable[[PackedBatch], Any] | None = None
        self._non_finite_error: ModelError | None = None
        """None for a model that the caller has loaded, so that a task can't end a training run."""

    def load(self, config: InferenceConfig, needs_chat: bool) -> None:
        """Loads a planned model.

        Args:
            needs_chat: Whether a task needs the chat template.

        Raises:
            ModelError: The model can't be used. If possible, this is found before reading the weights.
            ClusterError: The GPU cannot be used.
        """
        from raylm.inference.backends.weights import adapt_and_quantize, explain_full_gpu, prepare_device
        from raylm.objectives.load import FrozenModel, freeze_model, load_checked
        from raylm.objectives.roles import make_command_model_use
        from raylm.utils.dtypes import DTYPES, has_native_bf16

        device = prepare_device(config)
        precision = choose_inference_precision([config], on_gpu=device.type == "cuda", has_bf16=has_native_bf16(device))
        self._is_reward_model = open_model(config.model, config.revision).has_score_head
        self.load_tokenizer(config.source, needs_chat, files=locate_tokenizer_files(config))
        use = make_command_model_use(config.source, config.max_model_len, scores=self._is_reward_model)
        if config.load_in_4bit is True:  # stays memory-mapped until it's quantized
            use = replace(use, kept_rows=lambda shape: slice(None))

        unfit = find_unfit_precisions(config, may_measure=device.type == "cpu" and precision != "fp32")

        def place(model: "PreTrainedModel") -> FrozenModel:
            network = adapt_and_quantize(model, config, self._tokenizer, device, DTYPES[precision])
            frozen = freeze_model(network, precision)
            frozen.module.unfit_precisions = unfit
            return frozen

        with explain_full_gpu(config):
            module = load_checked(use, device, precision, place).module
        self.use_module(module, module, precision, device)
        self._non_finite_error = explain_non_finite(config.model, precision, use.role.fp32_setting)

    def close(self) -> None:
        """Frees the model's memory."""
        from raylm.utils.device import release_freed_memory

        self._module = None
        self._run = None
        release_freed_memory()

    def load_tokenizer(self, model_config: ModelConfig, needs_chat: bool, *, files: str | None = None) -> None:
        """Checks a model's config, and loads the tokenizer and chat template from the model or from `files`."""
        from raylm.data.batching.prefetch import BatchReader
        from raylm.data.tokenization.source import locate_tokenizer
        from raylm.models.rope import get_max_positions
        from raylm.objectives.load import check_model_use
        from raylm.objectives.roles import MAX_FORWARD_TOKENS, make_command_model_use

        config = self._config
        pretrained_config = check_model_use(
            make_command_model_use(model_config, config.max_model_len, scores=self._is_reward_model)
        )
        max_seq_len = config.max_model_len or get_max_positions(pretrained_config) or MAX_FORWARD_TOKENS
        source = locate_tokenizer(model_config.replace({"path": files or model_config.path}))
        self._use_tokenizer(source, max_seq_len, needs_chat=needs_chat, text_only=False)
        self._image_reader = BatchReader(model_config)

    def use_module(
        self, module: "LossModule", forward: Callable[["PackedBatch"], Any], precision: str, device: "torch.device"
    ) -> None:
        """Uses an already loaded model, such as one being trained, and calls `forward` to run it on each batch."""
        self._module = module
        self._packs_sequences = module.packs_sequences
        self._shares_prefixes = module.shares_prefixes
        self._run = forward
        self._precision = precision
        self._device = device

    def _score_micro_batches(
        self, sequences: Sequence[TokenSequence], micro_batches: Sequence[MicroBatch]
    ) -> Iterable[list[Likelihood]]:
        for planned in micro_batches:
            yield self._forward([sequences[index] for index in planned.members], as_tree=planned.is_tree)

    def _generate(self, prompts: Sequence[np.ndarray], ends: set[int]) -> list[np.ndarray]:
        from raylm.models.greedy import generate_greedy_tokens
        from raylm.utils.device import autocast

        assert self._module is not None
        with autocast(self._precision, self._device):
            return generate_greedy_tokens(self._module.model, prompts, ends)

    def _forward(self, parts: Sequence[TokenSequence], *, as_tree: bool) -> list[Likelihood]:
        """Returns the likelihoods of all sequences, from one forward pass."""
        import torch

        from raylm.data.batching.batch import collate
        from raylm.objectives.reward_model import compute_sequence_scores
        from raylm.utils.device import autocast

        assert self._module is not None
        assert self._run is not None
        batch = collate([part.input_ids for part in parts], [part.loss_mask for part in parts], as_tree=as_tree)
        images = [image for part in parts for image in part.images]
        pixels = self._image_reader.load_pixels(images)
        batch = replace(batch, images=pixels).to(self._device)
        objective = compute_sequence_scores if self._is_reward_model else _score_tokens
        with torch.no_grad(), autocast(self._precision, self._device), self._module.override_objective(objective):
            output = self._run(batch)
        if self._non_finite_error and not (output if self._is_reward_model else output[0]).isfinite().all():
            raise self._non_finite_error
        if self._is_reward_model:
            return [Likelihood(reward, is_greedy=False) for reward in output.tolist()]
        log_probs, is_best = output
        counts = [int(part.loss_mask[1:].sum()) for part in parts]  # nothing predicts the first token
        return [
            Likelihood(float(values.sum()), bool(best.all()))
            for values, best in zip(log_probs.split(counts), is_best.split(counts), strict=True)
        ]


def _score_tokens(model: "PreTrainedModel", hidden: "Tensor", batch: "PackedBatch") -> tuple["Tensor", "Tensor"]:
    """Returns the log-probability of each label of a batch, and whether it is the most likely token."""
    import torch

    from raylm.models.structure import get_output_layer
    from raylm.objectives.base import select_labeled
    from raylm.objectives.cross_entropy import compute_logits

    head = get_output_layer(model)
    labeled_states, labels = select_labeled(hidden, batch)
    log_probs = []
    is_best = []
    for states, targets in zip(labeled_states.split(CHUNK_TOKENS), labels.split(CHUNK_TOKENS), strict=True):
        logits = compute_logits(states, head)
        log_probs.append(logits.gather(1, targets[:, None]).squeeze(1) - logits.logsumexp(-1))
        is_best.append(logits.argmax(-1) == targets)
    return torch.cat(log_probs).double().cpu(), torch.cat(is_best).cpu()
