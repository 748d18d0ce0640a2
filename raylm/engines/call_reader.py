"""Reads the tool calls in a completion, with the vLLM parser that `raylm serve` picks for its chat template.

A wrong parser would report that a model never calls a tool, so one is only used if it reads back a call as the template
writes it. vLLM takes seconds to import, so nothing is loaded until a request offers tools.
"""

import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from raylm.config.data import FallbackTemplate
from raylm.data.formats.reasoning import CompletionReader
from raylm.data.formats.tool_calls import (
    ParsedCalls,
    ToolCall,
    collect_calls,
    find_misfit,
    has_call_markup,
    number_calls,
)
from raylm.data.problems import RowProblem
from raylm.data.row_json import dump_json
from raylm.data.schema import Tool
from raylm.data.templates.assistant_spans import PROBE_TOOL
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.resolve import PLAIN, find_reasoning_markers, load_chat_template
from raylm.engines.installation import explain_missing_vllm
from raylm.engines.tool_parsers import detect_template_parser
from raylm.errors import ModelError, first_line
from raylm.models.tokenizer import list_control_tokens
from raylm.utils.formatting import shorten_text

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase
    from vllm import CompletionOutput

logger = logging.getLogger(__name__)

ReferenceCalls = tuple[Sequence[ToolCall], Sequence[Tool]]
"""The calls of one turn, and the tools that it was offered."""

_PROBE: ReferenceCalls = ([{"type": "function", "function": {"name": "f", "arguments": {"x": "a b"}}}], [PROBE_TOOL])
_USE_SERVER = (
    "Start it with raylm serve and tool_call_parser=NAME (docs/serving.md#tool-calling), and use the server's URL as "
    "the model."
)
_MAX_QUOTED_CHARS = 200


