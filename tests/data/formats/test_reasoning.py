"""Thinking is split from the answer with the markers of the model's own template. All markers here are invented."""

from dataclasses import dataclass
from typing import Any

import pytest

from raylm.data.formats.reasoning import (
    CompletionReader,
    ParsedCompletion,
    ReasoningMarkers,
    close_reasoning,
    split_reasoning,
)
from raylm.data.templates.resolve import find_reasoning_markers, load_chat_template
from tests.data.support import bot, user
from tests.support.tiny_model import build_tokenizer


@dataclass(frozen=True)
class Family:
    """answer: Jinja for an answer `m`. opened: end of the prompt. written: what the model writes after it."""

    answer: str
    opened: str
    written: str
    control_tokens: tuple[str, ...] = ()


FAMILIES = {
    "tags": Family(
        "{% if m.reasoning %}<hm>{{ m.reasoning }}</hm>{% endif %}{{ m.content }}", "", "<hm>5, or 4?</hm>4"
    ),
    "control tokens that the prompt opens": Family(
        "<|muse|>{{ m.reasoning }}<|say|>{{ m.content }}", "<|muse|>", "5, or 4?<|say|>4", ("<|muse|>", "<|say|>")
    ),
    "markers of several tokens": Family(
        "<|a|>plan<|b|>{{ m.reasoning }}<|b|><|a|>reply<|b|>{{ m.content }}<|z|>",
        "<|a|>plan<|b|>",
        "5, or 4?<|b|><|a|>reply<|b|>4<|z|>",
        ("<|a|>", "<|b|>", "<|z|>"),
    ),
    "channels": Family(
        "{% if m.reasoning %}<|to|>me<|:|>{{ m.reasoning }}<|.|>{% endif %}<|to|>you<|:|>{{ m.content }}",
        "",
        "<|to|>me<|:|>5, or 4?<|.|><|to|>you<|:|>4",
        ("<|to|>", "<|:|>", "<|.|>"),
    ),
    "words": Family(
        "{% if m.reasoning %}{{ m.reasoning }}\nResult:\n{% endif %}{{ m.content }}",
        "Notes:\n",
        "5, or 4?\nResult:\n4",
    ),
    "parts of the content": Family(
        "{% if m.content is string %}{{ m.content }}{% else %}[MULL]{{ m.content[0].thinking }}[/MULL]"
        "{{ m.content[1].text }}{% endif %}",
        "",
        "[MULL]5, or 4?[/MULL]4",
        ("[MULL]", "[/MULL]"),
    ),
    "only before tool calls": Family(
        "{% if m.tool_calls %}<|aside>{{ m.reasoning }}<aside|><call>{% endif %}{{ m.content }}",
        "",
        "<|aside>5, or 4?<aside|>4",
        ("<|aside>", "<aside|>"),
    ),
    "only if enabled": Family(
        "{% if enable_thinking %}<hm>{{ m.reasoning }}</hm>{% endif %}{{ m.content }}", "", "<hm>5, or 4?</hm>4"
    ),
    "only in the prompt": Family("{{ m.content }}", "<ponder>\n", "5, or 4?\n</ponder>\n\n4"),
    "not in the template": Family("{{ m.content }}", "", "<think>5, or 4?</think>4", ("<think>", "</think>")),
}


def tokenizer_of(family: Family) -> Any:
    tokenizer = build_tokenizer()
    tokenizer.add_special_tokens({"additional_special_tokens": [*family.control_tokens, "<|noise|>"]})
    tokenizer.chat_template = (
        "{% for m in messages %}<|im_start|>{{ m.role }}\n"
        f"{{% if m.role == 'assistant' %}}{family.answer}{{% else %}}{{{{ m.content }}}}{{% endif %}}<|im_end|>"
        f"{{% endfor %}}{{% if add_generation_prompt %}}<|im_start|>assistant\n{family.opened}{{% endif %}}"
    )
    return tokenizer


def read(tokenizer: Any, written: str, setting: str = "auto", stop: str = "") -> ParsedCompletion:
    """Returns the completion for tokens, of which an engine returns the text without control tokens."""
    prompt = load_chat_template(setting, tokenizer, "m").render_prompt({"messages": [user("2 + 2?")]})
    prompt_ids, ids = tokenizer([prompt, written])["input_ids"]
    text = tokenizer.decode(ids, skip_special_tokens=True).removesuffix(stop)
    reader = CompletionReader(tokenizer, find_reasoning_markers(setting, tokenizer, "m"))
    return reader.read(prompt_ids, ids, text, stop=stop)


@pytest.mark.parametrize("name", FAMILIES)
def test_the_template_says_where_thinking_ends(name: str) -> None:
    family = FAMILIES[name]
    tokenizer = tokenizer_of(family)
    expected = ParsedCompletion(family.opened + family.written, "5, or 4?", "4")
    assert read(tokenizer, f"{family.written}<|im_end|>") == expected
    assert read(tokenizer, f"{family.written}<|noise|><|im_end|>") == expected
    assert split_reasoning(expected.text, find_reasoning_markers("auto", tokenizer, "m")) == expected
    cut = family.written.partition(", or")[0]
    assert read(tokenizer, cut) == ParsedCompletion(family.opened + cut, "5", "")


