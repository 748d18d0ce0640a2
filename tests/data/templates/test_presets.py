"""The text of every template preset, and the part of it that is trained."""

import copy
import re
from pathlib import Path
from typing import Any

import pytest

from raylm.data.problems import RowProblem
from raylm.data.templates.presets import PRESETS, get_preset, read_template
from raylm.data.templates.resolve import load_chat_template
from raylm.errors import ModelError, RaylmError
from tests.data.support import bot, call, chat, result, user

TWO = {"messages": [{"role": "system", "content": "S"}, *chat("q1", "a1", "q2", "a2")["messages"]]}
QWEN = "<|im_start|>user\nq1<|im_end|>\n<|im_start|>assistant\n[a1<|im_end|>]\n"
QWEN += "<|im_start|>user\nq2<|im_end|>\n<|im_start|>assistant\n[a2<|im_end|>]\n"
CHATML = "<|im_start|>system\nS<|im_end|>\n" + QWEN
LLAMA3 = "".join(
    f"<|start_header_id|>{role}<|end_header_id|>\n\n{text}"
    for role, text in [
        ("system", "S<|eot_id|>"),
        ("user", "q1<|eot_id|>"),
        ("assistant", "[a1<|eot_id|>]"),
        ("user", "q2<|eot_id|>"),
        ("assistant", "[a2<|eot_id|>]"),
    ]
)
DEEPSEEK2 = "<s>S\n\nUser: q1\n\nAssistant:[ a1</s>]User: q2\n\nAssistant:[ a2</s>]"
DEEPSEEK3 = (
    "<s>S<｜User｜>q1<｜Assistant｜>[a1<｜end▁of▁sentence｜>]<｜User｜>q2<｜Assistant｜>[a2<｜end▁of▁sentence｜>]"
)
DEEPSEEK_R1 = (
    "<s>S<｜User｜>q1<｜Assistant｜>a1<｜end▁of▁sentence｜>"
    "<｜User｜>q2<｜Assistant｜><think>\n[\n</think>\n\na2<｜end▁of▁sentence｜>]"
)
GOLDEN = {
    "chatglm3": "[gMASK]<sop><|system|>\n S<|user|>\n q1<|assistant|>\n[ a1<|user|>]\n q2<|assistant|>\n[ a2<|user|>]",
    "chatml": CHATML,
    "deepseek": DEEPSEEK2,
    "deepseek_v2": DEEPSEEK2,
    "deepseek_v3": DEEPSEEK3,
    "deepseek_r1": DEEPSEEK_R1,
    "deepseek_r1_distill": DEEPSEEK_R1,
    "gemma": (
        "<s>S<start_of_turn>user\nq1<end_of_turn>\n<start_of_turn>model\n[a1<end_of_turn>]\n"
        "<start_of_turn>user\nq2<end_of_turn>\n<start_of_turn>model\n[a2<end_of_turn>]\n"
    ),
    "gemma3": (
        "<s><start_of_turn>user\nS\n\nq1<end_of_turn>\n<start_of_turn>model\n[a1<end_of_turn>]\n"
        "<start_of_turn>user\nq2<end_of_turn>\n<start_of_turn>model\n[a2<end_of_turn>]\n"
    ),
    "hymba": (
        "<extra_id_0>SystemS\n\n<extra_id_1>User\nq1\n<extra_id_1>Assistant\na1\n"
        "<extra_id_1>User\nq2\n<extra_id_1>Assistant\n[a2</s>]"
    ),
    "internlm2": "<s>" + CHATML,
    "llama2": "<s>[INST] <<SYS>>\nS\n<</SYS>>\n\nq1 [/INST][a1</s>]<s>[INST] q2 [/INST][a2</s>]",
    "llama3": "<s>" + LLAMA3,
    "llama3_for_tool": "<s>" + LLAMA3,
    "phi3": (
        "<s><|system|>\nS<|end|>\n<|user|>\nq1<|end|>\n<|assistant|>\n[a1<|end|>]\n"
        "<|user|>\nq2<|end|>\n<|assistant|>\n[a2<|end|>]\n</s>"
    ),
    "plain": "<s>S\n\nUser: q1\n\nAssistant:\n[a1</s>]User: q2\n\nAssistant:\n[a2</s>]",
    "qwen2": CHATML,
    "qwen2_5": CHATML,
    "qwen2_5_1m": CHATML,
    "qwen2_5_math": CHATML,
    "qwen2_for_tool": CHATML,
    "qwen3": CHATML.replace("[a1<|im_end|>]", "a1<|im_end|>").replace("[a2", "[<think>\n\n</think>\n\na2"),
    "qwen_qwq": CHATML,
    "yi": CHATML,
    "yi1_5": "S" + QWEN,
    "zephyr": "<|system|>\nS</s>\n<|user|>\nq1</s>\n<|assistant|>\n[a1</s>]\n<|user|>\nq2</s>\n<|assistant|>\n[a2</s>]",
}
NO_SYSTEM = {
    "disable": "<s>q1[a1</s>]<s>q2[a2</s>]",
    "empty": "<s>q1[a1</s>]<s>q2[a2</s>]",
    "empty_no_special_tokens": "q1a1q2[a2</s>]",
    "hymba": GOLDEN["hymba"].replace("SystemS", "System"),
    "llama2": "<s>[INST] q1 [/INST][a1</s>]<s>[INST] q2 [/INST][a2</s>]",
    "qwen2": QWEN,
    "qwen2_5": (
        "<|im_start|>system\nYou are Qwen, created by Alibaba Cloud. You are a helpful assistant.<|im_end|>\n" + QWEN
    ),
    "qwen2_5_1m": "<|im_start|>system\nYou are a helpful assistant.<|im_end|>\n" + QWEN,
    "qwen2_5_math": (
        "<|im_start|>system\nPlease reason step by step, and put your final answer within \\boxed{}.<|im_end|>\n" + QWEN
    ),
    "qwen_qwq": (
        "<|im_start|>system\nYou are a helpful and harmless assistant. You are Qwen developed by Alibaba. "
        "You should think step-by-step.<|im_end|>\n" + QWEN
    ),
    "qwen3": QWEN.replace("[a1<|im_end|>]", "a1<|im_end|>").replace("[a2", "[<think>\n\n</think>\n\na2"),
    "zephyr": "<|user|>\nq1</s>\n<|assistant|>\n[a1</s>]\n<|user|>\nq2</s>\n<|assistant|>\n[a2</s>]",
}
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"z": 1, "a": "é"}}}, {"name": "g"}]
ASKS = {
    "tools": TOOLS,
    "messages": [
        user("q"),
        bot("well", tool_calls=[call("f", city="Orléans"), call("g")]),
        result("r1"),
        result("r2"),
        bot("done"),
    ],
}
QWEN_TOOLS = (
    "# Tools\n\nYou may call one or more functions to assist with the user query.\n\nYou are provided with function "
    "signatures within <tools></tools> XML tags:\n<tools>\n"
    '{"type": "function", "function": {"name": "f", "parameters": {"z": 1, "a": "é"}}}\n{"name": "g"}\n</tools>\n\n'
    "For each function call, return a json object with function name and arguments within <tool_call></tool_call> XML "
    'tags:\n<tool_call>\n{"name": <function-name>, "arguments": <args-json-object>}\n</tool_call><|im_end|>\n'
)
QWEN_CALLS = (
    "<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n[well\n"
    '<tool_call>\n{"name": "f", "arguments": {"city": "Orléans"}}\n</tool_call>\n'
    '<tool_call>\n{"name": "g", "arguments": {}}\n</tool_call><|im_end|>]\n'
    "<|im_start|>user\n<tool_response>\nr1\n</tool_response>\n<tool_response>\nr2\n</tool_response><|im_end|>\n"
    "<|im_start|>assistant\n[done<|im_end|>]\n"
)
WITH_TOOLS = {
    "qwen2_5": (
        "<|im_start|>system\nYou are Qwen, created by Alibaba Cloud. You are a helpful assistant.\n\n"
        + QWEN_TOOLS
        + QWEN_CALLS
    ),
    "qwen3": (
        "<|im_start|>system\n"
        + QWEN_TOOLS
        + QWEN_CALLS.replace("[well", "well")
        .replace("tool_call><|im_end|>]", "tool_call><|im_end|>")
        .replace("[done", "[<think>\n\n</think>\n\ndone")
    ),
    "qwen2_for_tool": (
        '<|im_start|>system\n{"type": "function", "function": {"name": "f", "parameters": {"z": 1, "a": "é"}}},'
        '{"name": "g"}<|im_end|>\n<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n[well\n'
        '{"name": "f", "arguments": {"city": "Orléans"}}\n{"name": "g", "arguments": {}}<|im_end|>]\n'
        "<|im_start|>tool\nr1<|im_end|>\n<|im_start|>tool\nr2<|im_end|>\n<|im_start|>assistant\n[done<|im_end|>]\n"
    ),
    "hymba": (
        '<extra_id_0>System\n<tool> {"type": "function", "function": {"name": "f", "parameters": {"z": 1, "a": "é"}}} '
        '</tool>\n<tool> {"name": "g"} </tool>\n\n<extra_id_1>User\nq\n<extra_id_1>Assistant\nwell\n'
        '{"name": "f", "arguments": {"city": "Orléans"}}\n{"name": "g", "arguments": {}}\n'
        "<extra_id_1>Tool\nr1\n<extra_id_1>Tool\nr2\n<extra_id_1>Assistant\n[done</s>]"
    ),
}
DEEPSEEK_CALLS = (
    "<s><｜User｜>q<｜Assistant｜>[well<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>f\n```json\n"
    '{"city": "Orléans"}\n```<｜tool▁call▁end｜>\n<｜tool▁call▁begin｜>function<｜tool▁sep｜>g\n```json\n{}\n```'
    "<｜tool▁call▁end｜><｜tool▁calls▁end｜><｜end▁of▁sentence｜>]<｜tool▁outputs▁begin｜><｜tool▁output▁begin｜>r1"
    "<｜tool▁output▁end｜>\n<｜tool▁output▁begin｜>r2<｜tool▁output▁end｜><｜tool▁outputs▁end｜>[done<｜end▁of▁sentence｜>]"
)


