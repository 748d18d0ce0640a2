"""What a replica records: its files, the function that filters records, and the API keys that consent."""

import asyncio
import errno
import json
import logging
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raylm.errors import ServingError
from raylm.serving.gateway.forward import make_forwarded_request
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.middleware.api_keys import ApiKey, hash_key, read_api_keys
from raylm.serving.middleware.asgi import CONSENT, KEY_NAME
from raylm.serving.middleware.usage import UsageMiddleware, track_engine_requests
from raylm.serving.recording.recorder import Recorder
from tests.data.traffic import Traffic
from tests.serving.admission_support import PRIVACY_FILTER
from tests.serving.middleware.support import ask
from tests.serving.middleware.test_usage import Engine
from tests.serving.recording.support import (
    MAIL,
    TEXTS,
    assert_rows_or_reasons,
    chat_requests,
    feedback_bodies,
    stored_text,
)
from tests.serving.scripted_replica import ScriptedReplica, write_filter

ONLY_MESSAGES_AND_ANSWER = f"""
    for message in record.get("request", {{}}).get("messages", ()):
        message["content"] = message["content"].replace("{MAIL}", "[mail]")
    if "completion" in record:
        record["completion"] = record["completion"].replace("{MAIL}", "[mail]")
    return record | {{"id": "changed", "index": 7, "key": "other"}}
"""
WITH_MAIL = [{"role": "user", "content": f"I am {MAIL}"}]
CALL = {"type": "function", "id": "c", "function": {"name": "send", "arguments": f'{{"to": "{MAIL}"}}'}}


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    "script",
    [
        pytest.param({"messages": WITH_MAIL, "answers": ["a", "b", "c"]}, id="several answers"),
        pytest.param({"answers": ["a", MAIL]}, id="the last answer"),
        pytest.param({"answers": [{"content": "", "tool_calls": [CALL]}], "generated": "call"}, id="tool call"),
        pytest.param({"answers": [{"content": "a", "reasoning": MAIL}], "generated": "a"}, id="thinking"),
        pytest.param({"answers": ["ask "], "generated": f"ask {MAIL}"}, id="stop string or hidden thinking"),
        pytest.param({"prompt": MAIL}, id="prompt that is not the messages"),
    ],
)
def test_what_the_filter_removes_is_in_no_file(script: Any, stream: bool, tokenizer: Any, tmp_path: Path) -> None:
    replica = ScriptedReplica(tmp_path / "traffic", tokenizer, write_filter(tmp_path, ONLY_MESSAGES_AND_ANSWER))
    answer_id = replica.chat(stream=stream, **script)
    [line] = replica.lines()
    assert (line["id"], line["key"]) == (answer_id, "alice")
    assert [answer["index"] for answer in line["completions"]] == list(range(len(script.get("answers", "a"))))
    assert MAIL not in stored_text(replica.folder, tokenizer)


def test_a_record_that_the_filter_does_not_change_keeps_its_tokens(tokenizer: Any, tmp_path: Path) -> None:
    replica = ScriptedReplica(tmp_path / "traffic", tokenizer, write_filter(tmp_path, ONLY_MESSAGES_AND_ANSWER))
    replica.chat(answers=["yes", "no"])
    [line] = replica.lines()
    assert [tokenizer.decode(answer["completion_ids"]) for answer in line["completions"]] == ["yes", "no"]


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("return None", "dropped_by_filter"),
        ("raise ValueError(str(record))", "filter_failed"),
        ("raise SystemExit(str(record))", "filter_failed"),
        ("return True", "filter_failed"),
        ("return str(record)", "filter_failed"),
        ("return [record]", "filter_failed"),
        ("return {'completion': ''}", "filter_failed"),
        ("return record | {'completion': None}", "filter_failed"),
        ("return record | {'request': {'messages': str(record)}}", "filter_failed"),
        ("return record | {'completion': object()}", "filter_failed"),
        ("return record if record['index'] == 0 else 1 / 0", "filter_failed"),
    ],
)
def test_if_the_filter_drops_or_fails_only_the_reason_is_stored(
    code: str, reason: str, tokenizer: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: Any
) -> None:
    monkeypatch.setattr(logging.getLogger("ray.serve"), "handlers", [caplog.handler])
    replica = ScriptedReplica(tmp_path / "traffic", tokenizer, write_filter(tmp_path, f"    {code}"))
    answer_id = replica.chat(messages=WITH_MAIL, answers=[MAIL, "b"])
    assert MAIL not in stored_text(replica.folder, tokenizer) + caplog.text
    assert ("record_filter failed" in caplog.text) == (reason == "filter_failed")
    assert Traffic(replica.folder).unused() == {reason: 2}
    status, message = replica.rate(answer_id)
    assert status == 410
    assert reason in message


