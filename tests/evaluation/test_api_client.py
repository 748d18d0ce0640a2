"""What `raylm evaluate` sends to a server, and what it does with errors and unusual responses."""

import base64
import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli import main
from raylm.errors import ConfigError, DataError, ServingError
from tests.evaluation.support import CHATS, write_run
from tests.inference.backends.scripted_server import Reply, Script, answer, error, listing, serve_script


@pytest.fixture
def script() -> Iterator[Script]:
    with serve_script() as script:
        yield script


def sums(script: Script, folder: Path, **task: Any) -> dict[str, Any]:
    """Returns the settings for a task with the questions q00 to q16, whose answer is 4."""
    (folder / "sums.jsonl").write_text("".join(f'{{"q": "q{number:02}"}}\n' for number in range(17)))
    task = {"data": "sums.jsonl", "prompt": "{{ q }}", "answer": "4", "chat": True, **task}
    (folder / "sums.yaml").write_text(json.dumps({"tasks": {"sums": task}}))
    return {"model": f"{script.url}#m", "tasks": f"{folder}/sums.yaml", "output": f"{folder}/evals"}


def arguments(settings: dict[str, Any]) -> list[str]:
    return ["evaluate", settings["model"], *(f"{key}={value}" for key, value in settings.items() if key != "model")]


@pytest.mark.parametrize(
    ("row", "reply", "kind"),
    [
        (0, error(400, "This model's maximum context length is 64 tokens."), "too_long"),
        (16, error(400, "The prompt (length 70) is longer than the maximum model length of 64."), "too_long"),
        (3, error(413, "The request has more than 100 bytes."), "too_long"),
        (0, error(400, "Roles must alternate."), "refused"),
        (16, error(400, "Roles must alternate."), "refused"),
        (3, answer(None, "content_filter"), "refused"),
    ],
)
def test_a_question_that_a_server_refuses_is_counted(
    script: Script, tmp_path: Path, capsys: pytest.CaptureFixture[str], row: int, reply: Reply, kind: str
) -> None:
    script.reply = lambda text: reply if f"q{row:02}" in text else answer()
    assert main(arguments(sums(script, tmp_path))) == 3
    assert f"sums, m: 1 row not scored, {kind} (id {row})" in capsys.readouterr().out


def test_no_result_is_stored_if_all_questions_are_too_long(script: Script, tmp_path: Path) -> None:
    script.reply = lambda text: error(400, "This model's maximum context length is 2 tokens.")
    with pytest.raises(DataError, match=r"no row could be scored: .*maximum context length"):
        raylm.evaluate(sums(script, tmp_path))


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (error(401, "Wrong key."), "rejected the API key .*Wrong key.*VLLM_API_KEY"),
        (error(404, "The model `m` does not exist."), "does not exist.*model name"),
        ((404, {"detail": "Not Found"}), "Embedding and reward models"),
        (error(400, "Unsupported parameter: temperature."), "Unsupported parameter: temperature.*request_options"),
        (error(429, "Slow down."), "is rate limiting requests .*Slow down"),
        (error(500, "Out of memory."), "returned a server error .*Out of memory"),
        ((200, {"choices": []}), "has no completion"),
        ((200, "a web page"), "has no choices"),
    ],
)
def test_an_error_names_its_cause_before_anything_is_written(
    script: Script, tmp_path: Path, reply: Reply, cause: str
) -> None:
    script.reply = lambda text: reply
    script.models = listing("m", "old")
    with pytest.raises(ServingError, match=cause) as raised:
        raylm.evaluate(sums(script, tmp_path), against=f"{script.url}#old")
    assert ("VLLM_API_KEY" in str(raised.value)) == (reply[0] == 401)
    assert not (tmp_path / "evals").exists()


def test_settings_reach_the_server(script: Script, tmp_path: Path) -> None:
    settings = {
        "chat_template_kwargs": {"enable_thinking": False},
        "request_options": {"top_k": 1, "extra_body": {"a": 2}},
    }
    raylm.evaluate(sums(script, tmp_path) | settings)
    expected = {"chat_template_kwargs": {"enable_thinking": False}, "top_k": 1, "a": 2}
    assert all(request.items() >= expected.items() for request in script.requests)


def test_a_runs_variables_are_not_sent_to_other_apis(script: Script, tiny_model_dir: Path, tmp_path: Path) -> None:
    script.models = error(404, "No such route.")
    run = write_run(tmp_path / "run", tiny_model_dir, CHATS[:1], chat_template_kwargs={"enable_thinking": False})
    raylm.evaluate(run, against=f"{script.url}#m", metrics="chrf", max_tokens=1, output=tmp_path)
    assert "chat_template_kwargs" not in script.requests[-1]


@pytest.mark.parametrize("status", [429, 503])
def test_no_question_is_sent_while_it_is_unknown_whether_the_server_is_vllm(
    script: Script, tmp_path: Path, status: int
) -> None:
    script.models = error(status, "Not now.")
    with pytest.raises(ServingError, match="Not now"):
        raylm.evaluate(sums(script, tmp_path))
    assert script.requests == []
    script.models = error(404, "There is no list.")
    raylm.evaluate(sums(script, tmp_path))
    assert "skip_special_tokens" not in script.requests[0]


