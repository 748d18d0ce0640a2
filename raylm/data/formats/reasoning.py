"""Splits a completion into the model's thinking (its reasoning) and its final answer.

The markers come from the model's chat template (reasoning_probe.py). The common markers in this file also apply,
because some templates don't render thinking, and the template behind a server or a completions file is unknown. We
don't use vLLM's reasoning parsers, since each covers one model family and the user has to pick it.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from raylm.data.formats.tool_calls import ParsedCalls
from raylm.models.tokenizer import list_control_tokens

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase
    from vllm import CompletionOutput


@dataclass(frozen=True, slots=True)
class ReasoningMarkers:
    """The text that a model writes around its thinking and its answer, stripped of whitespace.

    Attributes:
        opening: Before the thinking.
        closing: After the thinking.
        separator: All text between thinking and answer, if it is more than `closing`, such as the header of a channel.
        answer_start: Before an answer without thinking.
        answer_end: After an answer, before the token that ends the turn.
    """

    opening: str
    closing: str
    separator: str = ""
    answer_start: str = ""
    answer_end: str = ""


@dataclass(frozen=True, slots=True)
class ParsedCompletion:
    """A completion and its parts.

    Attributes:
        text: The full completion with its markers, including an opening marker that ends the prompt.
        reasoning: The thinking without markers; None if there is none.
        answer: The final answer, which is the text after the thinking; empty if the thinking never ends.
        calls: The tool calls in the answer, which still has their text. None unless tools were offered and the model's
            calls can be read.
    """

    text: str
    reasoning: str | None
    answer: str
    calls: ParsedCalls | None = None


_THINK_TAG = re.compile(r"</?([\w:|]*think[\w:]*)>")
"""Tags such as <think>, <seed:think> and <think:opensource>. Group 1 is the name."""
_USUAL_MARKERS = (
    ReasoningMarkers("[THINK]", "[/THINK]"),  # Mistral
    ReasoningMarkers("◁think▷", "◁/think▷"),  # Kimi VL
    ReasoningMarkers("<|channel>thought", "<channel|>"),  # Gemma 4
    *(  # Command
        ReasoningMarkers(
            "<|START_THINKING|>", "<|END_THINKING|>", answer_start=f"<|START_{name}|>", answer_end=f"<|END_{name}|>"
        )
        for name in ("TEXT", "RESPONSE")
    ),
    ReasoningMarkers(  # gpt-oss
        "<|channel|>analysis<|message|>",
        "<|end|>",
        separator="<|end|><|start|>assistant<|channel|>final<|message|>",
        answer_start="<|channel|>final<|message|>",
    ),
    ReasoningMarkers(  # Kimi K3
        "<|open|>think<|sep|>",
        "<|close|>think<|sep|>",
        answer_start="<|open|>response<|sep|>",
        answer_end="<|close|>response<|sep|><|close|>message<|sep|>",
    ),
)
APRIEL_MARKERS = ReasoningMarkers(
    "Here are my reasoning steps:", "[BEGIN FINAL RESPONSE]", answer_end="[END FINAL RESPONSE]"
)
"""Any model could write this opening, so these apply only if the completion or template has the closing marker."""
_PROMPT_END_TOKENS = 64
"""Number of tokens at the end of a prompt that are searched for an opening marker."""


def split_reasoning(text: str, markers: Sequence[ReasoningMarkers] = ()) -> ParsedCompletion:
    """Splits a completion into thinking and answer. Text without markers is returned unchanged as the answer.

    The answer follows the last closing marker, even if the opening marker is missing. An opening marker in the middle
    of a line is ignored.

    Args:
        markers: The model's own markers (`resolve.find_reasoning_markers`), if known.
    """
    selected = _select_markers(text, markers)
    if selected is None:
        return ParsedCompletion(text, None, text)
    thinking, separator, answer = text.rpartition(selected.separator or selected.closing)
    if opening := _find_opening(answer, selected):  # the thinking never ends, or something other than an answer follows
        last_part, _, after = answer[opening.end() :].partition(selected.closing)
        thinking += separator + answer[: opening.end()] + last_part
        answer = after
    answer = answer.lstrip().removeprefix(selected.answer_start).lstrip()
    if selected.answer_end and selected.answer_end in answer:
        answer = answer.rpartition(selected.answer_end)[0].rstrip()
    if not (separator or opening):
        return ParsedCompletion(answer, None, answer)
    return ParsedCompletion(text, thinking.strip().removeprefix(selected.opening).strip(), answer)


def parse_server_completion(content: str, reasoning: str | None, *, is_truncated: bool) -> ParsedCompletion:
    """Parses a server's response without knowing its prompt or template.

    Args:
        reasoning: The thinking, if the server returned it separately. It gets wrapped in <think> tags. Thinking in
            `content` gets an opening marker if it lacks one, since the prompt probably ended with it.
        is_truncated: Whether the completion hit its length limit. If so, empty content means the thinking never
            finished.
    """
    if reasoning and is_truncated and not content:
        return ParsedCompletion(f"<think>\n{reasoning.strip()}", reasoning, "")
    if reasoning:
        return ParsedCompletion(
            f"<think>\n{reasoning.strip()}\n</think>\n\n{content.lstrip()}", reasoning, content.lstrip()
        )
    completion = split_reasoning(content)
    selected = _select_markers(content, ())
    if selected and completion.reasoning is not None and selected.opening not in content:
        return split_reasoning(f"{selected.opening}\n{content}")
    return completion


def close_reasoning(prompt: str, markers: Sequence[ReasoningMarkers] = ()) -> str:
    """Closes any thinking that a prompt opens, so that the answer comes next."""
    opened = _find_opened_markers(prompt, markers)
    if opened is None:
        return prompt
    separator = opened.separator or opened.closing + opened.answer_start
    if prompt.endswith("\n"):
        return f"{prompt}\n{separator}\n\n"
    return prompt + separator


def build_completion_fields(text: str, completion: ParsedCompletion) -> dict[str, str]:
    """Returns the `raylm generate` output fields for the engine's raw `text` and its parsed form (docs/generate.md)."""
    variants = {"full_completion": completion.text, "final_answer": completion.answer}
    return {"completion": text} | {key: variant for key, variant in variants.items() if variant != text}