def test_completions_with_another_filtered_request_are_dropped(tokenizer: Any, tmp_path: Path) -> None:
    """The request is stored once, and each completion must fit it."""
    code = "    record.get('request', {})['user'] = record.get('completion')\n    return record"
    replica = ScriptedReplica(tmp_path / "traffic", tokenizer, write_filter(tmp_path, code))
    answer_id = replica.chat(answers=["a", "b", "a"])
    assert [replica.rate(answer_id, index=index)[0] for index in range(4)] == [200, 410, 200, 400]


@pytest.mark.parametrize(
    ("answers", "num_kept"),
    [
        pytest.param(["a"] * 5, 5, id="within the limit"),
        pytest.param(["a"] * 40, 5, id="many answers"),
        pytest.param([{"content": "a", "tool_calls": [CALL] * 20}], 0, id="many tool calls"),
    ],
)
def test_the_filter_gets_a_large_request_only_a_few_times(
    answers: Any, num_kept: int, tokenizer: Any, tmp_path: Path
) -> None:
    """The responses of all other clients wait for it."""
    calls = tmp_path / "calls"
    calls.touch()
    code = f"    with open({str(calls)!r}, 'a') as file:\n        file.write('.')\n    return record"
    replica = ScriptedReplica(tmp_path / "traffic", tokenizer, write_filter(tmp_path, code))
    replica.chat(answers=answers, padding="a" * 4_000_000)
    assert len(calls.read_text()) <= 10
    [line] = replica.lines()
    assert len(line["completions"]) == num_kept
    assert Traffic(replica.folder).unused("auto").get("too_large", 0) == len(answers) - num_kept


@pytest.mark.parametrize(
    ("text", "cleaned"),
    [
        ("anna@müller.de", "[mail]"),
        (f"Contact:\n{MAIL}\n  ü", "Contact:\n[mail]\n  ü"),
        (f'C:\\new \\u00fc "😀"\t{MAIL}', 'C:\\new \\u00fc "😀"\t[mail]'),
        ("nothing\nfür you", "nothing\nfür you"),
    ],
)
def test_escapes_in_json_hide_nothing_from_the_filter(text: str, cleaned: str, tokenizer: Any, tmp_path: Path) -> None:
    replica = ScriptedReplica(tmp_path, tokenizer, PRIVACY_FILTER)
    sent = json.dumps({"body": text})
    call = {**CALL, "function": {"name": "send", "arguments": sent}}
    history = [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "content": sent}]
    answer = {"content": "a", "tool_calls": [call]}
    replica.rate(replica.chat(messages=[{"role": "user", "content": "a"}, *history], answers=[answer]), better=sent)
    chat, feedback = replica.lines()
    _, called, result = chat["request"]["messages"]
    arguments = [message["tool_calls"][0]["function"]["arguments"] for message in (called, chat["completions"][0])]
    for stored in (*arguments, result["content"], feedback["better"]):
        assert json.loads(stored) == {"body": cleaned}
        assert (stored == sent) == (text == cleaned)
    assert ("prompt_ids" in chat) == (text == cleaned)


@pytest.mark.parametrize(
    ("body", "variables"),
    [
        ({}, {"enable_thinking": False}),
        ({"chat_template_kwargs": {"enable_thinking": None, "style": "a"}}, {"enable_thinking": False, "style": "a"}),
        ({"chat_template_kwargs": {"enable_thinking": True}}, {"enable_thinking": True}),
        ({"reasoning_effort": "low"}, {"enable_thinking": True, "reasoning_effort": "low"}),
    ],
)
def test_rows_have_the_template_variables_of_the_server(
    body: Any, variables: Any, tokenizer: Any, tmp_path: Path
) -> None:
    ScriptedReplica(tmp_path, tokenizer, template_defaults={"enable_thinking": False}).chat(**body)
    [row] = Traffic(tmp_path).rows("auto")
    assert row["chat_template_kwargs"] == variables