@pytest.fixture(scope="module")
def complete(tokenizer: Any) -> Any:
    """A tokenizer with the control tokens of all presets."""
    other = copy.deepcopy(tokenizer)
    other.add_special_tokens({"bos_token": "<s>", "eos_token": "</s>"})
    texts = " ".join([*GOLDEN.values(), DEEPSEEK_CALLS])
    names = set(re.findall(r"<[|｜][^<>\s]+[|｜]>|<(?:start|end)_of_turn>", texts))
    other.add_special_tokens({"additional_special_tokens": sorted(names)})
    return other


def _shown(tokenizer: Any, name: str, conversation: Any) -> str:
    """Returns the last sequence as text, with brackets around the trained parts."""
    sequence = load_chat_template(name, tokenizer, "m").render(conversation).sequences[-1]
    return "".join(f"[{segment.text}]" if segment.loss else segment.text for segment in sequence)


@pytest.mark.parametrize("name", list(GOLDEN))
def test_text_and_loss_with_a_system_prompt(complete: Any, name: str) -> None:
    assert _shown(complete, name, TWO) == GOLDEN[name]


@pytest.mark.parametrize("name", list(NO_SYSTEM))
def test_text_and_loss_without_a_system_prompt(complete: Any, name: str) -> None:
    assert _shown(complete, name, chat("q1", "a1", "q2", "a2")) == NO_SYSTEM[name]


