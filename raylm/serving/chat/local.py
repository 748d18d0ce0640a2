"""Generates a chat's replies with Transformers, using the prompts of training and the sampling defaults of a server."""

import logging
import sys
import threading
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from functools import partial
from queue import SimpleQueue
from typing import Any

import torch
from torch import Tensor
from transformers import GenerationConfig, LogitsProcessorList, StoppingCriteria, StoppingCriteriaList

from raylm.config.inference import ChatConfig
from raylm.data.formats.images import load_message_images
from raylm.data.formats.parse_prompts import parse_prompt_row
from raylm.data.schema import RowProblem
from raylm.data.templates.reasoning import CompletionReader
from raylm.data.templates.resolve import find_reasoning_markers, log_fallback_template, warn_about_unknown_variables
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.errors import DataError, ModelError, explain_non_finite, first_line
from raylm.models.load import check_max_seq_len
from raylm.models.rope import get_max_positions
from raylm.models.vision import accepts_images
from raylm.serving.chat.weights import LocalModel

logger = logging.getLogger(__name__)

_NEUTRAL_SAMPLING = {"temperature": 1.0, "top_p": 1.0, "top_k": 0, "min_p": 0.0, "repetition_penalty": 1.0}
"""The settings that vLLM reads from generation_config.json, with its defaults. It ignores `do_sample`."""
_UNLIMITED_CONTEXT = 2**20
"""Context length of a model that has no limit, such as Mamba."""


class LocalReplier:
    """Replies to conversations with one model, chat template and set of sampling settings."""

    def __init__(self, model: LocalModel, config: ChatConfig) -> None:
        """Loads the weights, after checking the settings. Raises DataError and ModelError."""
        self._model = model
        self._config = config
        if config.max_model_len:
            alternative = "extend the context with rope"
            check_max_seq_len(model.source, model.hf_config, config.max_model_len, "max_model_len", alternative)
        self._context = config.max_model_len or get_max_positions(model.hf_config) or _UNLIMITED_CONTEXT
        template = (config.template, model.tokenizer, config.model, config.chat_template_kwargs)
        self._encoder = PromptEncoder(model.tokenizer, config.model, config.template, config.chat_template_kwargs)
        if self._encoder.uses_fallback_template:
            log_fallback_template(config.model)
        warn_about_unknown_variables(*template)
        self._reader = CompletionReader(model.tokenizer, find_reasoning_markers(*template))
        self._end_ids = {*model.end_token_ids, *self._encoder.stop_token_ids}
        self._network = model.network

    def stream(self, messages: Sequence[Mapping[str, Any]]) -> Generator[str, None, None]:
        """Yields the parts of the reply, without the model's thinking. Raises DataError and ModelError."""
        try:
            inputs = self._encode(messages)
        except RowProblem as error:
            raise DataError("the conversation", error.problem, error.remedy) from None
        prompt_ids = inputs["input_ids"][0].tolist()
        if len(prompt_ids) >= self._context:
            problem = f"has {len(prompt_ids)} tokens, which leaves no room for a reply: the limit is {self._context}."
            raise DataError("the conversation", problem, "Shorten it, or start a new one.")
        generate = partial(self._generate, inputs, self._configure_generation(self._context - len(prompt_ids)))
        shown = ""
        with closing(_stream_tokens(generate)) as tokens:
            for answer in self._read_answers(prompt_ids, tokens):
                if not shown.startswith(answer):
                    yield answer.removeprefix(shown)
                    shown = answer
                if self._model.is_unloaded:
                    problem = "was unloaded by another raylm call before its reply ended."
                    raise ModelError(self._config.model, problem, "Read the whole stream first.")

    def _encode(self, messages: Sequence[Mapping[str, Any]]) -> dict[str, Tensor]:
        """Returns the model's inputs for the next assistant turn. Raises RowProblem."""
        conversation = parse_prompt_row({"messages": list(messages)}, "conversation", {}).fields
        images = load_message_images(conversation["messages"], "")
        if not images:
            ids = torch.tensor([self._encoder.encode_conversation(conversation)])
            return {"input_ids": ids, "attention_mask": torch.ones_like(ids)}
        if not accepts_images(self._model.hf_config):
            raise RowProblem("has images, but the model accepts only text.", "Use a vision-language model.")
        text = self._encoder.render_conversation(conversation)
        try:
            inputs = self._model.processor(text=[text], images=[images], add_special_tokens=False, return_tensors="pt")
        except ValueError as error:
            raise RowProblem(f"has images that don't match its prompt: {first_line(error)}") from None
        return dict(inputs.to(self._network.dtype))  # converts only the pixels

    def _configure_generation(self, room: int) -> GenerationConfig:
        """room: number of tokens left in the context."""
        defaults = {key: value for key, value in self._model.generation_defaults.items() if value is not None}
        settings = _NEUTRAL_SAMPLING | defaults | self._config.dump_sampling()
        sampling = {}
        if settings["temperature"] > 0:
            sampling = {key: float(settings[key]) for key in ("temperature", "top_p", "min_p")}
            sampling["top_k"] = max(settings["top_k"], 0)
        return GenerationConfig(
            **sampling,
            do_sample=bool(sampling),
            repetition_penalty=float(settings["repetition_penalty"]),
            max_new_tokens=min(self._config.max_tokens or defaults.get("max_new_tokens", room), room),
            eos_token_id=sorted(self._end_ids) or None,
            pad_token_id=0,
            use_cache=True,
        )

    def _generate(self, inputs: Mapping[str, Tensor], settings: GenerationConfig, criterion: StoppingCriteria) -> None:
        device = self._model.device
        seed = self._config.seed
        try:
            with torch.random.fork_rng([device] if device.type == "cuda" else [], enabled=seed is not None):
                if seed is not None:
                    torch.manual_seed(seed)
                self._network.generate(
                    **{name: tensor.to(device) for name, tensor in inputs.items()},
                    generation_config=settings,
                    logits_processor=LogitsProcessorList([self._check_logits]),
                    stopping_criteria=StoppingCriteriaList([criterion]),
                )
        except torch.OutOfMemoryError:
            remedy = "Shorten the conversation, or set max_tokens."
            raise ModelError(self._config.model, "ran out of GPU memory.", remedy) from None

    def _check_logits(self, input_ids: Tensor, scores: Tensor) -> Tensor:
        if not scores.max().isfinite():  # -inf alone only rules out a token
            raise explain_non_finite(self._config.model, self._network.dtype, "dtype=float32")
        return scores

    def _read_answers(self, prompt_ids: list[int], tokens: Generator[int, None, None]) -> Generator[str, None, None]:
        """Yields the answer so far, whenever further tokens can only extend it."""
        stops = self._config.stop
        ids: list[int] = []
        text = ""
        stop = ""
        is_thinking = False
        for token in tokens:
            if token in self._end_ids:
                break
            ids.append(token)
            text = self._model.tokenizer.decode(ids, skip_special_tokens=True, clean_up_tokenization_spaces=False)
            if stop := min(filter(text.__contains__, stops), key=text.index, default=""):
                text = text.partition(stop)[0]
                break
            if self._reader.is_incomplete(ids, stops):
                continue
            completion = self._reader.read(prompt_ids, ids, text)
            if completion.reasoning and not completion.answer and not is_thinking:
                is_thinking = True
                logger.info("thinking")
            yield completion.answer.lstrip()
        completion = self._reader.read(prompt_ids, ids, text, stop=stop)
        if completion.reasoning and not completion.answer:
            logger.warning("the reply ended before the model finished thinking: raise max_tokens or max_model_len")
        yield completion.answer.lstrip()