@pytest.mark.parametrize(("num_tokens", "is_cut"), [(19, False), (20, True)])
def test_a_tool_call_at_max_tokens_is_cut(num_tokens: int, is_cut: bool, tokenizer: Any, tmp_path: Path) -> None:
    replica = ScriptedReplica(tmp_path, tokenizer)
    answer = {"content": "", "tool_calls": [CALL]}
    replica.chat(answers=[answer], generated="<|im_start|>" * num_tokens, finish_reason="tool_calls")
    assert replica.lines()[0]["completions"][0].get("is_cut", False) == is_cut


def test_a_client_cannot_name_an_image_in_the_cache(tokenizer: Any, tmp_path: Path) -> None:
    """The record has the body that vLLM gets."""
    replica = ScriptedReplica(tmp_path, tokenizer)
    image = {"type": "image_url", "image_url": {"url": "data:,A"}}
    replica.chat(messages=[{"role": "user", "content": [{**image, "uuid": "of another key"}]}])
    assert replica.lines()[0]["request"]["messages"][0]["content"] == [image]


def test_the_request_is_stored_once(tokenizer: Any, tmp_path: Path) -> None:
    replica = ScriptedReplica(tmp_path, tokenizer)
    replica.chat(answers=["a"] * 8, user="only once")
    assert str(replica.lines()).count("only once") == 1


def test_a_request_that_training_refuses_is_marked(tokenizer: Any, tmp_path: Path) -> None:
    replica = ScriptedReplica(tmp_path, tokenizer)
    replica.chat(messages=[*WITH_MAIL, {"role": "developer", "content": "a"}])
    replica.chat(kv_transfer_params={"prompt_token_ids": [5]})
    replica.chat()
    assert [line.get("problem") for line in replica.lines()] == ["malformed", "custom_prompt", None]
    assert Traffic(tmp_path).unused("auto") == {"malformed": 1, "custom_prompt": 1}


@pytest.mark.parametrize(("store", "num_lines"), [("false", 0), (0, 0), ("no", 0), ([], 0), (None, 1), ("true", 1)])
def test_store_is_read_as_vllm_reads_booleans(store: Any, num_lines: int, tokenizer: Any, tmp_path: Path) -> None:
    replica = ScriptedReplica(tmp_path, tokenizer)
    replica.chat(store=store)
    assert len(replica.lines()) == num_lines


@pytest.mark.parametrize("change", ["delete", "rotate", "remove the folder"])
def test_a_file_that_is_gone_is_created_again(change: str, tokenizer: Any, tmp_path: Path) -> None:
    replica = ScriptedReplica(tmp_path / "traffic", tokenizer)
    lost_id = replica.chat()
    [file] = replica.folder.glob("*.jsonl")
    if change == "delete":
        file.unlink()
    elif change == "rotate":
        file.rename(f"{file}.1")
    else:
        shutil.rmtree(replica.folder)
    answer_id = replica.chat()
    assert [line["id"] for line in replica.lines()] == [answer_id]
    restarted = ScriptedReplica(replica.folder, tokenizer)
    assert [restarted.rate(each)[0] for each in (lost_id, answer_id)] == [410, 200]
    assert all(path.stat().st_mode & 0o077 == 0 for path in (replica.folder, *replica.folder.iterdir()))


