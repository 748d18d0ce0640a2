"""Generates text with Transformers, which starts in seconds and can load a model as QLoRA trained it.

Prompts of similar length run together in padded batches, which a row leaves as soon as it has ended.
"""

import sys
import threading
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from queue import SimpleQueue
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from transformers import GenerationConfig, LogitsProcessorList, StoppingCriteriaList

from raylm.config.inference import InferenceConfig
from raylm.errors import DataError, ModelError, explain_non_finite, first_line
from raylm.inference.backends.codec import EncodedPrompt, TextCodec, fit_prompt
from raylm.inference.backends.protocol import Completion, Refusal, Reply, Request
from raylm.inference.backends.row_dropping import can_continue, can_drop_rows, continue_with_rows
from raylm.inference.backends.sampler import BatchSampler
from raylm.inference.backends.weights import load_network, prepare_device
from raylm.models.load import check_max_seq_len, check_quantization, hide_transformers_warnings, load_model_config
from raylm.models.remote_code import explain_code_failure, uses_own_model_class
from raylm.models.rope import depends_on_batch, get_max_positions
from raylm.models.tokenizer import load_processor
from raylm.models.vision import accepts_images
from raylm.utils.device import release_freed_memory

if TYPE_CHECKING:
    from transformers import ProcessorMixin

_MAX_BATCH_ROWS = 64
_MAX_BATCH_TOKENS = {"cpu": 2**14, "cuda": 2**16}
"""Caps the KV cache, including padding. A GPU can try more, because it recovers from running out of memory."""
_UNLIMITED_CONTEXT = 2**20
"""Context length of a model that has no limit, such as Mamba."""
_UNBATCHED_TYPES = ("recurrent_gemma", "rwkv", "xlstm")
"""Their recurrent layers ignore the attention mask, so padding would change the reply."""
_PER_ROW_SETTINGS = {"seed", "max_tokens", "stop"}


@dataclass(frozen=True, slots=True)
class _PendingRequest:
    index: int
    request: Request
    prompt: EncodedPrompt
    image_inputs: dict[str, Tensor] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Step:
    """One forward pass: each row's new token, and all tokens of the rows that it has ended, by their position."""

    last_tokens: list[int]
    ended: dict[int, list[int]] = field(default_factory=dict)


