"""The trained text is what the server would build, and the client gets back what the dataset's answer said."""

import copy
import json
import re
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
import yaml

from raylm.config.data import SourceConfig
from raylm.data.detection.resolve import list_files
from raylm.data.detection.rows import check_columns, read_first_rows
from raylm.data.formats.parse import find_content, parse_row
from raylm.data.prompts import PromptParser
from raylm.data.templates.presets import PRESETS
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.engines.tool_parsers import detect_tool_parser
from raylm.errors import DataError
from tests.data.layouts import CALL, HISTORY, LAYOUTS, TAGGED_CALL, TOOLS, glaive, hermes, xlam
from tests.data.support import bot, chat, rows_of, table_of, user, write_rows
from tests.data.templates.support import OFFICIAL_TEMPLATES, build_template_tokenizer, if_shared

PARALLEL = {"hermes, parallel", "xlam, parallel"}
TEMPLATES: dict[str, set[str]] = {
    "preset": set(),
    "qwen2_5": set(),
    "qwen3": set(),
    "qwen3_5_think": set(),
    "glm4moe": set(),
    "gemma4_v5": set(),
    "llama3_2": {*PARALLEL, "glaive, lead-in"},
    "gptoss": PARALLEL,
}
"""Template -> the layouts that it can't express, and that must be refused."""
MORE_TEMPLATES: dict[str, set[str]] = {
    "Qwen-Qwen2.5-7B-Instruct": set(),
    "Qwen-Qwen3-0.6B": set(),
    "Qwen3.5-4B": set(),
    "GLM-4.6": set(),
    "deepseek-ai-DeepSeek-V3.1": set(),
    "google-gemma-4-31B-it": set(),
    "ibm-granite-granite-4.0": set(),
    "Mistral-Small-3.2-24B-Instruct-2506": {"glaive, lead-in"},
    "mistralai-Mistral-Nemo-Instruct-2407": {"hermes", "hermes, parallel", "glaive", "glaive, lead-in"},
    "meta-llama-Llama-3.2-3B-Instruct": {*PARALLEL, "glaive, lead-in"},
    "openai-gpt-oss-120b": PARALLEL,
}
TEMPLATES.update(if_shared(*MORE_TEMPLATES.items()))


def tokenize(rows: RowTokenizer, row: dict[str, Any]) -> list[dict[str, Any]]:
    return list(rows.tokenize(table_of([json.dumps(row)])).to_pylist())


def list_trained(tokenizer: Any, sequences: list[dict[str, Any]]) -> list[tuple[str, str]]:
    """Returns each trained span with the text before it. Of a pair, only the first side counts."""
    spans = []
    for sequence in sequences:
        start = 0
        for has_loss, tokens in groupby(sequence["loss_mask"][: sequence["first"] or None]):
            end = start + len(list(tokens))
            if has_loss:
                ids = sequence["input_ids"]
                spans.append((tokenizer.decode(ids[:start]), tokenizer.decode(ids[start:end])))
            start = end
    return spans


@pytest.mark.parametrize("template", TEMPLATES)
def test_every_layout_is_trained_as_it_is_served(tokenizer: Any, template: str) -> None:
    if template == "preset":
        tokenizer = copy.deepcopy(tokenizer)
        tokenizer.chat_template = PRESETS["qwen2_5"].to_jinja()
    else:
        tokenizer = build_template_tokenizer(OFFICIAL_TEMPLATES[template])
    rows = rows_of(tokenizer, max_seq_len=8192, chat_template_kwargs={"enable_thinking": False})
    refused = {}
    for name, layout in LAYOUTS.items():
        sequences = tokenize(rows, layout.row)
        if sequences[0]["problem"]:
            refused[name] = sequences[0]["problem"]
            continue
        assert not find_content(parse_row(layout.row, "auto", {}, {}), layout.row), name
        spans = list_trained(tokenizer, sequences)
        assert spans == list_trained(tokenizer, tokenize(rows, {"messages": layout.messages, "tools": layout.tools}))
        turns = [n for n, turn in enumerate(layout.messages) if turn["role"] == "assistant" and "train" not in turn]
        for turn, (prompt, reply) in zip(turns, spans, strict=True):
            assert prompt == tokenizer.apply_chat_template(
                layout.messages[:turn], layout.tools, tokenize=False, add_generation_prompt=True, enable_thinking=False
            ), name
            answer = layout.messages[turn]
            calls = [call["function"] for call in answer.get("tool_calls", ())]
            assert answer["content"] in reply, name
            assert reply.count("St John's") == len(calls), name
            if detect_tool_parser(tokenizer.chat_template, "<tool_call></tool_call>") == "hermes":
                text = tokenizer.decode(tokenizer.encode(reply), skip_special_tokens=True)
                content, *written = text.replace("</tool_call>", "").split("<tool_call>")
                assert (content.strip(), list(map(json.loads, written))) == (answer["content"], calls), name
    assert refused.keys() == TEMPLATES[template], refused


@pytest.mark.parametrize("name", LAYOUTS)
def test_generation_and_online_training_get_the_same_conversation(name: str) -> None:
    layout = LAYOUTS[name]
    parser = PromptParser("auto", {}, "auto", {}, None, "last")
    prompt = parser.build_prompt(parser.load(json.dumps(layout.row)))
    expected = [{key: value for key, value in turn.items() if key != "train"} for turn in layout.messages[:-1]]
    assert (list(prompt.messages), list(prompt.tools)) == (expected, layout.tools or [])


