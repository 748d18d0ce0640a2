"""Tool calls in several families' formats, read by vLLM's real parsers, and the models whose calls can't be read."""

import json
from pathlib import Path
from typing import Any

import pytest

from raylm.config.generate import GenerateConfig
from raylm.config.inference import InferenceConfig, SamplingConfig
from raylm.data.formats.tool_calls import ParsedCalls
from raylm.engines.call_reader import CallReader
from raylm.errors import ModelError
from raylm.inference.backends.codec import TextCodec
from raylm.inference.backends.protocol import Request
from raylm.inference.generate import check_generation
from tests.support.tiny_model import build_tokenizer

PARAMETERS = {"type": "object", "properties": {"city": {"type": "string"}, "days": {"type": "integer"}}}
TOOLS: list[Any] = [{"type": "function", "function": {"name": "weather", "parameters": PARAMETERS}}]
ARGUMENTS = {"city": "Tromsø", "days": 2}
CALL: dict[str, Any] = {"type": "function", "function": {"name": "weather", "arguments": ARGUMENTS}}
JSON = json.dumps(ARGUMENTS)
HERMES = f'<tool_call>\n{{"name": "weather", "arguments": {JSON}}}\n</tool_call>'


def write_template(call: str, note: str = "") -> str:
    return (
        f"{{# {note} #}}{{% if tools %}}{{{{ tools | tojson }}}}{{% endif %}}"
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}"
        f"{{% for c in m.tool_calls or [] %}}{{% set f = c.function %}}{call}{{% endfor %}}<|im_end|>\n{{% endfor %}}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    )


XML = write_template(
    "<tool_call>\n<function={{ f.name }}>\n{% for k, v in f.arguments.items() %}<parameter={{ k }}>\n{{ v }}\n"
    "</parameter>\n{% endfor %}</function>\n</tool_call>"
)
LLAMA = write_template('{"name": "{{ f.name }}", "parameters": {{ f.arguments | tojson }}};', "<|start_header_id|>")
DEEPSEEK_TOKENS = [f"<｜tool▁{name}｜>" for name in ("calls▁begin", "call▁begin", "sep", "call▁end", "calls▁end")]
DEEPSEEK = "{}{}function{}NAME\n```json\nJSON\n```{}{}".format(*DEEPSEEK_TOKENS)


def open_reader(template: str, tokens: list[str] | None = None) -> tuple[CallReader, Any]:
    """Returns a reader for a preset or a Jinja template, and its tokenizer, which has `tokens` as control tokens."""
    tokenizer = build_tokenizer()
    tokenizer.add_tokens(tokens or [], special_tokens=True)
    if "{%" in template:
        tokenizer.chat_template = template
    return CallReader(tokenizer, "tiny", "auto" if "{%" in template else template, {}), tokenizer


@pytest.mark.parametrize(
    ("template", "tokens", "written"),
    [
        ("qwen2_5", [], HERMES),
        ("qwen3", ["<tool_call>", "</tool_call>"], HERMES),
        (
            write_template(DEEPSEEK.replace("NAME", "{{ f.name }}").replace("JSON", "{{ f.arguments | tojson }}")),
            DEEPSEEK_TOKENS,
            DEEPSEEK.replace("NAME", "weather").replace("JSON", JSON),
        ),
        (
            XML,
            ["<tool_call>", "</tool_call>"],
            "<tool_call>\n<function=weather>\n<parameter=city>\nTromsø\n</parameter>\n<parameter=days>\n2\n"
            "</parameter>\n</function>\n</tool_call>",
        ),
        (LLAMA, ["<|python_tag|>"], f'<|python_tag|>{{"name": "weather", "parameters": {JSON}}}'),
    ],
    ids=["qwen2_5", "qwen3", "deepseek_v3", "qwen3_coder", "llama3"],
)
def test_each_format_gives_the_same_call(template: str, tokens: list[str], written: str) -> None:
    reader, tokenizer = open_reader(template, tokens)
    reader.check([([CALL], TOOLS), ([CALL, CALL], TOOLS)])
    assert reader.read([], tokenizer.encode(f"{written}<|im_end|>"), TOOLS) == ParsedCalls("", [CALL])
    assert reader.read([], tokenizer.encode("No.<|im_end|>"), TOOLS) == ParsedCalls("No.", [])
    cut = reader.read([], tokenizer.encode(written[: written.index("weather") - 2]), TOOLS)
    assert cut is not None
    assert (cut.is_broken, cut.tool_calls) == (True, [])


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (f"One moment.\n{HERMES}\n{HERMES}", ParsedCalls("One moment.", [CALL, CALL])),
        (f"<think>{HERMES}</think>No.", ParsedCalls("No.", [])),
        ('{"name": "Ann", "age": 3}', ParsedCalls('{"name": "Ann", "age": 3}', [])),
        ('<tool_call>{"name": "weather", "arguments": 3}</tool_call>', ParsedCalls("", [], is_broken=True)),
    ],
)
def test_only_the_answers_calls_count(written: str, expected: ParsedCalls) -> None:
    reader, tokenizer = open_reader("qwen2_5")
    assert reader.read([], tokenizer.encode(written), TOOLS) == expected
    assert reader.read([], tokenizer.encode(written), []) is None