class _Handover(StoppingCriteria):
    """Hands each new token to another thread, and waits for it to say whether to stop."""

    def __init__(self) -> None:
        self.results: SimpleQueue[int | BaseException | None] = SimpleQueue()
        self.should_stop: SimpleQueue[bool] = SimpleQueue()
        self._has_stopped = False

    def __call__(self, input_ids: Tensor, scores: Tensor | None, **options: object) -> Tensor:
        if not self._has_stopped:  # on a GPU, Transformers may notice a step late
            self.results.put(int(input_ids[0, -1]))
            self._has_stopped = self.should_stop.get()
        return torch.tensor([self._has_stopped], device=input_ids.device)


def _stream_tokens(generate: Callable[[StoppingCriteria], None]) -> Generator[int, None, None]:
    """Yields the tokens of a `generate` call, which needs a thread because it only has callbacks. Unlike with
    Transformers' TextIteratorStreamer, the model waits for the reader, so an abandoned stream costs no compute."""
    handover = _Handover()

    def run() -> None:
        try:
            generate(handover)
        except BaseException as error:
            handover.results.put(error)
        else:
            handover.results.put(None)

    thread = threading.Thread(target=run, name="raylm-chat", daemon=True)
    thread.start()
    is_finalizing = sys.is_finalizing  # at exit, this module's globals are cleared before an abandoned stream closes
    try:
        while (result := handover.results.get()) is not None:
            if isinstance(result, BaseException):
                raise result
            yield result
            handover.should_stop.put(False)
    finally:
        if not is_finalizing():  # by then, the thread can't run anymore
            handover.should_stop.put(True)
            thread.join()