@pytest.mark.parametrize(
    ("name", "written", "answer"),
    [
        ("tags", " 4\n", " 4\n"),
        ("channels", "<|to|>you<|:|>4", "4"),
        ("tags", "Write <hm> first.", "Write <hm> first."),
    ],
)
def test_a_completion_without_thinking_is_the_answer(name: str, written: str, answer: str) -> None:
    assert read(tokenizer_of(FAMILIES[name]), f"{written}<|im_end|>") == ParsedCompletion(answer, None, answer)


def test_a_stop_string_is_not_part_of_the_answer() -> None:
    tokenizer = tokenizer_of(FAMILIES["control tokens that the prompt opens"])
    assert read(tokenizer, "5?<|say|>4 Next", stop=" Next").answer == "4"


@pytest.mark.parametrize(
    ("setting", "written", "text"),
    [
        ("qwen3", "<think>5?</think>4", "<think>5?</think>4"),
        ("deepseek_r1", "5?</think>4", "<think>\n5?</think>4"),
        ("Q: {input_text} A: <ifm|think>\n", "5?</ifm|think>4", "<ifm|think>\n5?</ifm|think>4"),
        ("chatml", "<hm>5?</hm>4", "<hm>5?</hm>4"),  # the model keeps the markers of its own template
    ],
)
def test_presets(setting: str, written: str, text: str) -> None:
    assert read(tokenizer_of(FAMILIES["tags"]), written, setting) == ParsedCompletion(text, "5?", "4")


def test_a_prompt_that_closes_the_thinking_or_ends_with_a_header_opens_nothing() -> None:
    closed = Family("<hm>{{ m.reasoning }}</hm>{{ m.content }}", "<hm></hm>", "4")
    header = Family("<bot>{{ m.content }}", "<bot>", "4")
    for family in (closed, header):
        assert read(tokenizer_of(family), "4") == ParsedCompletion("4", None, "4")


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("<mm:think>5?</mm:think>4", "4"),
        ("<|START_THINKING|>5?<|END_THINKING|><|START_RESPONSE|>4<|END_RESPONSE|>", "4"),
        ("5?<|END_THINKING|><|START_TEXT|>4<|END_TEXT|>", "4"),
        ("<|channel>thought\n5?<channel|>4", "4"),
        ("<think>5?</think>3<think>no</think>4", "4"),
        ("<think>5?</think>4\n<think>or", ""),
        ("<think>5?</think>Write [/THINK].", "Write [/THINK]."),
    ],
)
def test_usual_markers_need_no_template(text: str, answer: str) -> None:
    assert split_reasoning(text).answer == answer


@pytest.mark.parametrize("start", ["", "Sure.\n"])
def test_a_sentence_alone_is_no_marker(start: str) -> None:
    text = f"{start}Here are my reasoning steps:\n1. Two pairs.\nThe answer is 4."
    assert split_reasoning(text) == ParsedCompletion(text, None, text)
    assert split_reasoning(f"{text}\n[BEGIN FINAL RESPONSE]4[END FINAL RESPONSE]").answer == "4"
    tokenizer = tokenizer_of(FAMILIES["tags"])
    assert read(tokenizer, text).answer == text
    assert read(tokenizer, "4", "Q: {input_text}\nHere are my reasoning steps:\n").answer == "4"


def test_a_template_that_asks_for_a_final_response_makes_the_sentence_a_marker() -> None:
    tokenizer = tokenizer_of(FAMILIES["not in the template"])
    tokenizer.chat_template = f"Write [BEGIN FINAL RESPONSE] before the answer.{tokenizer.chat_template}"
    assert read(tokenizer, "Here are my reasoning steps:\n5, or").answer == ""


def test_thinking_can_be_closed_for_an_answer_that_follows_at_once() -> None:
    markers = [ReasoningMarkers("<|muse|>", "<|.|>", separator="<|.|><|say|>")]
    assert close_reasoning("bot<|muse|>", markers) == "bot<|muse|><|.|><|say|>"
    assert close_reasoning("<|muse|>?<|.|>bot", markers) == "<|muse|>?<|.|>bot"


def test_training_reports_dropped_thinking_with_any_markers() -> None:
    family = Family("{{ m.content.split('</ponder>')[-1] }}", "<ponder>", "")
    template = load_chat_template("auto", tokenizer_of(family), "m")
    assert not template.render({"messages": [user("a"), bot("<ponder>5?</ponder>4")]}).dropped
    family = Family("{{ m.content.split('[/THINK]')[-1] }}", "", "")
    template = load_chat_template("auto", tokenizer_of(family), "m")
    assert "thinking" in template.render({"messages": [user("a"), bot("[THINK]5?[/THINK]4")]}).dropped