class TransformersBackend:
    """An `Engine` in this process."""

    @hide_transformers_warnings()
    def __init__(self, config: InferenceConfig) -> None:
        """Checks the planned settings, and loads the weights. Raises RaylmError if the model can't be used."""
        self._config = config
        self._hf_config = load_model_config(config.source, setting="the model name")
        self._runs_own_code = uses_own_model_class(config.source)
        check_quantization(self._hf_config, config.model)
        self._context = config.max_model_len or get_max_positions(self._hf_config) or _UNLIMITED_CONTEXT
        check_max_seq_len(config.source, self._hf_config, self._context, "max_model_len", "extend it with rope")
        self._codec = TextCodec(config)
        self._device = prepare_device(config)
        self._network = load_network(config, self._device, self._codec.tokenizer)
        self._can_continue = not self._runs_own_code and can_continue(self._network)
        self._max_batch_tokens = _MAX_BATCH_TOKENS[self._device.type]
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        self._check_open = partial(_check_open, self._is_closed, config.model)
        for layers in self._network.modules():  # after Ctrl-C, `close` shouldn't wait for a whole forward pass
            for layer in layers if isinstance(layers, torch.nn.ModuleList) else ():
                layer.register_forward_pre_hook(self._check_open)

    def generate(self, requests: Sequence[Request]) -> Generator[tuple[int, Completion | Refusal], None, None]:
        """See `Engine.generate`."""
        groups: dict[str, list[_PendingRequest]] = {}
        for index, request in enumerate(requests):
            row = self._encode(index, request)
            if isinstance(row, Refusal):
                yield index, row
            elif row.image_inputs:  # right away, so that only one request's pixels are in memory
                yield from self._run_in_batches([row])
            else:
                groups.setdefault(request.sampling.model_dump_json(exclude=_PER_ROW_SETTINGS), []).append(row)
        for rows in groups.values():
            yield from self._run_in_batches(rows)

    def stream(self, request: Request) -> Generator[Reply, None, None]:
        """See `Engine.stream`."""
        row = self._encode(0, request)
        if isinstance(row, Refusal):
            remedy = "Shorten it, or start a new one." if row.kind == "too_long" else ""
            raise DataError("the conversation", row.problem, remedy)
        with closing(_iterate_steps(partial(self._run, [row]), waits_for_reader=True)) as steps:
            yield from self._codec.stream(request, row.prompt.ids, (step.last_tokens[0] for step in steps))

    def close(self) -> None:
        """Frees the weights, even if a traceback or an unfinished stream still refers to the model."""
        self._is_closed.set()
        with self._lock:
            for tensor in (*self._network.parameters(), *self._network.buffers()):
                tensor.data = tensor.new_empty(0)
        release_freed_memory()

    @cached_property
    @hide_transformers_warnings()
    def _processor(self) -> "ProcessorMixin":
        config = self._config
        processor = load_processor(
            config.model,
            revision=config.revision,
            trust_remote_code=config.trust_remote_code,
            image_options=config.image_processor,
        )
        if config.adapter:
            processor.tokenizer = self._codec.tokenizer
        return processor

    def _encode(self, index: int, request: Request) -> _PendingRequest | Refusal:
        if request.logprobs is not None or request.structured_outputs:
            return Refusal("refused", "logprobs and structured_outputs need backend=vllm.")
        prompt = self._codec.encode(request, self._context)
        if isinstance(prompt, Refusal):
            return prompt
        if not prompt.images:
            return _PendingRequest(index, request, prompt)
        if not accepts_images(self._hf_config):
            return Refusal("refused", "it has images, but the model accepts only text.")
        try:
            inputs = self._processor(
                text=[prompt.text], images=[list(prompt.images)], add_special_tokens=False, return_tensors="pt"
            )
        except ValueError as error:
            return Refusal("refused", f"its images don't match its prompt: {first_line(error)}")
        expanded = fit_prompt(request, inputs["input_ids"][0].tolist(), self._context)
        if isinstance(expanded, Refusal):
            return expanded
        return _PendingRequest(index, request, expanded, dict(inputs.to(self._network.dtype)))  # casts only the pixels

    def _run_in_batches(self, rows: Sequence[_PendingRequest]) -> Generator[tuple[int, Completion], None, None]:
        waiting = deque(sorted(rows, key=lambda row: len(row.prompt.ids), reverse=True))
        while waiting:
            batch = [waiting.popleft()]
            while waiting and self._can_batch([*batch, waiting[0]]):
                batch.append(waiting.popleft())
            unfinished = dict(enumerate(batch))
            try:
                with closing(_iterate_steps(partial(self._run_alone, batch), waits_for_reader=False)) as steps:
                    for position, token_ids in (ended for step in steps for ended in step.ended.items()):
                        row = unfinished.pop(position)
                        yield row.index, self._codec.decode(row.request, row.prompt.ids, token_ids)
            except torch.OutOfMemoryError:
                self._max_batch_tokens = len(batch) * _count_columns(batch) // 2
                waiting.extendleft(reversed(unfinished.values()))

    def _can_batch(self, batch: Sequence[_PendingRequest]) -> bool:
        if self._hf_config.model_type in _UNBATCHED_TYPES:
            return False
        num_columns = _count_columns(batch)
        if num_columns > self._context or depends_on_batch(self._hf_config, num_columns):
            return False
        return len(batch) <= _MAX_BATCH_ROWS and len(batch) * num_columns <= self._max_batch_tokens

    def _run_alone(self, batch: Sequence[_PendingRequest], on_step: Callable[[_Step], None]) -> None:
        with self._lock:
            self._run(batch, on_step)

    def _run(self, batch: Sequence[_PendingRequest], on_step: Callable[[_Step], None]) -> None:
        """Generates until every row has ended. Passes on an OOM error if a smaller batch could avoid it."""
        outputs: list[list[int]] = [[] for _ in batch]
        has_ended = [False] * len(batch)
        members = list(range(len(batch)))  # the positions in `batch` of the model's rows

        def record_tokens(input_ids: Tensor, scores: Tensor | None) -> Tensor:
            step = _Step(input_ids[:, -1].tolist())
            for position, token in zip(members, step.last_tokens, strict=True):
                if not has_ended[position]:
                    row = batch[position]
                    ids = outputs[position]
                    ids.append(token)
                    is_full = len(ids) == row.prompt.max_tokens
                    has_ended[position] = is_full or self._codec.has_ended(row.request, row.prompt.ids, ids)
                    if has_ended[position]:
                        step.ended[position] = ids
            on_step(step)
            self._check_open()
            should_return = bool(step.ended) if self._can_continue else all(has_ended)
            return torch.full((len(members),), should_return, device=input_ids.device)

        self._check_open()
        if self._device.type == "cuda":
            torch.cuda.set_device(self._device)  # each thread has its own
        prompts = batch[0].image_inputs or _pad_prompts([row.prompt.ids for row in batch])
        inputs = {name: tensor.to(self._device) for name, tensor in prompts.items()}
        seeds = [row.request.sampling.seed for row in batch]
        sampler = BatchSampler(batch[0].request.sampling, seeds, inputs["input_ids"].shape[1], self._device)
        settings = GenerationConfig(
            do_sample=False, max_length=_count_columns(batch), use_cache=True, return_dict_in_generate=True
        )
        try:
            while True:
                with explain_code_failure(self._config.model, self._runs_own_code):
                    output = self._network.generate(
                        **inputs,
                        generation_config=settings,
                        logits_processor=LogitsProcessorList([self._check_logits, sampler]),
                        stopping_criteria=StoppingCriteriaList([record_tokens]),
                    )
                if all(has_ended):
                    return
                drops_rows = can_drop_rows(output.past_key_values)
                kept = [index for index, position in enumerate(members) if not (drops_rows and has_ended[position])]
                members[:] = [members[index] for index in kept]
                sampler.keep_rows(kept)
                inputs = continue_with_rows(self._network, output, inputs["attention_mask"], kept)
        except torch.OutOfMemoryError:
            if len(batch) > 1:
                raise
            problem = f"ran out of GPU memory at {len(batch[0].prompt.ids) + len(outputs[0])} tokens."
            raise ModelError(self._config.model, problem, "Shorten the prompt, or lower max_tokens.") from None

    def _check_logits(self, input_ids: Tensor, scores: Tensor) -> Tensor:
        if not scores.amax(-1).isfinite().all():  # -inf alone only rules out a token
            raise explain_non_finite(self._config.model, self._network.dtype, "dtype=float32")
        return scores


