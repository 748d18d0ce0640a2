"""Picks vLLM's tool call parser based on a model's chat template.

A template that supports tools describes the format of calls. An entry of TOOL_PARSERS matches if this description is
unambiguous. With other templates only forced calls work, because a wrong parser would miss the calls that the model
chooses to make.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.models.files.folder import read_json
from raylm.models.files.opened import open_model
from raylm.models.template_defaults import remove_default_system

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from raylm.data.templates.chat import ChatTemplate

FALLBACK_PARSER = "hermes"
"""Parser for templates that match no entry. It reads forced calls, because vLLM constrains these to the parser's
format."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ToolParserSpec:
    """How to recognize the models for one of vLLM's tool call parsers.

    Attributes:
        parser: Its name in vLLM.
        marks: Strings that must all appear in the chat template.
        tokens: Special tokens that the parser requires.
    """

    parser: str
    marks: tuple[str, ...]
    tokens: tuple[str, ...] = ()


# The first match is used, so entries with more marks come first.
TOOL_PARSERS = (
    ToolParserSpec(parser="glm45", marks=("<tool_call>", "<arg_key>"), tokens=("<tool_call>", "</tool_call>")),
    ToolParserSpec(parser="qwen3_coder", marks=("<tool_call>", "<function="), tokens=("<tool_call>", "</tool_call>")),
    ToolParserSpec(parser="hermes", marks=("<tool_call>", '"name"', '"arguments"')),
    ToolParserSpec(parser="hermes", marks=("<tool_call>", r"\"name\"", r"\"arguments\"")),
    ToolParserSpec(parser="llama3_json", marks=("<|start_header_id|>", '"parameters"'), tokens=("<|python_tag|>",)),
    ToolParserSpec(parser="mistral", marks=("[TOOL_CALLS]",), tokens=("[TOOL_CALLS]",)),
    ToolParserSpec(
        parser="deepseek_v3",
        marks=("<｜tool▁calls▁begin｜>", "```json"),
        tokens=("<｜tool▁calls▁begin｜>", "<｜tool▁call▁begin｜>"),
    ),
    ToolParserSpec(parser="kimi_k2", marks=("<|tool_calls_section_begin|>",), tokens=("<|tool_calls_section_begin|>",)),
    ToolParserSpec(parser="openai", marks=("<|channel|>", "<|message|>", "functions."), tokens=("<|channel|>",)),
    ToolParserSpec(parser="internlm", marks=("<|action_start|>", "<|plugin|>"), tokens=("<|plugin|>",)),
)


def detect_tool_parser(template: str, vocabulary: str) -> str | None:
    """Returns the parser for a Jinja template, or None if it has no tools or its format is ambiguous.

    Args:
        vocabulary: Text that contains the tokenizer's special tokens, such as its tokenizer.json.
    """
    template = remove_default_system(template)  # its text could contain any marks
    if "tools" not in template:
        return None
    for spec in TOOL_PARSERS:
        has_marks = all(mark in template for mark in spec.marks)
        if has_marks and has_tokens(vocabulary, spec.tokens):
            return spec.parser
    return None


def detect_template_parser(template: "ChatTemplate", tokenizer: "PreTrainedTokenizerBase") -> str | None:
    """Like `detect_tool_parser`, for a template and a tokenizer that are already loaded."""
    source = template.export(None)
    if isinstance(source, dict):
        source = source.get("tool_use", source.get("default", ""))
    return detect_tool_parser(source, json.dumps(list(tokenizer.get_added_vocab()), ensure_ascii=False))


def make_tool_options(parser: str, engine: Mapping[str, Any], folder: str) -> dict[str, Any]:
    """Returns vLLM's arguments for `tool_call_parser`: none if `engine` has them, or if the model has no chat template.

    Args:
        parser: `auto`, `none`, or the name of a parser.
        folder: As returned by `find_tokenizer_folder`.
    """
    if parser == "none" or {"tool_call_parser", "enable_auto_tool_choice"} & engine.keys():
        return {}
    if parser == "auto":
        if not read_chat_template(engine, folder):
            return {}
        parser = _detect_model_parser(engine, folder) or FALLBACK_PARSER
    return {"enable_auto_tool_choice": True, "tool_call_parser": parser}


def supports_auto_tool_choice(parser: str, engine: Mapping[str, Any], folder: str) -> bool:
    """Returns whether `tool_choice="auto"` works. If the model's tool call format is unknown, only forced calls do.

    Arguments: see `make_tool_options`.
    """
    is_detected = parser == "auto" and make_tool_options(parser, engine, folder)
    return not is_detected or _detect_model_parser(engine, folder) is not None


def find_tokenizer_folder(model: str, engine: Mapping[str, Any]) -> str:
    """Returns the folder with the tokenizer and chat template of a model (folder or Hub ID)."""
    revision = engine.get("tokenizer_revision") or engine.get("revision")
    return str(open_model(str(engine.get("tokenizer") or model), revision).fetch())


def lacks_chat_template(model: str, engine: Mapping[str, Any]) -> bool:
    """Returns whether a model (folder or Hub ID) would be served without a chat template."""
    return not read_chat_template(engine, find_tokenizer_folder(model, engine))


def read_own_template(model: str) -> str:
    """Returns the chat template of a model or adapter (folder, URI or Hub ID), or an empty string."""
    return read_chat_template({}, find_tokenizer_folder(model, {}))


def read_chat_template(engine: Mapping[str, Any], folder: str) -> str:
    """Returns `engine.chat_template` (a file or Jinja text), the folder's template if unset, or an empty string."""
    setting = engine.get("chat_template")
    if isinstance(setting, str):
        is_jinja = "{" in setting
        return setting if is_jinja else _read_text(Path(setting))
    if template := _read_text(Path(folder) / "chat_template.jinja"):
        return template
    # Image processors store it in a separate file.
    config = read_json(Path(folder) / "chat_template.json") or read_json(Path(folder) / "tokenizer_config.json")
    templates = config.get("chat_template") or ""
    if isinstance(templates, list):  # several named templates
        by_name = {entry["name"]: entry["template"] for entry in templates}
        return str(by_name.get("tool_use", by_name.get("default", "")))
    return str(templates)


def read_vocabulary(folder: str) -> str:
    """Returns the text of a folder's tokenizer.json, which is faster to search than to parse."""
    return _read_text(Path(folder) / "tokenizer.json")


def has_tokens(vocabulary: str, tokens: Iterable[str]) -> bool:
    """Returns whether a result of `read_vocabulary` has all of these tokens."""
    return all(json.dumps(token, ensure_ascii=False) in vocabulary for token in tokens)


def _detect_model_parser(engine: Mapping[str, Any], folder: str) -> str | None:
    return detect_tool_parser(read_chat_template(engine, folder), read_vocabulary(folder))


def _read_text(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""