class CallReader:
    """Reads one model's tool calls. Only one thread may use it at a time.

    Args:
        name: The model, for messages.
        template: Like `data.template`.
        options: Like `data.chat_template_kwargs`.
        fallback: Like `data.fallback_template`.
    """

    def __init__(
        self,
        tokenizer: "PreTrainedTokenizerBase",
        name: str,
        template: str,
        options: Mapping[str, Any],
        fallback: FallbackTemplate | None = None,
    ) -> None:
        self._tokenizer = tokenizer
        self._name = name
        self._setting = template
        self._options = options
        self._fallback = fallback

    def read(
        self, prompt_ids: Sequence[int], token_ids: Sequence[int], tools: Sequence[Tool], *, stop: str = ""
    ) -> ParsedCalls | None:
        """Returns a completion's calls, or None if there are no tools or no parser can be trusted.

        Args:
            token_ids: The generated tokens, with or without the end token.
            stop: The stop string that ended the completion.
        """
        return self._parse(prompt_ids, token_ids, tools, stop) if tools and self._is_trusted else None

    def read_output(
        self, prompt_ids: Sequence[int], output: "CompletionOutput", tools: Sequence[Tool]
    ) -> ParsedCalls | None:
        """Like `read`, for a finished vLLM output."""
        stop = output.stop_reason if isinstance(output.stop_reason, str) else ""
        return self.read(prompt_ids, output.token_ids, tools, stop=stop)

    def check(self, references: Iterable[ReferenceCalls] = ()) -> None:
        """Raises ModelError unless a parser reads back these calls as the template writes them.

        It skips a turn that the template rejects, and one that doesn't fit its tools, since some formats take an
        argument's type from the schema.
        """
        try:
            self._read_back(*_PROBE)
        except RowProblem as problem:
            raise self._refuse(problem.problem, problem.remedy) from None
        for calls, tools in references:
            if not any(find_misfit(call, tools) for call in calls):
                with suppress(RowProblem):
                    self._read_back(calls, tools)

    @cached_property
    def _is_trusted(self) -> bool:
        try:
            self.check()
        except ModelError as error:
            logger.warning("%s: %s They stay in the text. %s", self._name, error.problem, error.remedy)
            return False
        return True

    def _read_back(self, calls: Sequence[ToolCall], tools: Sequence[Tool]) -> None:
        """Raises RowProblem if the template can't write the calls, and ModelError if they're read differently."""
        numbered = number_calls(calls)
        messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "", "tool_calls": numbered}]
        segments = self._template.render({"messages": messages, "tools": list(tools)}).sequences[-1]
        start = next(index for index, segment in enumerate(segments) if segment.loss)
        prompt = "".join(segment.text for segment in segments[:start])
        written = "".join(segment.text for segment in segments if segment.loss)
        prompt_ids, token_ids = (self._tokenizer.encode(text, add_special_tokens=False) for text in (prompt, written))
        parsed = self._parse(prompt_ids, token_ids, tools)
        if parsed.is_broken or _list_functions(parsed.tool_calls) != _list_functions(calls):
            quoted = shorten_text(written, _MAX_QUOTED_CHARS)
            problem = f"vLLM's parser {self._parser_name} misreads this call from {self._template.name}: {quoted!r}."
            raise self._refuse(problem, _USE_SERVER)

    def _parse(
        self, prompt_ids: Sequence[int], token_ids: Sequence[int], tools: Sequence[Tool], stop: str = ""
    ) -> ParsedCalls:
        parser_class = self._parser_class
        from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest, ChatCompletionToolsParam

        text = self._tokenizer.decode(list(token_ids), skip_special_tokens=False, clean_up_tokenization_spaces=False)
        text = text.partition(stop)[0] if stop else text
        for end in self._end_tokens:
            text = text.removesuffix(end)
        answer = self._completions.read(prompt_ids, token_ids, text, stop=stop).answer
        offered = []
        for tool in tools:
            with suppress(ValidationError):  # a tool that's described in text has no types to offer
                offered.append(ChatCompletionToolsParam.model_validate(tool))
        request = ChatCompletionRequest.model_construct(messages=[], tools=offered, tool_choice="auto")
        try:
            _, content, found = parser_class(self._cached_tokenizer, offered).parse(
                answer, request, enable_auto_tools=True
            )
        except Exception as error:  # a model can write anything, and some parsers raise errors for it
            logger.debug("the tool call parser failed: %s", first_line(error))
            return ParsedCalls(self._remove_control_tokens(answer), is_broken=True)
        content = (content or "") if found else answer  # some parsers drop a call that they can't read
        calls = [{"name": call.name, "arguments": call.arguments} for call in found or ()]
        return collect_calls(self._remove_control_tokens(content), calls, is_broken=has_call_markup(content))

    @cached_property
    def _parser_class(self) -> Any:
        name = self._parser_name
        if reason := explain_missing_vllm():
            raise self._refuse("that takes vLLM's parsers, and vLLM isn't installed.", reason)
        return _import_parser(name)

    @cached_property
    def _parser_name(self) -> str:
        name = detect_template_parser(self._template, self._tokenizer)
        if name is None:
            raise self._refuse(f"{self._template.name} writes them in an unknown format.", _USE_SERVER)
        return name

    @cached_property
    def _template(self) -> ChatTemplate:
        if self._setting == PLAIN:
            raise self._refuse("template=none is for plain text.", "Set template.")
        return load_chat_template(self._setting, self._tokenizer, self._name, self._options, self._fallback)

    @cached_property
    def _completions(self) -> CompletionReader:
        markers = find_reasoning_markers(self._setting, self._tokenizer, self._name, self._options)
        return CompletionReader(self._tokenizer, markers)

    @cached_property
    def _cached_tokenizer(self) -> Any:
        """Each reply gets a new parser, as on a server, and many of them ask for the whole vocabulary."""
        from vllm.tokenizers.hf import get_cached_tokenizer

        return get_cached_tokenizer(self._tokenizer)

    @cached_property
    def _end_tokens(self) -> list[str]:
        return list(filter(None, [self._tokenizer.eos_token, *self._template.get_end_tokens()]))

    @cached_property
    def _control_tokens(self) -> tuple[str, ...]:
        return list_control_tokens(self._tokenizer)

    def _remove_control_tokens(self, text: str) -> str:
        for token in self._control_tokens:
            text = text.replace(token, "")
        return text

    def _refuse(self, reason: str, remedy: str) -> ModelError:
        return ModelError(self._name, f"its tool calls can't be read: {reason}", remedy)


def _import_parser(name: str) -> Any:
    """Keeps vLLM quiet, since it logs to stdout: notes as it's imported, and a traceback for each broken call."""
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        from vllm.parser import ParserManager

        for package in ("vllm.parser", "vllm.tool_parsers"):
            logging.getLogger(package).setLevel(logging.CRITICAL)
        return ParserManager.get_parser(tool_parser_name=name, enable_auto_tools=True)
    finally:
        logging.disable(disabled)


def _list_functions(calls: Sequence[ToolCall]) -> list[Any]:
    return [json.loads(dump_json(call["function"])) for call in calls]