def _check_open(is_closed: threading.Event, model: str, *hook_arguments: object) -> None:
    """As a method, this would tie the network and its backend into a reference cycle."""
    if is_closed.is_set():
        problem = "was unloaded by another raylm call before its reply ended."
        raise ModelError(model, problem, "Read the whole stream first.")


def _count_columns(batch: Sequence[_PendingRequest]) -> int:
    return max(len(row.prompt.ids) for row in batch) + max(row.prompt.max_tokens for row in batch)


def _pad_prompts(prompts: Sequence[list[int]]) -> dict[str, Tensor]:
    """Pads each prompt on the left with its own first token, so that padding doesn't affect the repetition penalty."""
    length = max(map(len, prompts))
    return {
        "input_ids": torch.tensor([ids[:1] * (length - len(ids)) + ids for ids in prompts]),
        "attention_mask": torch.tensor([[0] * (length - len(ids)) + [1] * len(ids) for ids in prompts]),
    }


def _iterate_steps(
    generate: Callable[[Callable[[_Step], None]], None], *, waits_for_reader: bool
) -> Generator[_Step, None, None]:
    """Yields the steps of a `generate` call, which needs a thread because it only has callbacks.

    Args:
        waits_for_reader: Pauses the model after each step, so that an abandoned stream costs no compute.
    """
    results: SimpleQueue[_Step | BaseException | None] = SimpleQueue()
    may_continue = threading.Semaphore(0)
    is_closed = threading.Event()

    def hand_over(step: _Step) -> None:
        results.put(step)
        may_continue.acquire(blocking=waits_for_reader)
        if is_closed.is_set():
            raise GeneratorExit

    def run() -> None:
        try:
            with suppress(GeneratorExit):
                generate(hand_over)
            results.put(None)
        except BaseException as error:
            results.put(error)

    thread = threading.Thread(target=run, name="raylm-generate", daemon=True)
    thread.start()
    is_finalizing = sys.is_finalizing  # at exit, this module's globals are cleared before an abandoned stream closes
    try:
        while (result := results.get()) is not None:
            if isinstance(result, BaseException):
                raise result
            yield result
            may_continue.release()
    finally:
        result = None  # an OOM error's traceback refers to this frame, and that cycle would keep its tensors alive
        if not is_finalizing():  # by then, the thread can't run anymore
            is_closed.set()
            may_continue.release()
            if waits_for_reader:
                thread.join()