@pytest.mark.parametrize("name", list(WITH_TOOLS))
def test_tools_calls_and_results(complete: Any, name: str) -> None:
    assert _shown(complete, name, ASKS) == WITH_TOOLS[name]


def test_deepseek_calls_and_results(complete: Any) -> None:
    without = {"messages": ASKS["messages"]}
    assert _shown(complete, "deepseek_v3", without) == DEEPSEEK_CALLS
    last_turn_only = DEEPSEEK_CALLS.replace("[", "", 1).replace("]", "", 1)
    expected = last_turn_only.replace("end｜>\n<｜tool▁output▁b", "end｜><｜tool▁output▁b")
    assert _shown(complete, "deepseek_r1", without) == expected


def test_every_preset_has_a_golden_text() -> None:
    assert set(GOLDEN) | set(NO_SYSTEM) == set(PRESETS)
    assert len(PRESETS) == 29


def test_thinking(complete: Any) -> None:
    inline = [user("q1"), bot("<think>\nhm\n</think>\n\na1"), user("q2"), bot("<think>\nwell\n</think>\n\na2")]
    apart = [user("q1"), bot("a1", reasoning="hm"), user("q2"), bot("a2", reasoning="well")]
    for messages in (inline, apart):
        sequences = load_chat_template("qwen3", complete, "m").render({"messages": messages}).sequences
        assert [[segment.text for segment in sequence if segment.loss] for sequence in sequences] == [
            ["<think>\nhm\n</think>\n\na1<|im_end|>"],
            ["<think>\nwell\n</think>\n\na2<|im_end|>"],
        ]
        for name in ("deepseek_r1", "deepseek_r1_distill"):
            assert _shown(complete, name, {"messages": messages[:2]}) == (
                "<s><｜User｜>q1<｜Assistant｜><think>\n[hm\n</think>\n\na1<｜end▁of▁sentence｜>]"
            )
            assert "hm" not in _shown(complete, name, {"messages": messages})


