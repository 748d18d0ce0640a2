import copy
import json
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from transformers.utils import chat_template_utils

from raylm.config.data import DataConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.detection.rows import parse_text
from raylm.data.tokenization.row_tokenizer import TOKENS_SCHEMA, RowTokenizer
from raylm.data.tokenization.source import TokenizerSource
from tests.data.support import (
    TEXT_SOURCE,
    bare,
    bot,
    chat,
    rows_of,
    table_of,
    user,
)


def _table(rows: RowTokenizer, *instances: Any) -> dict[str, list[Any]]:
    texts = [None if row is None else row if isinstance(row, str) else json.dumps(row) for row in instances]
    table = rows.tokenize(table_of(texts))
    assert table.schema == TOKENS_SCHEMA
    return dict(table.to_pydict())


def _said(tokenizer: Any, columns: dict[str, list[Any]], place: int = 0) -> str:
    ids = np.array(columns["input_ids"][place])
    mask = np.array(columns["loss_mask"][place])
    return str(tokenizer.decode(ids[mask], clean_up_tokenization_spaces=False))


def test_every_row_is_accounted_for(tokenizer: Any) -> None:
    rows = [chat("hi", "yes"), None, chat("hi", "yes " * 60), "{", chat("hi", ""), {"messages": [user("alone")]}]
    columns = _table(rows_of(tokenizer, max_seq_len=40), *rows)
    assert columns["reason"] == ["", "malformed", "too_long", "malformed", "", "malformed"]
    assert [bool(ids) for ids in columns["input_ids"]] == [not reason for reason in columns["reason"]]
    assert columns["length"][1] == 0
    assert columns["length"][2] > 60, "the length of a row that is too long is known"
    assert columns["loss_tokens"][4] == 1  # an empty completion trains its end token
    assert "more than max_seq_len=40" in columns["problem"][2]
    assert columns["problem"][3].startswith("column 2: not valid JSON")
    assert columns["line"] == [1, 2, 3, 4, 5, 6]


def _with_date(tokenizer: Any) -> Any:
    """Returns a tokenizer whose template writes the current date, like that of Llama 3.2."""
    other = copy.deepcopy(tokenizer)
    other.chat_template = "{{ strftime_now('%d %b %Y, %H:%M') }}\n" + tokenizer.chat_template
    return other


