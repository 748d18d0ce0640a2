"""What clients get from vLLM's own parsers with the server's arguments. test_combinations.py uses a real server."""

import json
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.data.templates.resolve import load_chat_template
from raylm.engines.versions import has_vllm_0_36
from raylm.models.files.export_record import ExportRecord, digest_template
from raylm.models.template_defaults import add_default_variable, find_default_variables
from raylm.serving.engine_args import build_vllm_argv
from raylm.serving.templates import describe_template_mismatch
from raylm.serving.thinking import add_adapter_variables
from tests.data.support import bot, user
from tests.data.templates.support import CALL, OFFICIAL_TEMPLATES, TOOL, if_shared
from tests.support.tiny_model import CHATML, THINKING_CHATML, build_thinking_model, build_tokenizer

ON = {"enable_thinking": True}
EXPORTED = add_default_variable(THINKING_CHATML, "enable_thinking", False)
THOUGHT = "<think>pairs</think>four"
TOKENS = ("<think>", "</think>", "<tool_call>", "</tool_call>", "<|channel>", "<channel|>")


def build_chat_params(request: Any) -> Any:
    """Returns what vLLM renders a request with, where `reasoning_effort` has become a template variable."""
    from vllm.renderers.base import BaseRenderer

    if has_vllm_0_36():
        return BaseRenderer.resolve_chat_params(SimpleNamespace(chat_template_config=None), request.build_chat_params())
    return request.build_chat_params(None, "auto")


class Parsers:
    """The parsers of a server for a model with this template."""

    def __init__(self, folder: Path, template: str, *settings: str, tokens: tuple[str, ...] = TOKENS) -> None:
        self.tokenizer = build_tokenizer()
        self.tokenizer.add_tokens(list(tokens))
        self.tokenizer.bos_token = "<|endoftext|>"
        self.tokenizer.chat_template = template
        self.tokenizer.save_pretrained(folder)
        config = load_config(ServeConfig, {"model": str(folder)}, settings)
        argv = build_vllm_argv(config, str(folder), on_cpu=False, native_bf16=False)
        self._flags = dict(pairwise(argv))
        self.name = self._flags.get("--reasoning-parser")

    def parse(self, completion: str, **body: Any) -> tuple[str, str]:
        """Returns the reasoning, and the content followed by the called functions. A stream must give the same."""
        from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
        from vllm.parser import ParserManager

        request = ChatCompletionRequest(**{"messages": [user("Hi")], **body})
        defaults = json.loads(self._flags.get("--default-chat-template-kwargs", "{}"))
        variables = build_chat_params(request).with_defaults(defaults).chat_template_kwargs
        prompt = self.tokenizer.apply_chat_template([user("Hi")], body.get("tools"), return_dict=False, **variables)
        parser_class = ParserManager.get_parser(self._flags["--tool-call-parser"], self.name, enable_auto_tools=True)
        whole, stream = (parser_class(self.tokenizer, request.tools, chat_template_kwargs=variables) for _ in range(2))
        ids = self.tokenizer.encode(completion)
        reasoning, content, calls = whole.parse(completion, request, enable_auto_tools=True, model_output_token_ids=ids)
        deltas = []
        for count, token in enumerate(ids, 1):
            text = self.tokenizer.decode(token)
            if delta := stream.parse_delta(text, [token], request, prompt, finished=count == len(ids)):
                deltas.append(delta)
        names = "".join(call.name for call in calls or ())
        assert "".join(delta.reasoning or "" for delta in deltas).strip() == (reasoning or "").strip()
        assert "".join(delta.content or "" for delta in deltas).strip() == (content or "").strip()
        assert "".join(call.function.name or "" for delta in deltas for call in delta.tool_calls) == names
        return (reasoning or "").strip(), (content or "") + names


@pytest.mark.parametrize(
    ("template", "settings", "parser", "completion"),
    [
        (THINKING_CHATML, [], "qwen3", THOUGHT),
        (EXPORTED, [], "qwen3", "four"),
        (add_default_variable(EXPORTED, "enable_thinking", True), [], "qwen3", THOUGHT),
        (THINKING_CHATML.replace("is false", "is not true"), [], "qwen3", "four"),  # the small Qwen 3.5 models
        (THINKING_CHATML.replace("enable_thinking is false", "false"), [], None, "four"),  # Qwen3-Instruct-2507
        (THINKING_CHATML.replace("enable_thinking", "thinking"), [], "deepseek_v3", THOUGHT),
        (THINKING_CHATML + "{{ '<think>' if enable_thinking }}", [], None, "four"),  # the model decides
        (CHATML + "<think>", [], "deepseek_r1", "pairs</think>four"),
        (CHATML, [], None, "four"),
        (EXPORTED, ["engine.reasoning_parser=glm45"], "glm45", "four"),
        (EXPORTED, ["engine.default_chat_template_kwargs.note=1"], "qwen3", "four"),
        (EXPORTED, ["engine.default_chat_template_kwargs.enable_thinking=true"], "qwen3", THOUGHT),
        (THINKING_CHATML, ["engine.reasoning_parser=null"], None, "four"),
    ],
    ids=lambda value: str(value)[-12:],
)
def test_the_answer_is_the_content(
    template: str, settings: list[str], parser: str | None, completion: str, tmp_path: Path
) -> None:
    server = Parsers(tmp_path, template, *settings)
    assert server.name == parser
    assert server.parse(completion) == ("pairs" if "pairs" in completion else "", "four")