@pytest.mark.parametrize(
    ("row", "form"),
    [
        ({"input": "who?"}, "text2text"),
        ({"input": HISTORY}, "text2text"),
        ({"input": "who?", "type": "text2text"}, "auto"),
        ({"input": "<|im_start|>user\nwho?"}, "auto"),
        ({"input": "<|im_start|>user\nBe brief.<|im_end|>\n<|im_start|>assistant\n", "system": "Be brief."}, "auto"),
        ({"input": "<|im_start|>user\nwho?<|im_end|>\n<|im_start|>assistant\n", "tools": TOOLS}, "auto"),
    ],
)
def test_text_stays_bare(tokenizer: Any, row: dict[str, Any], form: str) -> None:
    sequences = tokenize(rows_of(tokenizer, form=form), {**row, "output": "yes"})
    assert list_trained(tokenizer, sequences) == [(row["input"], "yes<|im_end|>")]


@pytest.mark.parametrize(
    ("prompt", "answer"),
    [
        (f"{HISTORY} At noon.", "polite"),
        (f"Continue this:{HISTORY}", "At noon."),
        ("Write a dialogue.", "Human: Hi.\n\nAssistant: Hello."),
        ("Human: what does this word mean?", "A person."),
        ("What is <|endoftext|> for?", "Padding."),
        ("Show me a call.", f"[{CALL}]"),
        ("Show me a call.", TAGGED_CALL),
    ],
)
def test_lookalikes_are_one_ordinary_turn(tokenizer: Any, prompt: str, answer: str) -> None:
    rows = rows_of(tokenizer, system="Be brief.")
    expected = list_trained(tokenizer, tokenize(rows, chat(prompt, answer)))
    assert expected[0][1] == f"{answer}<|im_end|>"
    for row in ({"input": prompt, "output": answer}, {"prompt": prompt, "chosen": answer, "rejected": "no"}):
        assert list_trained(tokenizer, tokenize(rows, row)) == expected


@pytest.mark.parametrize("answer", ["I'd use <tool_call> tags.", '{"name": "Ada"}', f"<think>{TAGGED_CALL}</think>No."])
def test_a_reply_next_to_tools_need_not_be_a_call(answer: str) -> None:
    parser = PromptParser("auto", {}, "auto", {}, None, "last")
    assert parser.parse({**chat("who?", answer), "tools": TOOLS}).fields["messages"] == [user("who?"), bot(answer)]


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ({"chosen": f"{HISTORY} ", "rejected": f"{HISTORY} No."}, "empty"),
        ({"chosen": f"{HISTORY} Yes.", "rejected": f"{HISTORY} No.\n\nHuman: Why?"}, "unreadable"),
        (glaive("""<functioncall> {"name": "tide", "arguments": '{"port": """), "unreadable"),
        (glaive("""<functioncall> {"name": "tide", "arguments": '[1, 2]'}"""), "unreadable"),
        (glaive("A result follows, but no call."), "unreadable"),
        ({"system": "", "chat": "USER: Anyone there?"}, "unreadable"),
        (hermes("<tool_call>{'name': 'tide', 'arguments': {'days': [...]}}</tool_call>"), "unreadable"),
        (xlam(CALL[:-3]), "unreadable"),
    ],
)
def test_a_garbled_row_is_skipped_without_stopping_the_run(tokenizer: Any, row: dict[str, Any], reason: str) -> None:
    assert tokenize(rows_of(tokenizer), row)[0]["reason"] == reason


def test_a_text_pair_keeps_its_template_variables() -> None:
    row = {"input": "who?", "output": "me", "chat_template_kwargs": {"enable_thinking": True}}
    parser = PromptParser("auto", {}, "auto", {}, None, "last")
    assert parser.parse(row).fields["chat_template_kwargs"] == {"enable_thinking": True}


def test_a_tool_list_in_prose_stays_in_the_system_prompt() -> None:
    messages = [{"role": "system", "content": "<tools>[a map, a compass]</tools>"}, user("who?"), bot("me")]
    parser = PromptParser("auto", {}, "auto", {}, None, "last")
    assert parser.parse({"conversations": messages}).fields == {"messages": messages}


def read_row(source: dict[str, Any]) -> Any:
    return read_first_rows(list_files([SourceConfig.model_validate(source)])[0], {})[0]


@pytest.mark.parametrize("has_system_column", [True, False])
def test_a_mapped_transcript_gives_a_conversation(tmp_path: Path, has_system_column: bool) -> None:
    layout = LAYOUTS["glaive"]
    system, transcript = layout.row.values()
    row = {"system": system, "dialog": transcript} if has_system_column else {"dialog": system + transcript}
    path = write_rows(tmp_path / "a.jsonl", [row])
    source = {"path": str(path), "columns": {"messages": "dialog"}}
    assert read_row(source).row.fields == {"messages": layout.messages, "tools": layout.tools}


def test_the_advice_to_ignore_a_column_keeps_the_chat_template(tmp_path: Path) -> None:
    source = {"path": str(write_rows(tmp_path / "a.jsonl", [{"input": "who?", "output": "me", "context": "A text."}]))}
    with pytest.raises(DataError) as error:
        check_columns(list_files([SourceConfig.model_validate(source)]), {})
    assert read_row(source | yaml.safe_load(re.findall("set `(.*?)`", str(error.value))[0])).row.may_be_chat


def test_no_preset_is_advised_whose_calls_the_server_would_not_parse(tokenizer: Any) -> None:
    llama = copy.deepcopy(tokenizer)
    llama.add_tokens(["<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"], special_tokens=True)
    llama.bos_token = "<|endoftext|>"
    llama.chat_template = PRESETS["llama3"].to_jinja()
    problem = tokenize(rows_of(llama), LAYOUTS["xlam, parallel"].row)[0]["problem"]
    [preset] = re.findall(r"Set template=(\w+)", problem)
    assert detect_tool_parser(PRESETS[preset].to_jinja(), '"<|python_tag|>"')
