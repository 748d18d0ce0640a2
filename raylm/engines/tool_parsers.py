"""Finds vLLM's parser for a model's tool calls from its chat template.

A template that supports tools describes the format of calls. A row of TOOL_PARSERS matches if this description is
unambiguous. With other templates only forced calls work, because a wrong parser would miss the calls that the model
chooses to make.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raylm.models.folder import fetch_model_files, read_json

FALLBACK_PARSER = "hermes"
"""Parser for templates that match no row. It reads forced calls, because vLLM constrains these to the parser's
format."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ToolParserSpec:
    """marks: texts that must all be in the template. tokens: control tokens that the parser requires."""

    parser: str
    marks: tuple[str, ...]
    tokens: tuple[str, ...] = ()


# The first matching row is used, so rows with more marks come first.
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

    vocabulary: text that contains the tokenizer's control tokens, such as its tokenizer.json.
    """
    if "tools" not in template:
        return None
    for row in TOOL_PARSERS:
        if all(mark in template for mark in row.marks) and all(
            json.dumps(token, ensure_ascii=False) in vocabulary for token in row.tokens
        ):
            return row.parser
    return None


def make_tool_options(choice: str, engine: Mapping[str, Any], folder: str) -> dict[str, Any]:
    """Returns vLLM's arguments for `tool_call_parser`: none if `engine` has them, or if the model has no chat template.

    choice: `auto`, `none`, or the name of a parser. folder: as returned by `find_tokenizer_folder`.
    """
    if choice == "none" or {"tool_call_parser", "enable_auto_tool_choice"} & engine.keys():
        return {}
    if choice == "auto":
        if not read_chat_template(engine, folder):
            return {}
        choice = _known_parser(engine, folder) or FALLBACK_PARSER
    return {"enable_auto_tool_choice": True, "tool_call_parser": choice}


def supports_auto_tool_choice(choice: str, engine: Mapping[str, Any], folder: str) -> bool:
    """Returns False if the format of the model's own calls is unknown, so that only forced calls work.

    Arguments: see `make_tool_options`.
    """
    is_forced = choice == "auto" and make_tool_options(choice, engine, folder)
    return not is_forced or _known_parser(engine, folder) is not None


def find_tokenizer_folder(model: str, engine: Mapping[str, Any]) -> str:
    """Returns the folder with a model's tokenizer and chat template. model: folder or hub id, see
    `fetch_model_files`."""
    names = ("chat_template.jinja", "tokenizer_config.json", "tokenizer.json")
    revision = engine.get("tokenizer_revision") or engine.get("revision")
    return fetch_model_files(names, str(engine.get("tokenizer") or model), revision)


def lacks_chat_template(model: str, engine: Mapping[str, Any]) -> bool:
    """Returns whether a server has no chat template. model: folder or hub id. False if its files are not available."""
    folder = find_tokenizer_folder(model, engine)
    return Path(folder).is_dir() and not read_chat_template(engine, folder)


def read_chat_template(engine: Mapping[str, Any], folder: str) -> str:
    """Returns the chat template: `engine.chat_template` (a file or Jinja text), else the folder's, else an empty
    text."""
    setting = engine.get("chat_template")
    if isinstance(setting, str):
        return _text(Path(setting)) if "{" not in setting else setting
    if in_file := _text(Path(folder) / "chat_template.jinja"):
        return in_file
    # Image processors store it in a separate file.
    config = read_json(Path(folder) / "chat_template.json") or read_json(Path(folder) / "tokenizer_config.json")
    templates = config.get("chat_template") or ""
    if isinstance(templates, list):  # several named templates
        named = {entry["name"]: entry["template"] for entry in templates}
        return str(named.get("tool_use", named.get("default", "")))
    return str(templates)


def _known_parser(engine: Mapping[str, Any], folder: str) -> str | None:
    return detect_tool_parser(read_chat_template(engine, folder), _text(Path(folder) / "tokenizer.json"))


def _text(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""