@pytest.mark.parametrize(
    ("template", "says"),
    [
        ("auto", "drops a tool call. Set template=qwen"),
        (write_template("CALL {{ f | tojson }}"), "unknown format. Start it with raylm serve"),
        (write_template("<tool_call>{{ f.arguments }}</tool_call>", '"name" "arguments"'), "hermes misreads"),
    ],
    ids=["dropped", "unknown", "misread"],
)
def test_calls_stay_text_without_a_trusted_parser(template: str, says: str, caplog: pytest.LogCaptureFixture) -> None:
    reader, tokenizer = open_reader(template)
    with pytest.raises(ModelError, match=says):
        reader.check([([CALL], TOOLS)])
    assert [reader.read([], tokenizer.encode(HERMES), TOOLS) for _ in range(2)] == [None, None]
    assert caplog.text.count("They stay in the text") == 1


def test_a_reference_that_fits_its_tool_must_be_read_back() -> None:
    reader, _ = open_reader("qwen2_5")
    call = {"type": "function", "function": {"name": "weather", "arguments": {"city": "</tool_call>"}}}
    with pytest.raises(ModelError, match="misreads"):
        reader.check([([call], TOOLS)])
    reader, _ = open_reader(XML, ["<tool_call>", "</tool_call>"])
    reader.check([([{"type": "function", "function": {"name": "weather", "arguments": {"days": "2"}}}], TOOLS)])


def test_without_vllm_the_error_says_how_to_install_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.engines.installation.find_spec", lambda name: None)
    with pytest.raises(ModelError, match=r"vLLM isn't installed.*pip install"):
        open_reader("qwen2_5")[0].check()


def test_a_codec_reads_calls_whose_markers_its_text_drops(tmp_path: Path) -> None:
    _, tokenizer = open_reader("qwen2_5", ["<tool_call>", "</tool_call>"])
    tokenizer.save_pretrained(tmp_path)
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    codec = TextCodec(InferenceConfig(model=str(tmp_path), template="qwen2_5"))
    request = Request([{"role": "user", "content": "Hi"}], SamplingConfig(), TOOLS)
    ids = tokenizer.encode(f"{HERMES}<|im_end|>")
    completion = codec.decode(request, [], ids)
    assert "<tool_call>" not in completion.text
    assert completion.parsed.calls == ParsedCalls("", [CALL])
    *earlier, last = codec.stream(request, [], ids)
    assert ({reply.calls for reply in earlier}, last.calls) == ({None}, completion.parsed.calls)


def test_generate_refuses_reference_calls_that_it_cant_read(tiny_model_dir: Path, tmp_path: Path) -> None:
    messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "tool_calls": [CALL]}]
    data = tmp_path / "rows.jsonl"
    settings = {"model": str(tiny_model_dir), "data": str(data), "output": f"{tmp_path}/out.jsonl", "max_tokens": 4}
    config = GenerateConfig.model_validate({**settings, "backend": "transformers"})
    data.write_text(json.dumps({"messages": messages[:1], "tools": TOOLS}))
    check_generation(config)
    data.write_text(json.dumps({"messages": messages, "tools": TOOLS}))
    with pytest.raises(ModelError, match="Set template=qwen"):
        check_generation(config)
    check_generation(config.replace({"template": "qwen2_5"}))
