"""A vLLM reasoning parser that gives agents separate `content` and `reasoning` fields.

The agent server (rollouts/agents/server.py) does the actual splitting, because that takes the tokens and prompt, which
vLLM doesn't pass to parsers. A streamed completion arrives as a single chunk.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from raylm.data.formats.reasoning import ParsedCompletion

if TYPE_CHECKING:
    from pydantic import BaseModel

_NAME = "raylm"


def register_reasoning_parser(get_completion: Callable[[str], ParsedCompletion]) -> str:
    """Registers the parser in this process and returns its name.

    Args:
        get_completion: Returns the completion for a text that the engine has returned.
    """
    from vllm.entrypoints.generate.base.protocol import DeltaMessage
    from vllm.reasoning import ReasoningParser, ReasoningParserManager

    class PassThroughParser(ReasoningParser):
        """vLLM creates one for each request."""

        _has_reasoning = False

        def extract_reasoning(self, model_output: str, request: "BaseModel") -> tuple[str | None, str | None]:
            completion = get_completion(model_output)
            return completion.reasoning or None, completion.answer

        def extract_reasoning_streaming(
            self, previous_text: str, current_text: str, *_: Sequence[int], **__: Sequence[int]
        ) -> DeltaMessage:
            completion = get_completion(current_text)
            self._has_reasoning = completion.reasoning is not None
            return DeltaMessage(reasoning=completion.reasoning or None, content=completion.answer)

        def is_reasoning_end(self, input_ids: Sequence[int]) -> bool:
            return False  # vLLM asks this about the prompt, and would skip the parser

        def is_reasoning_end_streaming(self, input_ids: Sequence[int], delta_ids: Iterable[int]) -> bool:
            return True

        def extract_content_ids(self, input_ids: list[int]) -> list[int]:
            return [] if self._has_reasoning else input_ids  # without tokens, tool parsers read the text

    ReasoningParserManager.register_module(_NAME, module=PassThroughParser)
    return _NAME