def test_the_variables_and_tool_calls_of_a_row_reach_the_server(script: Script, tmp_path: Path) -> None:
    call = {"type": "function", "function": {"name": "add", "arguments": {"a": 2}}}
    messages = [
        {"role": "user", "content": "2 + 2?"},
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": "4"},
    ]
    (tmp_path / "rows.jsonl").write_text(json.dumps({"messages": messages, "chat_template_kwargs": {"a": 1}}) + "\n")
    (tmp_path / "score.py").write_text("def one(completions):\n    return [1.0]\n")
    script.reply = lambda text: error(401, "Ends the evaluation before the rewards need Ray.")
    settings = {"data": f"{tmp_path}/rows.jsonl", "rewards": f"{tmp_path}/score.py:one", "output": f"{tmp_path}/evals"}
    with pytest.raises(ServingError):
        raylm.evaluate({"model": f"{script.url}#m", "chat_template_kwargs": {"a": 0, "b": 2}, **settings})
    request = script.requests[0]
    assert request["chat_template_kwargs"] == {"a": 1, "b": 2}
    (sent_call,) = request["messages"][1]["tool_calls"]
    assert sent_call["function"]["arguments"] == '{"a": 2}'
    assert request["messages"][2]["tool_call_id"] == sent_call["id"]


@pytest.mark.parametrize(
    ("setting", "name"),
    [
        ({"template": "chatml"}, "template"),
        ({"max_seq_len": 64}, "max_model_len"),
        ({"precision": "fp32"}, "dtype"),
        ({"rope": {"type": "yarn", "factor": 2}}, "rope"),
        ({"num_replicas": 2}, "num_replicas"),
        ({"request_options": {"n": 2}}, "request_options.n"),
        ({"request_options": {"stream": True}}, "request_options.stream"),
        ({"request_options": {"extra_headers": {"Authorization": "x"}}}, "request_options.extra_headers.Authorization"),
    ],
)
def test_settings_that_a_server_cannot_use_are_refused(
    script: Script, tmp_path: Path, setting: dict[str, Any], name: str
) -> None:
    with pytest.raises(ConfigError, match=f"^{name}: "):
        raylm.evaluate(sums(script, tmp_path) | setting)
    assert not script.requests


def test_a_tool_call_is_part_of_the_completion(script: Script, tmp_path: Path) -> None:
    call = {"id": "1", "type": "function", "function": {"name": "add", "arguments": '{"a":2}'}}
    script.reply = lambda text: answer(None, "tool_calls", tool_calls=[call])
    line = raylm.evaluate(sums(script, tmp_path)).rows_dataframe.iloc[0]
    assert line["text"] == '<tool_call>\n{"name": "add", "arguments": {"a": 2}}\n</tool_call>'


@pytest.mark.parametrize(
    "address",
    [
        "http://jo:CANARY@{host}/v1#m",
        "http://jo:CANARY@{host}/v1",
        "HTTP://CANARY@{host}/v1#m",
        "http://{host}/v1?key=CANARY#m",
        "http://jo:x#CANARY@{host}/v1#m",
        "http://jo:x$CANARY@{host}/v1#m",
        "http://jo:CANARY@127.0.0.1:1/v1",
    ],
)
def test_secrets_in_a_url_reach_no_file_and_no_message(
    script: Script, tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture, address: str
) -> None:
    """In a result, and in three kinds of errors. The server repeats the secret in its message."""
    caplog.set_level(logging.INFO, "raylm")
    settings = sums(script, tmp_path) | {"model": address.format(host=script.url.split("/")[2])}
    main(arguments(settings))
    main(arguments(settings | {"against": settings["model"]}))
    (tmp_path / "choices").mkdir()
    main(arguments(sums(script, tmp_path / "choices", choices="[1, 2]", answer="0") | {"model": settings["model"]}))
    script.reply = lambda text: error(401, "CANARY is wrong.")
    main(arguments(settings | {"output": tmp_path / "refused"}))
    files = [file.read_text() + str(file) for file in tmp_path.rglob("*") if file.is_file()]
    assert "CANARY" not in "".join([*capsys.readouterr(), caplog.text, *files])


def test_the_secrets_in_a_url_reach_the_server(script: Script, tmp_path: Path) -> None:
    address = f"{script.url.replace('//', '//jo:a%23b@')}?version=2#m"
    raylm.evaluate(sums(script, tmp_path) | {"model": address})
    assert script.requests[0]["key"] == f"Basic {base64.b64encode(b'jo:a#b').decode()}"
    assert script.requests[0]["path"] == "/v1/chat/completions?version=2"


def test_unused_request_options_are_refused(script: Script, tiny_model_dir: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="request_options:"):
        raylm.evaluate(sums(script, tmp_path) | {"model": str(tiny_model_dir), "request_options": {"temperature": 1}})
