"""The input profile of rows, from their text through the tokenizer."""

import hashlib
import json
from functools import reduce
from pathlib import Path
from typing import Any

import pytest

from raylm.config.data import SourceConfig
from raylm.data.sources.raw_tables import set_file
from raylm.data.sources.resolve import SourceFile
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.traits import digest_tools
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.window_reader import WindowReader
from raylm.models.export.input_profile import InputProfile
from tests.data.support import bot, chat, fill_cache, open_windows, rows_of, table_of, user, write_rows
from tests.serving.drift.support import DEFAULT_SYSTEM, SYSTEM, TEMPLATE, TOOLS, build_thinking_tokenizer, profile_rows
from tests.tiny import build_tokenizer

DIGEST = hashlib.sha256(SYSTEM.encode()).hexdigest()[:16]
PLAIN = chat("hello", "yes")
WITH_SYSTEM = {**PLAIN, "system": SYSTEM}


def profile(rows: list[dict[str, Any]], **options: Any) -> InputProfile:
    result = profile_rows(rows, **options)
    assert result is not None
    return result


def test_a_system_prompt_is_recorded_as_a_digest_from_the_rows_or_the_settings() -> None:
    in_rows = profile([WITH_SYSTEM] * 2)
    assert (in_rows.system, in_rows.needs_system_prompt, in_rows.tools, in_rows.num_rows) == (DIGEST, True, "", 2)
    assert profile([PLAIN, WITH_SYSTEM], system=SYSTEM) == in_rows
    assert profile([WITH_SYSTEM] * 2, system="Not used.") == in_rows
    assert "Example" not in in_rows.to_json()


def test_rows_without_a_system_prompt_have_that_of_the_template() -> None:
    result = profile([PLAIN, {**PLAIN, "system": DEFAULT_SYSTEM}])
    assert result.system == hashlib.sha256(DEFAULT_SYSTEM.encode()).hexdigest()[:16]
    assert not result.needs_system_prompt


@pytest.mark.parametrize(("num_others", "is_shared"), [(1, True), (2, False)])
def test_nearly_all_is_95_percent(num_others: int, is_shared: bool) -> None:
    others = [{**PLAIN, "system": f"Other {number}.", "tools": TOOLS} for number in range(num_others)]
    result = profile([*[WITH_SYSTEM] * (20 - num_others), *others])
    assert (result.system, result.tools) == ((DIGEST, "") if is_shared else (None, None))


@pytest.mark.parametrize(("weight", "system"), [(0.05, DIGEST), (1.0, None)])
def test_a_row_counts_with_the_weight_of_its_dataset(weight: float, system: str | None) -> None:
    block = rows_of(build_thinking_tokenizer()).tokenize(table_of([json.dumps(WITH_SYSTEM), json.dumps(PLAIN)]))
    files = [SourceFile("a"), SourceFile("b", source=1)]
    sources = [SourceConfig(path="a"), SourceConfig(path="b", weight=weight)]
    _, report = make_table([block[:1], set_file(block[1:], 1)], files, sources)
    result = report.inputs.build_profile(2, is_sample=False)
    assert result is not None
    assert result.system == system


def test_rows_to_which_no_template_is_applied_have_no_profile() -> None:
    rendered = {"prompt": "<|im_start|>user\nhello<|im_end|>\n<|im_start|>assistant\n", "response": "yes"}
    assert profile_rows([{"text": "hello world"}], system=SYSTEM) is None
    assert profile_rows([rendered], system=SYSTEM) is None
    assert profile_rows([PLAIN, {"text": "hello world"}]) is None
    assert profile([WITH_SYSTEM, {"messages": [user("rejected")]}]).system == DIGEST


def test_variables_are_recorded_one_by_one_and_without_their_text() -> None:
    rows = [{**PLAIN, "chat_template_kwargs": {"persona": name}} for name in ("Ann", "Bob")]
    assert profile(rows, chat_template_kwargs={"enable_thinking": False}).variables == {"enable_thinking": "false"}
    assert profile(rows[:1]).variables == {"persona": hashlib.sha256(b'"Ann"').hexdigest()[:16]}


def test_thinking_is_on_only_if_the_rows_think() -> None:
    assert profile([{"messages": [user("hello"), bot("yes", reasoning="hm")]}]).variables["enable_thinking"] == "true"
    assert "enable_thinking" not in profile([PLAIN]).variables


def test_thinking_that_changes_the_prompt_is_recorded_also_if_the_rows_do_not_think() -> None:
    """As in the template of Gemma 4."""
    source = "{% if enable_thinking %}Think.{% endif %}" + TEMPLATE
    template = ChatTemplate(build_thinking_tokenizer(), "m", source, {"enable_thinking": True})
    assert template.find_traits(PLAIN).variables["enable_thinking"] == "true"


def test_tools_are_recorded_if_only_a_second_template_shows_them() -> None:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = {"default": "{{ messages[0].content }}", "tool_use": TEMPLATE}
    assert ChatTemplate(tokenizer, "m").find_traits({**PLAIN, "tools": TOOLS}).tools == digest_tools(TOOLS)


def test_the_lengths_are_those_of_the_prompts_that_a_server_would_get() -> None:
    tokenizer = build_thinking_tokenizer()
    short = [user("hello")]
    long = [user("hello"), bot("yes"), user("who are you?")]
    expected = [
        len(tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False))
        for messages in (short, long)
    ]
    rows = [{"messages": [*messages, bot("the answer is yes.")]} for messages in (short, long)]
    assert profile([*rows * 50, chat("an outlier " * 20, "yes")]).prompt_tokens == tuple(expected)
    pair = {"prompt": long, "chosen": [bot("yes")], "rejected": [bot("no")]}
    assert profile([pair]).prompt_tokens == (expected[1], expected[1])


def test_the_counts_of_cached_windows_add_up(tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = [{**chat("hello " * (1 + number), "yes"), "system": SYSTEM} for number in range(8)]
    file = write_rows(tmp_path / "rows.jsonl", rows)
    whole = WindowReader(open_windows(tiny_model_dir, tmp_path, file, max_seq_len=128), "test").read(0)[1]
    dataset = open_windows(tiny_model_dir, tmp_path, file, max_seq_len=128, piece_bytes=256, window_bytes=512)
    fill_cache(dataset)
    reader = WindowReader(dataset, "test")
    total = reduce(DataReport.add, (reader.read(number)[1] for number in range(len(dataset.windows))))
    assert (len(dataset.windows) > 1, reader.num_tokenized) == (True, 0)
    assert total.inputs == whole.inputs
    assert total.inputs.traits["system", DIGEST] == 8
