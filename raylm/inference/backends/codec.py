"""Turns requests into tokens, and tokens into completions, the same way for Transformers and vLLM."""

import threading
from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from raylm.config.inference import InferenceConfig
from raylm.data.formats.images import load_message_images
from raylm.data.formats.reasoning import CompletionReader
from raylm.data.problems import RowProblem
from raylm.data.schema import IMAGE_MARK
from raylm.data.templates.resolve import find_reasoning_markers
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.engines.call_reader import CallReader
from raylm.engines.vllm_engine import load_engine_tokenizer
from raylm.errors import RaylmError, first_line
from raylm.inference.backends.protocol import Completion, Refusal, Reply, Request, add_system_prompt
from raylm.models.files.generation_config import GENERATION_FILE, add_default_sampling, list_eos_token_ids
from raylm.models.files.opened import locate_model, open_model

if TYPE_CHECKING:
    from PIL.Image import Image


@dataclass(frozen=True, slots=True)
class EncodedPrompt:
    """A request's prompt.

    Attributes:
        ids: Its tokens, with one placeholder per image.
        max_tokens: The request's limit, or the rest of the context if that's less.
        text: The rendered conversation, for an image processor. Empty without images.
    """

    ids: list[int]
    max_tokens: int
    images: Sequence["Image"] = ()
    text: str = ""


class TextCodec:
    """A model's tokenizer, chat template and end tokens. Several threads may use it at once."""

    def __init__(self, config: InferenceConfig) -> None:
        """Loads the tokenizer, but no weights.

        Raises:
            RaylmError: The tokenizer can't be loaded, or the template isn't supported.
        """
        self.tokenizer = load_engine_tokenizer(locate_tokenizer_files(config), config.engine_arguments)
        self._system = config.system
        self._encoder = PromptEncoder(
            self.tokenizer, config.model, config.template, config.chat_template_kwargs, config.fallback_template
        )
        markers = find_reasoning_markers(config.template, self.tokenizer, config.model, config.chat_template_kwargs)
        self._reader = CompletionReader(self.tokenizer, markers)
        self.call_reader = CallReader(
            self.tokenizer, config.model, config.template, config.chat_template_kwargs, config.fallback_template
        )
        self._lock = threading.RLock()
        own_ends = list_eos_token_ids(self.tokenizer.eos_token_id)
        self.end_token_ids = sorted({*own_ends, *_read_end_token_ids(config), *self._encoder.stop_token_ids})

    def encode(self, request: Request, context: int) -> EncodedPrompt | Refusal:
        """Returns a request's prompt for a model with room for `context` tokens, or why it has none."""
        images: Sequence[Image] = ()
        text = ""
        try:
            if isinstance(request.prompt, str):
                with self._lock:
                    ids = self._encoder.encode_text(request.prompt)
            else:
                conversation = {
                    "messages": add_system_prompt(request.prompt, self._system),
                    "tools": list(request.tools),
                    "chat_template_kwargs": dict(request.chat_template_kwargs),
                }
                images = load_message_images(request.prompt, request.file)
                with self._lock:
                    ids = self._encoder.encode_conversation(conversation)
                    text = self._encoder.render_conversation(conversation) if images else ""
        except RowProblem as problem:
            return Refusal("template", str(problem))
        except RaylmError:
            raise
        except Exception as error:  # a template is a program, and can raise any error for a row
            return Refusal("template", f"its template failed: {type(error).__name__}: {first_line(error)}")
        if IMAGE_MARK in text:
            return Refusal("template", "it has images, but the model accepts only text with this chat template.")
        return fit_prompt(request, ids, context, images, text)

    def has_ended(self, request: Request, prompt_ids: Sequence[int], token_ids: Sequence[int]) -> bool:
        """Returns whether the last generated token is an end token or completes a stop string."""
        if token_ids and token_ids[-1] in self.end_token_ids:
            return True
        stops = [*request.sampling.stop, *request.answer_stop]
        num_recent = 1 + max((len(stop.encode()) for stop in stops), default=0)  # a token has at least one byte
        has_stop = bool(stops and _find_first_stop(self._detokenize(token_ids[-num_recent:]), stops))
        return has_stop and self.decode(replace(request, tools=()), prompt_ids, token_ids).finish_reason == "stop"

    def decode(self, request: Request, prompt_ids: Sequence[int], token_ids: Sequence[int]) -> Completion:
        """Returns the completion that the generated tokens make up, with its calls if the request has tools."""
        has_end_token = bool(token_ids) and token_ids[-1] in self.end_token_ids
        text_ids = token_ids[:-1] if has_end_token else token_ids
        # SentencePiece drops the space that starts a text, but a continuation needs it.
        context = list(prompt_ids[-1:]) if isinstance(request.prompt, str) else []
        text = self._detokenize([*context, *text_ids]).removeprefix(self._detokenize(context))
        stop = _find_first_stop(text, request.sampling.stop)
        if stop:
            text = text.partition(stop)[0]
        # A required structure starts with the first token, even if the prompt opens thinking.
        opening_ids = [] if request.structured_outputs else prompt_ids
        with self._lock:
            parsed = self._reader.read(opening_ids, token_ids, text, stop=stop)
            if calls := self.call_reader.read(opening_ids, text_ids, request.tools, stop=stop):
                parsed = replace(parsed, calls=calls)
        has_ended = has_end_token or stop or _find_first_stop(parsed.answer, request.answer_stop)
        return Completion(text, parsed, "stop" if has_ended else "length", len(prompt_ids), len(token_ids), token_ids)

    def stream(
        self, request: Request, prompt_ids: Sequence[int], tokens: Iterable[int]
    ) -> Generator[Reply, None, None]:
        """Yields the reply so far after each token, without any text that further tokens could change."""
        token_ids: list[int] = []
        reply = Reply()
        for token in tokens:
            token_ids.append(token)
            if self.has_ended(request, prompt_ids, token_ids):
                break
            if not self._reader.is_incomplete(token_ids, request.sampling.stop):
                parsed = self.decode(replace(request, tools=()), prompt_ids, token_ids).parsed
                reply = Reply(parsed.answer, parsed.reasoning or "")
            yield reply
        completion = self.decode(request, prompt_ids, token_ids)
        parsed = completion.parsed
        yield Reply(parsed.answer, parsed.reasoning or "", completion.finish_reason, parsed.calls)

    def _detokenize(self, ids: Sequence[int]) -> str:
        with self._lock:
            return str(self.tokenizer.decode(list(ids), skip_special_tokens=True, clean_up_tokenization_spaces=False))


