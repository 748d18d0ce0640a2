"""The prompts that generation makes from rows of each format."""

import json
from typing import Any

import pytest

from raylm.data.problems import RowProblem, as_row_problem
from raylm.data.prompts import DatasetPrompt, PromptParser, get_row_id
from raylm.data.schema import IMAGE_MARK
from raylm.data.templates.resolve import load_chat_template
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.engines.vllm_engine import make_sampling_params
from raylm.errors import ConfigError
from raylm.models.tokenizer import load_tokenizer
from raylm.utils.seeds import derive_seed
from tests.data.support import bare, rows_of, table_of


def asked(row: dict[str, Any], form: str = "", **options: Any) -> DatasetPrompt:
    settings = {"format": "auto", "columns": {}, "template": "auto", "role_map": {}, "system": None, "turns": "last"}
    reader = PromptParser(**{**settings, **options})
    return reader.build_prompt(reader.load(json.dumps(row)), form)


def says(question: DatasetPrompt) -> list[tuple[str, str]]:
    return [(message["role"], message["content"]) for message in question.messages]


def turn(role: str, content: str, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


CHAT = [turn("user", "a"), turn("assistant", "b", train=False), turn("user", "c"), turn("assistant", "d")]


@pytest.mark.parametrize(
    ("row", "options"),
    [
        ({"text": "c"}, {}),
        ({"input": "c", "output": "d"}, {}),
        ({"input": "c"}, {}),
        ({"prompt": "c"}, {}),
        ({"prompt": [turn("user", "c")]}, {}),
        ({"prompt": "c", "completion": "d"}, {}),
        ({"prompt": [turn("user", "c")], "completion": [turn("assistant", "d")]}, {}),
        ({"prompt": "c", "response": None}, {}),
        ({"question": "c"}, {}),
        ({"problem": "c", "solution": "d"}, {"columns": {"question": "problem", "answer": "solution"}}),
        ({"problem": "c"}, {"columns": {"question": "problem"}}),
        ({"problem": "c"}, {"columns": {"instruction": "problem"}, "format": "alpaca"}),
        ({"instruction": "c", "output": "d"}, {}),
        ({"instruction": "c"}, {}),
        ({"conversations": [{"from": "human", "value": "c"}, {"from": "gpt", "value": "d"}]}, {}),
        ({"messages": [turn("user", "c")]}, {}),
        ({"messages": [turn("user", "c"), turn("assistant", "d")]}, {}),
        ({"messages": [turn("customer", "c")]}, {"role_map": {"customer": "user"}}),
        ({"prompt": "c", "chosen": "d", "rejected": "e"}, {}),
        ({"prompt": "c", "completion": "d", "label": True}, {}),
        ({"input": "c", "output": ["d", "e"]}, {"format": "text_to_textlist"}),
    ],
)
def test_each_format_gives_the_same_prompt_with_and_without_a_completion(
    row: dict[str, Any], options: dict[str, Any]
) -> None:
    question = asked(row, **options)
    assert says(question) == [("user", "c")]
    assert question.completion_positions == (1,)


@pytest.mark.parametrize("key", ["tools", "functions"])
def test_prompts_keep_the_tools_and_template_variables_of_their_rows(key: str) -> None:
    more = {key: [{"name": "f"}], "chat_template_kwargs": {"enable_thinking": False}}
    tool = {"type": "function", "function": {"name": "f"}}
    for row in ({"prompt": "c", "chosen": "d", "rejected": "e"}, {"prompt": [turn("user", "c")]}):
        question = asked({**row, **more})
        assert (question.tools, question.chat_template_kwargs) == ((tool,), {"enable_thinking": False})


def test_the_last_turn_or_each_turn_is_generated() -> None:
    last = asked({"messages": CHAT})
    assert (says(last), last.completion_positions) == ([("user", "a"), ("assistant", "b"), ("user", "c")], (3,))
    assert "train" not in last.messages[1]
    every = asked({"messages": CHAT}, turns="all", system="s")
    assert (every.completion_positions, every.messages[0]) == ((2, 4), {"role": "system", "content": "s"})
    opens = asked({"messages": [turn("assistant", "hello"), *CHAT]}, turns="all")
    assert opens.completion_positions == (2, 4), "what the assistant opens with answers nothing"
    own = asked({"messages": CHAT, "system": "own"}, system="s")
    assert own.messages[0]["content"] == "own"


def test_each_user_turn_of_mt_bench_gets_a_completion() -> None:
    question = asked({"question_id": 81, "category": "math", "turns": ["a", "c"], "reference": ["b", "d"]})
    assert (says(question), question.completion_positions) == (
        [("user", "a"), ("assistant", ""), ("user", "c")],
        (1, 3),
    )
    assert question.reference == ["b", "d"]


def test_tools_travel() -> None:
    tools = [{"type": "function", "function": {"name": "f"}}]
    call = {"function": {"name": "f", "arguments": '{"a": "é"}'}}
    messages = [turn("user", "a"), turn("assistant", "", tool_calls=[call]), turn("tool", "3")]
    question = asked({"messages": messages, "tools": tools})
    assert (list(question.tools), question.completion_positions) == (tools, (3,))
    assert question.messages[1]["tool_calls"][0]["function"]["arguments"] == {"a": "é"}


def test_a_rows_id_is_text_or_a_number() -> None:
    assert [get_row_id({"id": value}) for value in (5, "u", True, "")] == [5, "u", None, None]
    parser = PromptParser(format="auto", columns={"id": "uid"}, template="auto", role_map={}, system=None, turns="last")
    assert get_row_id(parser.load('{"uid": "u", "text": "a"}')) == "u"


@pytest.mark.parametrize(
    ("row", "text"),
    [
        ({"image": "a.png"}, ""),  # a caption
        ({"images": ["a.png"], "text": "A cat."}, ""),
        ({"image": "a.png", "prompt": "c"}, "c"),
        ({"images": ["a.png"], "prompt": [turn("user", "c")]}, "c"),
        ({"images": ["a.png"], "question": "c", "answer": "d"}, "c"),
        ({"images": ["a.png"], "messages": [turn("user", "c"), turn("assistant", "d")]}, "c"),
    ],
)
def test_prompts_with_images(row: dict[str, Any], text: str) -> None:
    (message,) = asked(row, accepts_images=True).messages
    assert message == {"role": "user", "content": IMAGE_MARK + text, "images": ["a.png"]}


@pytest.mark.parametrize(
    ("row", "options", "reason"),
    [
        ({"messages": []}, {}, "has no messages"),
        ({"messages": [turn("assistant", "d")]}, {}, "no prompt to respond to"),
        ({"messages": [turn("system", "d")]}, {}, "no prompt to respond to"),
        ({"other": "c"}, {}, "that match no format"),
        ({"text": "c"}, {"columns": {"text": "body"}}, "has no column 'body'"),
        ({"images": ["a.png"], "text": "c"}, {}, "has images, which online training does not support"),
        ({"messages": CHAT}, {"template": "none"}, "template=none needs plain text"),
    ],
)
def test_what_asks_nothing_has_a_reason(row: dict[str, Any], options: dict[str, Any], reason: str) -> None:
    with pytest.raises(RowProblem, match=reason):
        asked(row, **options)


@pytest.mark.parametrize("prompt", ["hello ", "hello  ", "hello\n", "hello"])
def test_a_text_to_continue_has_the_tokens_before_the_trained_completion(tokenizer: Any, prompt: str) -> None:
    """The space before a completion is a part of its first token."""
    (row,) = rows_of(tokenizer).tokenize(table_of([json.dumps(bare(prompt, "yes"))])).to_pylist()
    answer = row["loss_mask"].index(True)
    assert PromptEncoder(tokenizer, "tiny", "none").encode_text(prompt) == row["input_ids"][:answer]


def test_plain_text_is_gone_on_with_as_it_stands(tokenizer: Any, tiny_model_dir: Any) -> None:
    assert asked({"text": " c\n"}, template="none").text == " c\n"
    assert asked({"question": "c", "answer": "d"}, template="none").text == "c"
    loaded = load_tokenizer(str(tiny_model_dir))
    plain = PromptEncoder(loaded, "tiny", "none")
    assert plain.encode_text("hello <|im_end|>") == loaded("hello ")["input_ids"] + plain.encode_text("<|im_end|>")
    assert loaded.convert_tokens_to_ids("<|im_end|>") not in plain.encode_text("hello <|im_end|>")
    assert plain.stop_token_ids == []
    assert PromptEncoder(loaded, "tiny", "chatml").stop_token_ids == [loaded.convert_tokens_to_ids("<|im_end|>")]
    messages = [turn("user", "hello"), turn("assistant", "yes"), turn("user", "who are you?")]
    for name in ("auto", "chatml"):
        answered = {"messages": [*messages, turn("assistant", "X")]}
        (segments,) = load_chat_template(name, loaded, "tiny").render(answered).sequences
        whole = "".join(segment.text for segment in segments)
        prompt = loaded.decode(PromptEncoder(loaded, "tiny", name).encode_conversation({"messages": messages}))
        assert whole.startswith(f"{prompt}X"), "as training renders it, up to the answer"


def test_options_of_the_template_reach_the_prompt(tiny_model_dir: Any) -> None:
    loaded = load_tokenizer(str(tiny_model_dir))
    loaded.chat_template = "{{ messages[0].content }}{{ ' world' if enable_thinking else ' yes' }}"
    encoder = PromptEncoder(loaded, "tiny", "auto", {"enable_thinking": True})
    row = asked({"messages": [turn("user", "hello")], "chat_template_kwargs": {"enable_thinking": False}})
    messages = list(row.messages)
    assert loaded.decode(encoder.encode_conversation({"messages": messages})) == "hello world"
    own = {"messages": messages, "chat_template_kwargs": row.chat_template_kwargs}
    assert loaded.decode(encoder.encode_conversation(own)) == "hello yes"


def test_an_integer_of_too_many_digits_is_a_fault_of_its_row() -> None:
    reader = PromptParser("auto", {}, "auto", {}, None, "last")
    with pytest.raises(ValueError, match="Exceeds the limit") as caught:
        reader.load('{"text": "a", "id": ' + "9" * 5000 + "}")
    assert as_row_problem(caught.value).reason == "malformed"


def test_seeds_depend_on_the_row_alone_and_leave_room_for_n() -> None:
    assert derive_seed(1, "a") == derive_seed(1, "a")
    assert len({derive_seed(seed, key) for seed in range(3) for key in range(1000)}) == 3000
    assert all(0 <= derive_seed(0, key) < 2**62 for key in range(1000))


def test_sampling_that_vllm_refuses_is_a_fault_of_the_configuration() -> None:
    """vLLM's own errors are not ValueErrors."""
    with pytest.raises(ConfigError, match="sampling: vLLM rejected it"):
        make_sampling_params({"n": 10**7}, {})
