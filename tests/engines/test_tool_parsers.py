"""Selection of the tool parser by the chat template, for known model families and for raylm's presets."""

import json
from pathlib import Path
from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.serving import ServeArgs, ServeConfig
from raylm.data.templates.resolve import load_chat_template
from raylm.engines.tool_parsers import (
    TOOL_PARSERS,
    detect_tool_parser,
    find_tokenizer_folder,
    make_tool_options,
    supports_auto_tool_choice,
)
from raylm.errors import ConfigError
from raylm.serving.engine_args import build_vllm_argv

# How each family writes calls, as its own template says; shortened.
LLAMA = '{% if tools %}Respond in the format {"name": function name, "parameters": {}}<|start_header_id|>{% endif %}'
MISTRAL = "{% if tools %}[AVAILABLE_TOOLS]{% endif %}{{ '[TOOL_CALLS] [' }}"
QWEN_CODER = "{% if tools %}<tool_call>\n<function=example_function_name>\n</tool_call>{% endif %}"
GLM = "{% if tools %}<tool_call>{name}\n<arg_key>{key}</arg_key></tool_call>{% endif %}"


HARMONY = "{{ tools }}<|start|>assistant<|channel|>commentary to=functions.x<|message|>"
HERMES = {"enable_auto_tool_choice": True, "tool_call_parser": "hermes"}


@pytest.mark.parametrize(
    ("template", "tokens", "parser"),
    [
        (LLAMA, ["<|python_tag|>"], "llama3_json"),
        (LLAMA, [], None),
        (MISTRAL, ["[TOOL_CALLS]"], "mistral"),
        (QWEN_CODER, ["<tool_call>", "</tool_call>"], "qwen3_coder"),
        (GLM, ["<tool_call>", "</tool_call>"], "glm45"),
        (HARMONY, ["<|channel|>"], "openai"),
        ("{{ messages }}", ["<tool_call>", "[TOOL_CALLS]"], None),
        ("{% if tools %}{{ tools }}{% endif %}", ["<tool_call>"], None),
    ],
)
def test_a_template_names_its_parser(template: str, tokens: list[str], parser: str | None) -> None:
    assert detect_tool_parser(template, json.dumps({"added_tokens": tokens}, ensure_ascii=False)) == parser


@pytest.mark.parametrize("preset", ["qwen2_5", "qwen3"])
def test_presets_that_write_calls_as_hermes_does(preset: str, tokenizer: Any) -> None:
    assert detect_tool_parser(load_chat_template(preset, tokenizer, "tiny").to_jinja(), "") == "hermes"


def test_vllm_has_every_parser_of_the_table() -> None:
    from vllm.tool_parsers import ToolParserManager

    assert {row.parser for row in TOOL_PARSERS} <= set(ToolParserManager.list_registered())


def test_a_folder_decides_and_engine_has_the_last_word(tmp_path: Path) -> None:
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"chat_template": "nothing"}))
    (tmp_path / "tokenizer.json").write_text(json.dumps({"added_tokens": ["[TOOL_CALLS]"]}))
    folder = str(tmp_path)
    assert make_tool_options("auto", {}, folder) == HERMES
    assert not supports_auto_tool_choice("auto", {}, folder)
    assert supports_auto_tool_choice("hermes", {}, folder)
    named = [{"name": "default", "template": "x"}, {"name": "tool_use", "template": MISTRAL}]
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"chat_template": named}))
    mistral = {"enable_auto_tool_choice": True, "tool_call_parser": "mistral"}
    assert make_tool_options("auto", {}, folder) == mistral
    assert supports_auto_tool_choice("auto", {}, folder)
    assert make_tool_options("none", {}, folder) == {}
    assert make_tool_options("hermes", {}, folder) == {**mistral, "tool_call_parser": "hermes"}
    assert make_tool_options("auto", {"tool_call_parser": "xlam"}, folder) == {}
    assert make_tool_options("auto", {}, "org/model") == {}
    words = build_vllm_argv(ServeArgs(model=folder), folder, on_cpu=True, native_bf16=False)
    assert words[words.index("--tool-call-parser") + 1] == "mistral"
    assert "--enable-auto-tool-choice" in words


def test_the_template_of_a_hub_id_decides_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is read from the cache here. Normally, it would be downloaded."""
    from huggingface_hub import constants

    repository = tmp_path / "models--org--model"
    snapshot = repository / "snapshots" / "abc"
    snapshot.mkdir(parents=True)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text("abc")
    (snapshot / "config.json").write_text("{}")
    (snapshot / "tokenizer_config.json").write_text(json.dumps({"chat_template": MISTRAL}))
    (snapshot / "tokenizer.json").write_text(json.dumps({"added_tokens": ["[TOOL_CALLS]"]}))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    folder = find_tokenizer_folder("org/model", {})
    args = ServeArgs(model="org/model")
    words = build_vllm_argv(args, "org/model", on_cpu=True, native_bf16=False, tokenizer=folder)
    assert words[words.index("--tool-call-parser") + 1] == "mistral"


def test_two_keys_for_one_thing_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"tool_call_parser can't be combined with engine\.tool_call_parser"):
        load_config(ServeConfig, {"model": "m", "tool_call_parser": "hermes", "engine": {"tool_call_parser": "xlam"}})