def test_a_full_disk_leaves_no_part_of_a_line(tokenizer: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = ScriptedReplica(tmp_path, tokenizer)
    first_id = replica.chat()
    write = os.write
    monkeypatch.setattr("os.write", lambda file, data: write(file, data[:9]))
    lost_id = replica.chat()
    assert replica.rate(first_id)[0] == 503
    monkeypatch.undo()
    last_id = replica.chat()
    assert [line["id"] for line in replica.lines()] == [first_id, last_id]
    assert replica.rate(lost_id)[0] == 410


def test_a_response_is_on_disk_before_the_client_has_its_end(tokenizer: Any, tmp_path: Path) -> None:
    """So a killed replica loses no response that a client has seen. Aborted ones are not recorded."""
    replica = ScriptedReplica(tmp_path, tokenizer)
    num_lines: list[int] = []
    replica.on_body = lambda body: num_lines.append(len(replica.lines())) if b'"stop"' in body else None
    replica.chat(stream=True, answers=["a", "b"])
    assert num_lines == [0, 1]
    aborted_id = replica.chat(stream=True, finish_reason=None)
    assert len(replica.lines()) == 1
    assert replica.rate(aborted_id)[0] == 410


def test_every_completion_becomes_a_row_or_a_reason(tokenizer: Any, tiny_model_dir: Path, tmp_path: Path) -> None:
    """test_consent.py has the same test with a real engine."""
    replica = ScriptedReplica(tmp_path, tokenizer, PRIVACY_FILTER)
    calls = st.builds(lambda text: [{**CALL, "function": {"name": "f", "arguments": text}}], TEXTS) | st.just([CALL])
    messages = st.fixed_dictionaries({"content": TEXTS}, optional={"reasoning": TEXTS, "tool_calls": calls})
    num_answers = 0

    @settings(max_examples=80, suppress_health_check=list(HealthCheck))
    @given(chat_requests(), messages, st.sampled_from(["stop", "length"]), feedback_bodies())
    def ask_and_rate(request: dict[str, Any], message: Any, finish_reason: str, feedback: dict[str, Any]) -> None:
        nonlocal num_answers
        answers = [message] * request.get("n", 1)
        answer_id = replica.chat(answers=answers, finish_reason=finish_reason, **request)
        num_answers += len(answers)
        assert replica.rate(answer_id, **feedback)[0] in (200, 422)

    ask_and_rate()
    assert_rows_or_reasons(tmp_path, num_answers, tiny_model_dir)
    assert MAIL not in stored_text(tmp_path, tokenizer)


@pytest.mark.parametrize("is_shared", [False, True])
def test_no_salt_of_a_client_reaches_the_prefix_cache_of_another_key(is_shared: bool, tokenizer: Any) -> None:
    engine = Engine(tokenizer)
    track_engine_requests(engine, share_prefix_cache=is_shared)

    def salt_in_engine(key: str, salt: str | None) -> str | None:
        async def app(*_: Any) -> None:
            engine.add(f"r{len(engine.output_processor.request_states)}", n=2, cache_salt=salt)

        async def send(_: Any) -> None:
            pass

        asyncio.run(UsageMiddleware(app, engine, "m")({"type": "http", KEY_NAME: key}, None, send))  # type: ignore[arg-type]
        return engine.last_request.cache_salt

    of_alice = salt_in_engine("alice", None)
    assert salt_in_engine("alice", None) == of_alice
    assert salt_in_engine("alice", "mine") != of_alice
    assert (salt_in_engine("bob", None) == of_alice) == is_shared
    assert (salt_in_engine("bob", of_alice) == of_alice) == is_shared


def test_a_folder_that_cannot_be_written_is_refused(tmp_path: Path) -> None:
    (tmp_path / "traffic").write_text("a file")
    with pytest.raises(ServingError, match=os.strerror(errno.EEXIST)):
        Recorder(str(tmp_path / "traffic"))


@pytest.mark.parametrize(
    ("keys", "sent", "consent"),
    [
        ((), None, ""),
        ((ApiKey("default", hash_key("one"), record=True),), "one", "default"),
        ((ApiKey("alice", hash_key("one")),), "one", None),
    ],
)
def test_admission_control_says_whose_chats_may_be_recorded(
    keys: tuple[ApiKey, ...], sent: str | None, consent: str | None
) -> None:
    """Also behind a gateway, which forwards the scope."""
    scopes: list[Any] = []

    async def app(scope: Any, _receive: Any, send: Any) -> None:
        scopes.append(make_forwarded_request(scope, b"")["scope"])
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    asyncio.run(ask(AdmissionMiddleware(app, AdmissionSettings(keys, access_log=False)), key=sent))
    assert scopes[0].get(CONSENT) == consent
    assert scopes[0].get(KEY_NAME) == (keys[0].name if keys else None)


def test_keys_of_a_list_consent_only_if_they_say_so(tmp_path: Path) -> None:
    file = tmp_path / "keys.yaml"
    file.write_text("- {name: a, key: one}\n- {name: b, key: two, record: true}\n")
    keys = read_api_keys(str(file))
    assert [key.record for key in keys] == [False, True]
    file.write_text("- {name: a, key: one}\n- {name: b, key: two}\n")
    assert repr(read_api_keys(str(file))) != repr(keys)  # so that replicas start again