def test_no_parser_is_picked_without_its_tokens(tmp_path: Path) -> None:
    assert Parsers(tmp_path, CHATML + "<think>", tokens=()).name is None


@pytest.mark.parametrize("fields", [{}, {"chat_template_kwargs": ON}, {"reasoning_effort": "high"}])
def test_an_adapter_behaves_like_its_merged_export(fields: dict[str, Any], tmp_path: Path) -> None:
    completion = THOUGHT if fields else "four"
    expected = ("pairs" if fields else "", "four")
    body = {"messages": [user("Hi")], **fields}
    assert Parsers(tmp_path, EXPORTED).parse(completion, **body) == expected
    add_adapter_variables(body, find_default_variables(EXPORTED))
    assert Parsers(tmp_path, THINKING_CHATML).parse(completion, **body) == expected


def test_an_adapters_variables_are_no_template_mismatch(tmp_path: Path) -> None:
    build_thinking_model(tmp_path)
    record = ExportRecord(template=digest_template(EXPORTED))
    assert describe_template_mismatch(ServeConfig(model=str(tmp_path)), record, "adapter") is None


@pytest.mark.parametrize(
    ("name", "parser", "thought"),
    [
        ("qwen3", "qwen3", THOUGHT),
        ("qwen3_5_think", "qwen3", "pairs</think>four"),
        ("nemotron_3_nano", "qwen3", "pairs</think>four"),
        ("glm4moe", "glm45", THOUGHT),
        ("gemma4_v5", "gemma4", "<|channel>thought\npairs<channel|>four"),
        ("qwen3_instruct_2507", None, ""),
        *if_shared(
            ("Qwen-Qwen3-0.6B", "qwen3", THOUGHT),
            ("Qwen3.5-4B", "qwen3", "pairs</think>four"),
            ("NVIDIA-Nemotron-3-Nano-30B-A3B-BF16", "qwen3", "pairs</think>four"),
            ("GLM-4.6", "glm45", THOUGHT),
            ("GLM-4.7-Flash", "glm45", "pairs</think>four"),
            ("deepseek-ai-DeepSeek-V3.1", "deepseek_v3", "pairs</think>four"),
            ("poolside-Laguna-S-2.1", "deepseek_v3", "pairs</think>four"),
            ("google-gemma-4-31B-it", "gemma4", "<|channel>thought\npairs<channel|>four"),
            ("HuggingFaceTB-SmolLM3-3B", None, ""),
        ),
    ],
)
def test_exports_of_official_templates(name: str, parser: str | None, thought: str, tmp_path: Path) -> None:
    template = OFFICIAL_TEMPLATES[name].read_text()
    server = Parsers(tmp_path, add_default_variable(template, "enable_thinking", False))
    assert server.name == parser
    assert server.parse("four") == ("", "four")
    if parser:
        assert server.parse(thought, chat_template_kwargs=ON) == ("pairs", "four")


@pytest.mark.parametrize(
    "name", ["qwen3", "qwen3_5_think", *if_shared("Qwen-Qwen3-0.6B", "Qwen3.5-4B", "GLM-4.7-Flash")]
)
@pytest.mark.parametrize("reasoning", ["", "pairs"])
def test_trained_turns_come_back(name: str, reasoning: str, tmp_path: Path) -> None:
    template = OFFICIAL_TEMPLATES[name].read_text()
    server = Parsers(tmp_path, add_default_variable(template, "enable_thinking", bool(reasoning)))
    for turn, expected in ((bot("four"), "four"), (bot("", tool_calls=[CALL]), "read_thermometer")):
        chat = {"messages": [user("Hi"), {**turn, "reasoning": reasoning}], "tools": [TOOL]}
        [sequence] = load_chat_template("auto", server.tokenizer, name).render(chat).sequences
        trained = "".join(segment.text for segment in sequence if segment.loss).removesuffix("<|im_end|>")
        thought, answer = server.parse(trained, tools=[TOOL])
        if reasoning:  # vLLM keeps the blank line after Qwen's thinking
            answer = answer.removeprefix("\n\n")
        assert (thought, answer) == (reasoning, expected)