def get_final_answer(line: Mapping[str, Any]) -> str | None:
    """Returns the answer from a `build_completion_fields` result, without thinking. None if there is no answer."""
    if "final_answer" in line:
        return str(line["final_answer"])
    answer = line.get("completion")
    return split_reasoning(answer).answer if isinstance(answer, str) else answer


class CompletionReader:
    """Reads completions from their tokens.

    The text of an engine is not enough: it lacks markers that are control tokens, and a marker that ends the prompt.

    Args:
        tokenizer: A fast tokenizer.
        markers: The model's own reasoning markers, if known.
    """

    def __init__(self, tokenizer: "PreTrainedTokenizerBase", markers: Sequence[ReasoningMarkers] = ()) -> None:
        self._tokenizer = tokenizer
        self._markers = markers
        self._control = {tokenizer.convert_tokens_to_ids(token): token for token in list_control_tokens(tokenizer)}

    def read_output(self, prompt_ids: Sequence[int], output: "CompletionOutput") -> ParsedCompletion:
        """Returns the completion from a finished vLLM output."""
        stop = output.stop_reason if isinstance(output.stop_reason, str) else ""
        return self.read(prompt_ids, output.token_ids, output.text, stop=stop)

    def show(self, prompt_ids: Sequence[int], token_ids: Sequence[int]) -> str:
        """Returns a completion for a report: its answer, or its thinking with the markers if it has no answer."""
        completion = self.read(prompt_ids, token_ids, self._tokenizer.decode(token_ids, skip_special_tokens=True))
        return (completion.answer or completion.text).strip()

    def read(
        self, prompt_ids: Sequence[int], token_ids: Sequence[int], text: str, *, stop: str = ""
    ) -> ParsedCompletion:
        """Returns the completion of a prompt.

        Args:
            text: The decoded `token_ids`, with or without control tokens.
            stop: The stop string at which `text` was cut.
        """
        prompt_end = self._decode(prompt_ids[-_PROMPT_END_TOKENS:])
        opened = _find_opened_markers(prompt_end, self._markers)
        opening = ""
        if opened:
            opening = prompt_end[prompt_end.rindex(opened.opening) :]
        ids = list(token_ids)
        if ids and ids[-1] in self._control:  # the end of the turn
            ids.pop()
        control = {self._control[token] for token in ids if token in self._control}
        selected = _select_markers(opening + self._decode(ids), self._markers) if control else None
        if selected:
            needed = {token for token in control if token in " ".join(astuple(selected))}
            if not all(token in text for token in needed):
                kept = [token for token in ids if token not in self._control or self._control[token] in needed]
                text = self._decode(kept)
                if stop and stop in text:
                    text = text.rpartition(stop)[0]
        return split_reasoning(opening + text, self._markers)

    def is_incomplete(self, token_ids: Sequence[int], stops: Sequence[str] = ()) -> bool:
        """Returns whether an unfinished completion may end partway through a character, a marker or a stop string. A
        stream has to wait for more tokens before it shows that text."""
        end = self._decode(token_ids[-_PROMPT_END_TOKENS:])
        markers = [text for each in _iterate_candidates("<think>", self._markers) for text in astuple(each)]
        starts = [text[:length] for text in (*markers, *stops) for length in range(1, len(text))]
        return end.endswith(("\N{REPLACEMENT CHARACTER}", *starts))

    def _decode(self, ids: Sequence[int]) -> str:
        return str(self._tokenizer.decode(list(ids), skip_special_tokens=False, clean_up_tokenization_spaces=False))


