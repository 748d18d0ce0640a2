"""What each kind of server is sent, and how its responses become completions."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

import raylm
from raylm.config.generate import GenerateConfig
from raylm.config.inference import InferenceConfig, SamplingConfig
from raylm.data.detection.resolve import list_files
from raylm.data.files.readers import read_rows
from raylm.data.formats.tool_calls import ParsedCalls
from raylm.data.problems import UnusedRow
from raylm.data.prompts import parse_completions
from raylm.data.schema import IMAGE_MARK
from raylm.errors import ConfigError, ServingError
from raylm.inference.backends.protocol import Refusal, Request, TokenLogprob
from raylm.inference.backends.server_backend import ServerBackend
from raylm.inference.score_stage import parse_answered_row
from tests.inference.backends.scripted_server import Reply, Script, answer, error, listing, serve_script

QUESTION = Request([{"role": "user", "content": "2 + 2?"}], SamplingConfig(max_tokens=9))


@pytest.fixture
def script() -> Iterator[Script]:
    with serve_script() as script:
        yield script


def complete(script: Script, **fields: Any) -> Any:
    ((_, result),) = ServerBackend(InferenceConfig(model=script.url)).generate([replace(QUESTION, **fields)])
    return result


@pytest.mark.parametrize(
    ("owner", "expected"),
    [("vllm", {"repetition_penalty": 2, "seed": 2**40 + 1}), ("llamacpp", {"repeat_penalty": 2, "seed": 1})],
)
def test_only_chosen_settings_are_sent_in_the_servers_terms(
    script: Script, owner: str, expected: dict[str, int]
) -> None:
    script.models = listing("m", owner=owner)
    complete(script, prompt="a ", sampling=SamplingConfig(repetition_penalty=2, seed=2**40 + 1))
    del script.requests[0]["key"]
    assert script.requests == [{"path": "/v1/completions", "model": "m", "prompt": "a", **expected}]


@pytest.mark.parametrize(
    ("reply", "text", "full_text", "final_answer"),
    [
        (answer("<s>4<|im_start|>"), "<s>4", "<s>4", "<s>4"),
        (answer("[THINK]5?[/THINK]4"), "5?4", "[THINK]5?[/THINK]4", "4"),
        (answer("5?</think>4"), "5?</think>4", "<think>\n5?</think>4", "4"),
        (answer("4", reasoning_content="5?"), "<think>\n5?\n</think>\n\n4", "<think>\n5?\n</think>\n\n4", "4"),
        (answer(None, "length", reasoning="5, or"), "<think>\n5, or", "<think>\n5, or", ""),
    ],
)
def test_the_text_has_thinking_but_no_control_tokens(
    script: Script, reply: Reply, text: str, full_text: str, final_answer: str
) -> None:
    script.reply = lambda _: reply
    completion = complete(script)
    assert (completion.text, completion.parsed.text, completion.parsed.answer) == (text, full_text, final_answer)


def test_a_stream_hides_thinking_and_reports_errors(script: Script) -> None:
    parts = ["<", "think>", "5?", "</think>\n", "3", " <", " 4", " <"]
    events = [{"choices": [{"delta": {"content": part}}]} for part in parts]
    script.reply = lambda _: (200, events)
    engine = ServerBackend(InferenceConfig(model=script.url))
    assert list(raylm.chat(script.url, "hello", stream=True)) == ["3", " < 4", " <"]
    assert list(engine.stream(QUESTION))[-1].reasoning == "5?"
    events.append(error(500, "The engine died.")[1])
    with pytest.raises(ServingError, match="The engine died"):
        list(engine.stream(QUESTION))


def test_images_are_sent_as_data_urls(script: Script, tmp_path: Path) -> None:
    prompt = [{"role": "user", "content": IMAGE_MARK, "images": ["a.png"]}]
    assert isinstance(complete(script, prompt=prompt, file=f"{tmp_path}/rows.jsonl"), Refusal)
    Image.new("RGB", (4, 4)).save(tmp_path / "a.png")
    complete(script, prompt=prompt, file=f"{tmp_path}/rows.jsonl")
    assert script.requests[0]["messages"][0]["content"][0]["image_url"]["url"].startswith("data:image/png;base64,")


def test_a_refusal_is_an_error_if_no_prompt_would_do(script: Script) -> None:
    script.reply = lambda text: error(400, "No math.") if "2 + 2" in text else answer()
    assert complete(script).kind == "refused"
    script.reply = lambda _: error(400, "Unsupported parameter.")
    with pytest.raises(ServingError):
        complete(script)


@pytest.mark.parametrize("room", [3, 0])
def test_max_tokens_is_lowered_to_the_rest_of_the_context(script: Script, room: int) -> None:
    def reply(text: str) -> Reply:
        if script.requests[-1]["path"] == "/tokenize":
            return 200, {"count": 64 - room, "max_model_len": 64}
        return answer() if json.loads(text)["max_tokens"] == room else error(400, "The context length is 64.")

    script.reply = reply
    assert isinstance(complete(script), Refusal) == (room == 0)


@pytest.mark.parametrize(
    "logprobs",
    [
        {"tokens": ["4"], "token_logprobs": [-2], "top_logprobs": [{"4": -2, "5": -1}]},
        {"content": [{"token": "4", "logprob": -2, "top_logprobs": [{"token": "5", "logprob": -1}]}]},
    ],
)
def test_logprobs_are_returned_or_an_error(script: Script, logprobs: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"^logprobs:"):
        complete(script, logprobs=1)
    script.reply = lambda _: (200, {"choices": [{"message": {"content": "4"}, "logprobs": logprobs}]})
    assert complete(script, logprobs=1).logprobs == [TokenLogprob("4", -2, [TokenLogprob("5", -1)])]


def test_other_servers_than_vllm_take_only_a_json_schema(script: Script) -> None:
    complete(script, structured_outputs={"regex": "4"})
    assert script.requests[-1]["structured_outputs"] == {"regex": "4"}
    script.models = listing("m", owner="openai")
    complete(script, structured_outputs={"json": {"type": "object"}})
    assert script.requests[-1]["response_format"]["json_schema"]["schema"] == {"type": "object"}
    with pytest.raises(ConfigError, match=r"^structured_outputs:"):
        complete(script, structured_outputs={"regex": "4"})


TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}]
ADD = {"type": "function", "function": {"name": "add", "arguments": {"a": 2}}, "id": "x"}


def write_call(arguments: str) -> dict[str, Any]:
    return {"id": "x", "type": "function", "function": {"name": "add", "arguments": arguments}}


@pytest.mark.parametrize(
    ("content", "arguments", "expected"),
    [
        ("Sure.\n", ['{"a": 2}', '{"a":2}'], ParsedCalls("Sure.", [ADD, ADD])),
        ("<think><tool_call></think>4", [], ParsedCalls("4", [])),
        ("", ['{"a": 2}', '{"a": '], ParsedCalls("", [ADD], is_broken=True)),
        ("<|python_tag|>add(", [], ParsedCalls("add(", [], is_broken=True)),
    ],
)
def test_calls_are_the_same_whether_or_not_they_are_streamed(
    script: Script, content: str, arguments: list[str], expected: ParsedCalls
) -> None:
    script.reply = lambda _: answer(content, tool_calls=list(map(write_call, arguments)))
    parsed = complete(script, tools=TOOLS).parsed
    assert parsed.calls == expected
    assert complete(script).parsed.calls is None
    deltas: list[dict[str, Any]] = [{"content": content}]
    for index, text in enumerate(arguments):
        deltas.append({"tool_calls": [{"index": index, **write_call("")}]})
        deltas += [{"tool_calls": [{"index": index, "function": {"arguments": letter}}]} for letter in text]
    script.reply = lambda _: (200, [{"choices": [{"delta": delta}]} for delta in deltas])
    *_, last = ServerBackend(InferenceConfig(model=script.url)).stream(replace(QUESTION, tools=TOOLS))
    assert (last.answer, last.calls) == (parsed.answer, expected)


def test_generated_calls_train_and_score_as_calls(script: Script, tmp_path: Path) -> None:
    own = {"role": "assistant", "content": "", "tool_calls": [write_call('{"a": 1}')]}
    rows = [{"messages": [{"role": "user", "content": text}, own], "tools": TOOLS} for text in ("good", "broken")]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    script.reply = lambda text: answer("Sure.", tool_calls=[write_call('{"a": 2}' if "good" in text else "{")])
    output = str(tmp_path / "out.jsonl")
    result = raylm.generate(script.url, data=str(tmp_path / "rows.jsonl"), output=output)
    good, broken = map(json.loads, Path(output).read_text().splitlines())
    assert json.loads(good["reference"]) == {**own, "tool_calls": [{**write_call('{"a": 1}'), "id": "call00000"}]}
    assert good["tool_calls"] == [{**write_call('{"a": 2}'), "id": "call00000"}]
    assert (broken["tool_calls"], broken["has_broken_call"]) == ([], True)
    assert list(map(len, result.dataframe["tool_calls"])) == [1, 0]
    (file,) = list_files(GenerateConfig.model_validate({"model": "m", "data": output}).data)
    good_row, broken_row = read_rows(output)
    turn = {"role": "assistant", "content": "Sure.", "tool_calls": [{**ADD, "id": "call00000"}]}
    for (parsed,) in (parse_completions(good_row, file, {}), parse_answered_row(good_row, file)):
        assert parsed.fields["messages"][-1] == turn
    with pytest.raises(UnusedRow, match="can't be read"):
        parse_completions(broken_row, file, {})


def test_a_rows_results_answer_the_generated_calls(script: Script, tmp_path: Path) -> None:
    messages = [
        {"role": "user", "content": "2?"},
        {"role": "assistant", "tool_calls": [write_call("{}")]},
        {"role": "tool", "content": "2", "tool_call_id": "x"},
    ]
    (tmp_path / "rows.jsonl").write_text(json.dumps({"messages": messages, "tools": TOOLS}))
    script.reply = lambda _: answer(None, tool_calls=[write_call('{"a": 2}')])
    raylm.generate(script.url, data=str(tmp_path / "rows.jsonl"), output=str(tmp_path / "out.jsonl"), turns="all")
    _, turn, result = script.requests[-1]["messages"]
    assert turn["tool_calls"] == [{**write_call('{"a": 2}'), "id": result["tool_call_id"]}]