@pytest.mark.parametrize(
    ("name", "conversation", "problem"),
    [
        ("empty", TWO, "the template empty rejects it: system messages are not supported"),
        ("llama3", ASKS, "the template llama3 rejects it: tools are not supported"),
        ("llama3", {"messages": ASKS["messages"]}, "the template llama3 rejects it: tool calls are not supported"),
        (
            "chatml",
            {"messages": [user("a"), bot("b", reasoning="c")]},
            "the template chatml drops an assistant turn's thinking",
        ),
        (
            "gemma3",
            {"messages": [user("a"), user("b"), bot("c")]},
            "the template gemma3 rejects it: user and assistant",
        ),
    ],
)
def test_what_a_template_does_not_support_is_refused(complete: Any, name: str, conversation: Any, problem: str) -> None:
    with pytest.raises(RowProblem) as caught:
        _shown(complete, name, conversation)
    assert str(caught.value).startswith(problem)


def test_placeholders_in_the_data_are_text(complete: Any) -> None:
    system = {"role": "system", "content": "{content} {bos}"}
    odd = {"messages": [system, *chat("{content}{eos}", "{name} {arguments}")["messages"]]}
    assert "{content}{eos}" in _shown(complete, "chatml", odd)
    assert "[{name} {arguments}<|im_end|>]" in _shown(complete, "chatml", odd)


def test_one_line_and_yaml_templates(tmp_path: Path, tokenizer: Any) -> None:
    shown = load_chat_template("###Human: {input_text}###Assistant:", tokenizer, "m").render(chat("q", "a")).sequences
    assert [segment.text for segment in shown[0]] == ["###Human: q###Assistant:", "a<|im_end|>"]
    assert load_chat_template("Q {input_text} A ", tokenizer, "m").render_prompt(chat("q")) == "Q q A"
    file = tmp_path / "mine.yaml"
    file.write_text("prompt: '###Human: {input_text}###Assistant:'\nend: '###'\n")
    assert read_template(str(file)).end == "###"
    file.write_text("base: qwen2_5\ndefault_system: Be kind.\n")
    assert "Be kind." in load_chat_template(str(file), tokenizer, "m").render_prompt(chat("q"))
    file.write_text("user: '<u>{content}'\nheader: '<a>'\nend: '{eos}'\n")
    assert load_chat_template(str(file), tokenizer, "m").render_prompt(chat("q")) == "<u>q<a>"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("base: qwen9", r"unknown template 'qwen9'. Did you mean qwen3\?"),
        ("usr: x", r"unknown key usr. Did you mean user\?"),
        ("user: x\nheader: y", "user='x' is not valid"),
        ("user: '{content}'", "header is missing"),
        ("[1]", "must be a mapping"),
        ("a: [", "not valid YAML"),
        ("base: qwen3\ntools: {each: x, eac: x}", r"unknown key tools.eac. Did you mean tools.each\?"),
    ],
)
def test_faulty_yaml_templates(tmp_path: Path, text: str, problem: str) -> None:
    file = tmp_path / "mine.yaml"
    file.write_text(text)
    with pytest.raises(RaylmError, match=problem.replace("{", r"\{")):
        read_template(str(file))


def test_unknown_presets_name_the_nearest(tokenizer: Any) -> None:
    with pytest.raises(RaylmError, match=r"unknown template 'llama_3'. Did you mean llama3\?"):
        get_preset("llama_3")
    import copy

    other = copy.deepcopy(tokenizer)
    other.eos_token = None
    with pytest.raises(ModelError, match="has no end token, which template llama2 needs"):
        load_chat_template("llama2", other, "m")