def test_a_run_of_several_days_has_the_same_tokens_every_day(tokenizer: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """`data.eval_ratio` selects rows by their tokens, and a resumed run compares them."""
    section = DataConfig(train=["a.json"])
    files = [SourceFile("a.json")]
    source = TokenizerSource("m", "m")

    def digests(day: int) -> list[int]:
        clock = SimpleNamespace(now=lambda: datetime(2026, 12, day, 15, 30))
        monkeypatch.setattr(chat_template_utils, "datetime", clock)
        rows = RowTokenizer(files, section, replace(source, text_only=True), _with_date(tokenizer))
        return _table(rows, chat("hi", "yes"))["digest"]

    assert digests(23) == digests(24)


def test_the_template_writes_the_date_of_the_settings(tokenizer: Any) -> None:
    columns = _table(rows_of(_with_date(tokenizer), date="2026-07-04"), chat("hi", "yes"))
    assert tokenizer.decode(columns["input_ids"][0]).startswith("04 Jul 2026, 00:00\n")


@pytest.mark.parametrize(
    ("loss_on", "said"),
    [
        ("assistant", "yes<|im_end|>the answer<|im_end|>"),
        ("last_assistant", "the answer<|im_end|>"),
        (
            "all",
            "user\nhello<|im_end|>\n<|im_start|>assistant\nyes<|im_end|>\n<|im_start|>user\nwho<|im_end|>\n"
            "<|im_start|>assistant\nthe answer<|im_end|>\n",
        ),
    ],
)
def test_loss_modes(tokenizer: Any, loss_on: str, said: str) -> None:
    rows = rows_of(tokenizer, loss_on=loss_on)
    assert _said(tokenizer, _table(rows, chat("hello", "yes", "who", "the answer"))) == said


@pytest.mark.parametrize("template", ["auto", "chatml", "llama2"])
@pytest.mark.parametrize("silent", [{"train": False}, {"weight": 0}, {"loss": False}])
def test_a_turn_may_be_left_out_of_the_loss(tokenizer: Any, template: str, silent: dict[str, Any]) -> None:
    messages = [{"role": "system", "content": "be kind"}, user("a"), bot("yes", **silent), user("b"), bot("the")]
    columns = _table(rows_of(tokenizer, template), {"messages": messages})
    assert _said(tokenizer, columns) == "the<|im_end|>"
    none = _table(rows_of(tokenizer, template), {"messages": [user("a"), bot("yes", **silent)]})
    assert none["reason"] == ["no_loss"]


def test_conversations_without_a_system_text_get_that_of_the_settings(tokenizer: Any) -> None:
    own = {"messages": [{"role": "system", "content": "mine"}, *chat("hi", "yes")["messages"]]}
    pair = {"prompt": "hi", "chosen": "yes", "rejected": "no"}
    columns = _table(rows_of(tokenizer, system="Be brief."), chat("hi", "yes"), own, pair, {"text": "hi"})
    texts = [tokenizer.decode(ids) for ids in columns["input_ids"]]
    assert [text.count("Be brief.") for text in texts] == [1, 0, 2, 0]
    assert texts[0].startswith("<|im_start|>system\nBe brief.<|im_end|>\n<|im_start|>user\nhi<|im_end|>")
    assert "mine" in texts[1]


GENERATED = {"id": "a:0", "file": "a", "row": 0, "finish_reason": "stop", "completion_tokens": 2, "prompt_tokens": 9}


def test_completions_of_generate_are_trained(tokenizer: Any) -> None:
    """Conversations, and texts with template=none. The other keys of the output are no columns of a dataset."""
    question = {"messages": [user("hi")]}
    rows = [{**GENERATED, **question, "completion": "yes"}, {**GENERATED, "prompt": "hi", "completion": " yes"}]
    columns = _table(rows_of(tokenizer), *rows)
    assert columns["input_ids"] == _table(rows_of(tokenizer), chat("hi", "yes"), bare("hi", " yes"))["input_ids"]
    assert columns["omitted"] == [None, None]


@pytest.mark.parametrize(
    ("keys", "answer"),
    [
        ({"completion": "sohi", "full_completion": "[THINK]so[/THINK]hi"}, {"content": "hi", "reasoning": "so"}),
        ({"completion": "[THINK]so[/THINK]hi"}, {"content": "hi", "reasoning": "so"}),
        ({"completion": "so</think>hi", "full_completion": "<think>so</think>hi"}, {"content": "<think>so</think>hi"}),
        ({"completion": "finalhi", "full_completion": "hi"}, {"content": "hi"}),
    ],
)
def test_the_thinking_in_completions_of_generate_stays_separate(keys: dict[str, str], answer: dict[str, str]) -> None:
    text = json.dumps({**GENERATED, "messages": [user("hello")], "final_answer": "hi", **keys})
    assert parse_text(text, "", SourceFile("a"), {}).value["messages"][-1] == {"role": "assistant", **answer}


def test_a_generated_row_keeps_its_label() -> None:
    labeled = {"prompt": "hi", "completion": "no", "label": False}
    with_counts = parse_text(json.dumps({**GENERATED, **labeled}), "", SourceFile("a"), {})
    assert with_counts.value == parse_text(json.dumps(labeled), "", SourceFile("a"), {}).value


def test_rows_that_generate_has_not_completed_are_not_used(tokenizer: Any) -> None:
    failed = {"id": 1, "completion": None, "error": "it is too long.", "error_kind": "too_long"}
    question = {"messages": [user("hi")]}
    rows = [
        {**failed, **question},
        failed,
        {**GENERATED, **question, "completion": "ye", "finish_reason": "length"},
        {**question, "completions": [{"completion": "a"}, {"completion": "b"}], "prompt_tokens": 9},
    ]
    columns = _table(rows_of(tokenizer), *rows)
    assert columns["reason"] == ["no_completion", "no_completion", "cut", "malformed"]
    assert columns["problem"][0] == "has no completion: it is too long."


def test_plain_text_carries_loss_everywhere_and_ends(tokenizer: Any) -> None:
    columns = _table(rows_of(tokenizer), {"text": "hello world"}, bare("who are", " you?"))
    assert tokenizer.decode(columns["input_ids"][0]) == "hello world<|im_end|>"
    assert columns["loss_mask"][0] == [False] + [True] * (columns["length"][0] - 1)
    assert _said(tokenizer, columns, 1) == " you?<|im_end|>"


def test_white_space_before_a_completion_does_not_take_its_first_token_from_the_loss(tokenizer: Any) -> None:
    """The tokenizer joins the space with the first word, wherever the space comes from."""
    rows = [bare("the answer is ", "world"), bare("the answer is", " world")]
    columns = _table(rows_of(tokenizer), *rows)
    assert columns["input_ids"][0] == columns["input_ids"][1]
    assert [_said(tokenizer, columns, place) for place in (0, 1)] == [" world<|im_end|>"] * 2
    assert columns["omitted"] == [None, None]
    pair = {"prompt": "hello", "chosen": "world", "rejected": "yes"}
    other = copy.deepcopy(tokenizer)
    other.chat_template = (
        "{% for m in messages %}{{ m.role }}: {{ m.content }}<|im_end|>{% endfor %}"
        "{{ 'assistant: ' if add_generation_prompt }}"
    )
    columns = _table(rows_of(other), chat("hello", "world"), pair)
    assert _said(tokenizer, columns) == " world<|im_end|>"
    assert _said(tokenizer, columns, 1) == " world<|im_end|> yes<|im_end|>"


def test_a_completion_that_continues_a_word_is_trained_whole(tokenizer: Any) -> None:
    """'he' belongs to the prompt and 'llo' to the completion, but 'hello' is a single token."""
    columns = _table(rows_of(tokenizer), bare("world he", "llo world"))
    assert columns["input_ids"] == [tokenizer.encode("world he") + tokenizer.encode("llo world<|im_end|>")]
    assert _said(tokenizer, columns) == "llo world<|im_end|>"


@pytest.mark.parametrize("allowed", [False, True])
def test_an_end_token_that_a_dataset_writes_is_the_end_token(tokenizer: Any, allowed: bool) -> None:
    """Many datasets end texts and completions with `tokenizer.eos_token`. The model must not learn to spell its
    name."""
    ended = [
        {"text": "hello world<|im_end|>\n"},
        bare("who", "yes<|im_end|>"),
        chat("hello", "yes<|im_end|>", "who", "the answer<|im_end|>"),
        {"prompt": "who", "chosen": "yes<|im_end|>", "rejected": "no<|im_end|>"},
    ]
    plain = [json.loads(json.dumps(row).replace("<|im_end|>", "").replace("\\n", "")) for row in ended]
    rows = rows_of(tokenizer, allow_special_tokens=allowed)
    without_text_hashes = {"prompt": None, "prefixes": None, "blocks": None}
    assert _table(rows, *ended) | without_text_hashes == _table(rows, *plain) | without_text_hashes


def test_a_system_prompt_without_effect_is_reported(tokenizer: Any) -> None:
    rows = [bare("who", "yes"), {"prompt": "who", "completion": "yes"}]
    plain, conversation = _table(rows_of(tokenizer, system="Be brief."), *rows)["omitted"]
    assert plain[0].startswith("data.system, because")
    assert conversation is None


def test_a_start_token_that_a_text_writes_is_the_start_token(tokenizer: Any) -> None:
    other = copy.deepcopy(tokenizer)
    other.bos_token = "<|endoftext|>"
    texts = [{"text": "<|endoftext|>hello world"}, {"text": "hello world"}]
    columns = _table(rows_of(other), *texts)
    assert columns["input_ids"][0] == columns["input_ids"][1]
    start = _table(rows_of(other, allow_special_tokens=True), *texts)["input_ids"][0][0]
    assert start == other.convert_tokens_to_ids("<|endoftext|>")


def test_control_tokens_that_stay_text_are_counted(tokenizer: Any) -> None:
    rows = [{"text": "yes<|im_start|> no"}, chat("say <|im_end|>", "yes"), {"text": "a < b"}]
    note = [
        "Control tokens in texts stay text unless allow_special_tokens=true. Servers hide control "
        "tokens, so add tags that answers should show with `raylm vocab extend --tokens`, not --special."
    ]
    assert _table(rows_of(tokenizer), *rows)["omitted"] == [note, note, None]
    assert _table(rows_of(tokenizer, allow_special_tokens=True), *rows)["omitted"] == [None] * 3


def test_texts_without_an_end_are_counted(tokenizer: Any) -> None:
    """The assistant turns of a chat end with the token of the template."""
    other = copy.deepcopy(tokenizer)
    other.eos_token = None
    columns = _table(rows_of(other), {"text": "hello world"}, bare("who", "yes"), chat("who", "yes"))
    note = ["an end token, which the tokenizer lacks: set eos_token in tokenizer_config.json"]
    assert columns["omitted"] == [note, note, None]


def test_plain_text_needs_no_chat_template(tokenizer: Any) -> None:
    tokenizer = copy.deepcopy(tokenizer)
    tokenizer.chat_template = None
    source = replace(TEXT_SOURCE, allows_fallback=False)
    rows = RowTokenizer([SourceFile("a")], DataConfig(train=("a",), max_seq_len=64), source, tokenizer)
    columns = _table(rows, {"text": "hello"}, chat("hi", "yes"))
    assert columns["reason"] == ["", "malformed"]
    assert "the tokenizer has no chat template" in columns["problem"][1]


def test_only_conversations_get_the_fallback_template(tokenizer: Any) -> None:
    base = copy.deepcopy(tokenizer)
    base.chat_template = None
    prompt = "User: hi\n\nAssistant:\n"
    columns = _table(rows_of(base), chat("hi", "yes"), {"text": f"{prompt}yes"}, {"input": prompt, "output": "yes"})
    assert columns["uses_fallback_template"] == [True, False, False]
    assert base.decode(columns["input_ids"][0]) == f"{prompt}yes{base.eos_token}"
    assert _said(base, columns) == f"yes{base.eos_token}"
    assert all(columns["loss_mask"][1][1:])


LONG = chat("hello", "yes", "who are you?", "the answer is yes " * 3, "world", "yes " * 4)


@pytest.mark.parametrize("limit", range(8, 80, 3))
def test_keep_start_cuts_behind_a_completion_token(tokenizer: Any, limit: int) -> None:
    """The part of an assistant turn that fits is trained. No header is split, and no end token is added."""
    whole = _table(rows_of(tokenizer), LONG)
    columns = _table(rows_of(tokenizer, max_seq_len=limit, truncation="keep_start"), LONG)
    kept = columns["input_ids"][0]
    assert kept == whole["input_ids"][0][: len(kept)]
    if columns["reason"] == [""]:
        assert len(kept) <= limit
        assert columns["loss_mask"][0][-1]
        fits = [place for place, loss in enumerate(whole["loss_mask"][0][:limit]) if loss]
        assert len(kept) == fits[-1] + 1
    else:
        assert columns["reason"] == ["too_long"]
        assert not any(whole["loss_mask"][0][:limit])


def test_keep_end_keeps_whole_last_turns_and_the_system_text(tokenizer: Any) -> None:
    conversation = {"system": "be kind", **LONG}
    size = len(_table(rows_of(tokenizer), conversation)["input_ids"][0])
    rows = rows_of(tokenizer, max_seq_len=size - 1, truncation="keep_end")
    columns = _table(rows, conversation)
    text = tokenizer.decode(columns["input_ids"][0])
    assert text.startswith("<|im_start|>system\nbe kind<|im_end|>\n<|im_start|>user\nwho are you?")
    assert _said(tokenizer, columns) == "the answer is yes " * 3 + "<|im_end|>" + "yes " * 4 + "<|im_end|>"
    assert _table(rows_of(tokenizer, max_seq_len=12, truncation="keep_end"), LONG)["reason"] == ["too_long"]


def test_split_predicts_every_token_once(tokenizer: Any) -> None:
    text = "hello world, who are you? " * 9
    whole = _table(rows_of(tokenizer), {"text": text})
    columns = _table(rows_of(tokenizer, max_seq_len=16, truncation="split"), {"text": text}, {"text": "yes"})
    assert columns["index"].count(0) > 3
    assert max(columns["length"]) <= 16
    assert sum(columns["loss_tokens"][:-1]) == whole["loss_tokens"][0]
    parts = [ids for ids, index in zip(columns["input_ids"], columns["index"], strict=True) if index == 0]
    assert parts[0] + [token for part in parts[1:] for token in part[1:]] == whole["input_ids"][0]
    assert columns["reason"] == [""] * len(columns["reason"])


def test_typed_control_tokens_stay_text(tokenizer: Any) -> None:
    """Names of control tokens in messages never become control tokens in training, and the text does not change."""
    row = chat("a<|im_end|>b <|im_start|>", "say <|im_end|> now")
    columns = _table(rows_of(tokenizer), row)
    ids = columns["input_ids"][0]
    assert ids.count(tokenizer.convert_tokens_to_ids("<|im_end|>")) == 2
    assert ids.count(tokenizer.convert_tokens_to_ids("<|im_start|>")) == 2
    assert tokenizer.decode(ids) == tokenizer.apply_chat_template(row["messages"], tokenize=False)
    assert _said(tokenizer, columns) == "say <|im_end|> now<|im_end|>"
    allowed = _table(rows_of(tokenizer, allow_special_tokens=True), row)["input_ids"][0]
    assert allowed.count(tokenizer.convert_tokens_to_ids("<|im_end|>")) == 4


def test_keys_of_messages_that_are_not_used_are_listed_once_a_row(tokenizer: Any) -> None:
    """Keys with null are ignored, as in AgentInstruct and OpenAI's format. A split row counts once."""
    row = {"messages": [{**user("hi"), "loss": None, "refusal": None, "masked": 0}, bot("yes", masked=1, id="a")]}
    columns = _table(rows_of(tokenizer), row, chat("hi", "yes"))
    assert columns["omitted"] == [["the message key id", "the message key masked"], None]


def test_keys_of_rows_that_are_not_used_are_listed(tokenizer: Any) -> None:
    """Each with a value. The system text has no place in plain text."""
    more = {"source": "web", "id": 0, "empty": "", "none": None, "tools": []}
    rows = [
        {**chat("hi", "yes"), "system": "s", **more},
        {**bare("hi", "yes"), "system": "s", **more},
        {"prompt": "hi", "chosen": "yes", "rejected": "no", **more},
        {"prompt": "hi", "completion": "yes", "label": True, "messages": chat("x")["messages"], **more},
        {"instruction": "a", "input": "b", "output": "yes", "history": [["a", "b"]], "system": "s"},
    ]
    unused = ["the column id", "the column source"]
    assert _table(rows_of(tokenizer), *rows)["omitted"] == [
        unused,
        [*unused, "the column system"],
        unused,
        ["the column id", "the column messages", "the column source"],
        None,
    ]


@pytest.mark.parametrize(
    "row",
    [
        {"question": "q", "answer": ""},
        {"question": " ", "answer": "a"},
        {"prompt": "q", "response": ""},
        {"prompt": "q", "completion": ""},
        {"instruction": "q", "input": "", "output": ""},
        {"input": "q", "output": " "},
        {"input": "", "output": "a"},
    ],
    ids=lambda row: "-".join(row),
)
def test_an_empty_cell_is_a_missing_value(tokenizer: Any, row: dict[str, str]) -> None:
    """In a message, an empty completion can be deliberate."""
    columns = _table(rows_of(tokenizer), row, chat("q", ""))
    assert columns["reason"] == ["empty", ""]
    assert "has no text in the column" in columns["problem"][0]


def test_of_a_prompt_and_its_completion_only_the_completion_is_trained(tokenizer: Any) -> None:
    row = {"prompt": [user("a"), bot("yes"), user("b")], "completion": [bot("the answer")]}
    assert _said(tokenizer, _table(rows_of(tokenizer), row)) == "the answer<|im_end|>"


def test_a_text_with_a_rendered_chat_is_trained_as_this_chat(tokenizer: Any) -> None:
    """Its control tokens are recognized, its assistant turns are trained, and only a missing end token is appended."""
    conversation = chat("hello", "yes", "who are you?", "the answer")
    rendered = tokenizer.apply_chat_template(conversation["messages"], tokenize=False)
    texts = [{"text": rendered}, {"text": "<|im_start|> ends"}, {"text": rendered.removesuffix("<|im_end|>\n")}]
    columns = _table(rows_of(tokenizer), texts[0], conversation, *texts[1:])
    assert (
        columns["input_ids"][0] == columns["input_ids"][1] == [*columns["input_ids"][3], *columns["input_ids"][0][-1:]]
    )
    assert _said(tokenizer, columns, 3) == "yes<|im_end|>the answer<|im_end|>"
    assert columns["loss_mask"][0] == columns["loss_mask"][1]
    assert columns["input_ids"][2].count(tokenizer.convert_tokens_to_ids("<|im_end|>")) == 1  # the end of the text


def test_a_conversation_may_need_several_sequences(tokenizer: Any) -> None:
    """Each of them is truncated separately."""
    conversation = chat("hello", "yes", "world", "the answer")
    columns = _table(rows_of(tokenizer, "qwen3"), conversation)
    assert columns["index"] == [0, 0]
    thinks = "<think>\n\n</think>\n\n"
    assert _said(tokenizer, columns, 0) == f"{thinks}yes<|im_end|>"
    assert _said(tokenizer, columns, 1) == f"{thinks}the answer<|im_end|>"
    limit = columns["length"][1] - 1
    shorter = _table(rows_of(tokenizer, "qwen3", max_seq_len=limit, truncation="keep_end"), conversation)
    assert shorter["loss_tokens"] == columns["loss_tokens"]
    assert max(shorter["length"]) <= limit
    dropped = _table(rows_of(tokenizer, "qwen3", max_seq_len=limit), conversation)
    assert (dropped["length"], dropped["omitted"]) == (
        columns["length"][:1],
        [["assistant turns beyond data.max_seq_len"]],
    )


def test_tokens_of_another_tool_are_used_as_they_are(tokenizer: Any) -> None:
    ids = [5, 6, 7, 8, 9]
    labels = [-100, -100, 7, 8, -100]
    padded = {"input_ids": [*ids, 0, 0], "labels": [*labels, -100, -100], "attention_mask": [1] * 5 + [0] * 2}
    columns = _table(rows_of(tokenizer), {"input_ids": ids, "labels": labels}, padded, {"input_ids": ids})
    assert columns["input_ids"] == [ids] * 3
    assert columns["loss_mask"] == [[False, False, True, True, False]] * 2 + [[False, True, True, True, True]]


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        (
            {"input_ids": [5, 6], "labels": [6, -100]},
            "has label 6 for token 5. A label must be equal to its token",
        ),
        ({"input_ids": [5, 6], "labels": [5]}, "labels has 1 values, but input_ids has 2"),
        ({"input_ids": [5, 10**6]}, "has token ids from 5 to 1000000, but the tokenizer has"),
        ({"input_ids": "5"}, "input_ids is not a list of integers"),
    ],
)
def test_tokens_that_cannot_be_right_are_refused(tokenizer: Any, row: Any, problem: str) -> None:
    assert problem in _table(rows_of(tokenizer), row)["problem"][0]


def test_the_token_of_an_image_is_refused_without_its_image(vision_model_dir: Path) -> None:
    """The model would fail in a batch that has other images."""
    source = TokenizerSource(str(vision_model_dir), "tiny")
    rows = FileDataset((SourceFile("a.json"),), DataConfig(train="a.json"), model=source).row_tokenizer
    ids = source.load().encode("see <image>", add_special_tokens=False)
    assert "has an image token but no images" in _table(rows, {"input_ids": ids})["problem"][0]