def _iterate_candidates(text: str, markers: Sequence[ReasoningMarkers]) -> Iterator[ReasoningMarkers]:
    yield from markers
    yield from _USUAL_MARKERS
    if APRIEL_MARKERS.closing in text:
        yield APRIEL_MARKERS
    for name in dict.fromkeys(_THINK_TAG.findall(text)):
        yield ReasoningMarkers(f"<{name}>", f"</{name}>")


def _find_opened_markers(prompt: str, markers: Sequence[ReasoningMarkers]) -> ReasoningMarkers | None:
    """Returns the markers of the thinking that a prompt opens at its end."""
    end = prompt.rstrip()
    candidates = _iterate_candidates(end.rpartition("\n")[2], markers)
    return next((candidate for candidate in candidates if candidate.opening and end.endswith(candidate.opening)), None)


def _select_markers(text: str, markers: Sequence[ReasoningMarkers]) -> ReasoningMarkers | None:
    """Returns the markers that a completion uses. Those with which it begins come first, because thinking and answer
    can quote others."""
    if not _compile_any_marker(*markers).search(text):
        return None
    start = text.lstrip()
    candidates = list(_iterate_candidates(text, markers))
    matching = [candidate for candidate in candidates if candidate.opening and start.startswith(candidate.opening)]
    matching = matching or [candidate for candidate in candidates if _has_markers(text, candidate)]
    if not matching:
        return None
    if matching[0] in markers:
        return matching[0]
    variants = [candidate for candidate in matching if candidate.opening == matching[0].opening]
    return next((candidate for candidate in variants if candidate.answer_start in text), matching[0])


@lru_cache
def _compile_any_marker(*markers: ReasoningMarkers) -> re.Pattern[str]:
    """Returns a regex that finds any candidate's markers, so that one search rules out a text without thinking."""
    texts = []
    for candidate in (*markers, *_USUAL_MARKERS, APRIEL_MARKERS):
        texts.append(candidate.separator or candidate.closing)
        texts += filter(None, (candidate.opening, candidate.answer_start))
    return re.compile("|".join([_THINK_TAG.pattern, *map(re.escape, texts)]))


def _has_markers(text: str, markers: ReasoningMarkers) -> bool:
    if markers.answer_start and text.lstrip().startswith(markers.answer_start):
        return True
    return (markers.separator or markers.closing) in text or _find_opening(text, markers) is not None


def _find_opening(text: str, markers: ReasoningMarkers) -> re.Match[str] | None:
    """Returns the first opening marker at the start of a line."""
    if not markers.opening or markers.opening not in text:
        return None
    return re.search(rf"^[ \t]*{re.escape(markers.opening)}", text, re.MULTILINE)