def fit_prompt(
    request: Request, ids: list[int], context: int, images: Sequence["Image"] = (), text: str = ""
) -> EncodedPrompt | Refusal:
    """Returns the prompt with these tokens, or a refusal if it's empty or fills the context."""
    if not ids:
        return Refusal("malformed", "the prompt is empty.")
    room = context - len(ids)
    if room < 1:
        reason = f"the {len(ids)}-token prompt leaves no room for a completion: max_model_len={context}."
        return Refusal("too_long", reason)
    return EncodedPrompt(ids, min(request.sampling.max_tokens or room, room), images, text)


def locate_tokenizer_files(config: InferenceConfig) -> str:
    """Returns the adapter if it has a tokenizer, which then has the chat template from training, or else the model."""
    if config.adapter and (open_model(config.adapter).fetch() / "tokenizer_config.json").is_file():
        return config.adapter
    return locate_model(config.model, needs_weights=False)


def read_generation_defaults(config: InferenceConfig) -> dict[str, Any]:
    """Returns the content of the adapter's generation_config.json, or else the model's."""
    defaults = open_model(config.model, config.revision).read_json(GENERATION_FILE)
    if not config.adapter:
        return defaults
    return open_model(config.adapter).read_json(GENERATION_FILE) or add_default_sampling(defaults)


def _read_end_token_ids(config: InferenceConfig) -> list[int]:
    configured = open_model(config.model, config.revision).text_config.get("eos_token_id")
    return list_eos_token_ids(read_generation_defaults(config).get("eos_token_id", configured))


def _find_first_stop(text: str, stops: Sequence[str]) -> str:
    return min((stop for stop in stops if stop in text), key=text.index, default="")
