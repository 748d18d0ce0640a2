"""Feedback is stored for the model and the key of its completion, or is refused with the reason."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raylm.serving.gateway.ingress import EngineRoute, GatewayApp, RoutedEngine
from tests.data.traffic import Traffic
from tests.serving.admission_support import PRIVACY_FILTER
from tests.serving.gateway.test_ingress import Handle
from tests.serving.recording.support import MAIL
from tests.serving.scripted_replica import KEYS, ScriptedReplica, call, write_filter

TWO_SYSTEMS = [{"role": role, "content": "a"} for role in ("system", "developer", "user")]


@pytest.fixture
def replica(tokenizer: Any, tmp_path: Path) -> ScriptedReplica:
    return ScriptedReplica(tmp_path / "traffic", tokenizer)


def test_equal_requests_get_their_own_feedback(replica: ScriptedReplica) -> None:
    questions = [[{"role": "user", "content": text}] for text in ("Capital of France?", "2 + 2?")]
    ids = [replica.chat(messages=messages, request_id="same") for messages in questions]
    assert replica.rate(ids[0], better="Paris.", model="ignored")[0] == 200
    assert [row["prompt"] for row in Traffic(replica.folder).rows()] == questions[:1]


@pytest.mark.parametrize(
    ("request_options", "feedback", "status", "reason"),
    [
        ({}, {"key": "bob"}, 403, "Another API key"),
        ({"key": "private"}, {}, 403, "Another API key"),
        ({"key": "private"}, {"key": "private"}, 403, "this API key are not recorded"),
        ({"store": False}, {}, 409, "store=false"),
        ({"answers": ["a", "b"]}, {"index": 2}, 400, "index must be below 2"),
        ({}, {"rating": None, "comment": "hm"}, 400, "rating or better is missing"),
        ({}, {"better": " \n"}, 400, "better has no text"),
        ({}, {"better": "\ud800"}, 400, "surrogate"),
        ({}, {"rating": -1, "better": "yes "}, 422, "equals the completion"),
        ({"messages": TWO_SYSTEMS}, {"better": "no"}, 422, "system message after the first"),
        ({"messages": TWO_SYSTEMS}, {"rating": -1}, 422, "system message after the first"),
        ({"documents": [{"text": "a"}]}, {}, 422, "custom_prompt"),
        ({"messages": [{"role": "narrator", "content": "a"}], "truncate_prompt_tokens": 2}, {}, 422, "custom_prompt"),
    ],
)
def test_feedback_that_cannot_be_used_is_refused(
    replica: ScriptedReplica, request_options: Any, feedback: Any, status: int, reason: str
) -> None:
    answer_id = replica.chat(**request_options)
    before = replica.lines()
    actual_status, message = replica.rate(answer_id, **feedback)
    assert actual_status == status
    assert reason in message
    assert replica.lines() == before


@pytest.mark.parametrize(
    ("request_options", "feedback"),
    [
        ({"answers": ["a", "b"]}, {"index": 1}),
        ({}, {"rating": -1, "better": "Yes"}),
        ({}, {"better": "yes"}),
        ({"messages": TWO_SYSTEMS}, {}),
    ],
)
def test_similar_feedback_becomes_a_row(replica: ScriptedReplica, request_options: Any, feedback: Any) -> None:
    assert replica.rate(replica.chat(**request_options), **feedback)[0] == 200
    [row] = Traffic(replica.folder).rows("tokens")
    assert isinstance(row, dict)


def test_the_rating_of_a_truncated_completion_selects_its_prompt(replica: ScriptedReplica) -> None:
    assert replica.rate(replica.chat(finish_reason="length"), rating=-1)[0] == 200
    assert Traffic(replica.folder).rows("auto", rating=-1) == [{"messages": [{"role": "user", "content": "hello"}]}]


def test_an_id_cannot_be_changed(replica: ScriptedReplica, tokenizer: Any, tmp_path: Path) -> None:
    answer_id = replica.chat()
    changed = [answer_id[:at] + "ab"[answer_id[at] == "a"] + answer_id[at + 1 :] for at in range(0, len(answer_id), 2)]
    of_another_server = ScriptedReplica(tmp_path / "other", tokenizer).chat()
    assert {replica.rate(text)[0] for text in (*changed, f"{answer_id}\n", "chatcmpl-1", of_another_server)} == {404}


def test_other_replicas_and_later_versions_accept_an_id(replica: ScriptedReplica, tokenizer: Any) -> None:
    answer_id = replica.chat()
    for names, status in ((["m"], 200), (["new", "m"], 200), (["new"], 404)):
        assert ScriptedReplica(replica.folder, tokenizer, names=names).rate(answer_id)[0] == status


def test_completions_from_before_the_recording_or_the_consent(replica: ScriptedReplica, tokenizer: Any) -> None:
    status, message = replica.rate(ScriptedReplica(None, tokenizer).chat())
    assert (status, "no setting `record`" in message) == (409, True)
    answer_id = replica.chat(key="private")
    replica.keys = tuple(replace(key, record=True) for key in KEYS)
    status, message = replica.rate(answer_id, key="private")
    assert (status, "did not allow it" in message) == (409, True)


@pytest.mark.parametrize(
    ("result", "status"),
    [("None", 422), ("{'comment': ''}", 422), ("1 / 0", 500), ("record | {'rating': 7}", 500), ("'text'", 500)],
)
def test_feedback_that_the_filter_does_not_return(result: str, status: int, tokenizer: Any, tmp_path: Path) -> None:
    function = write_filter(tmp_path, f"    return ({result}) if 'feedback' in record else record")
    replica = ScriptedReplica(tmp_path / "traffic", tokenizer, function)
    assert replica.rate(replica.chat(), better=MAIL)[0] == status
    assert len(replica.lines()) == 1


@pytest.mark.parametrize("shares_folder", [False, True])
def test_behind_a_gateway_feedback_reaches_the_filter_and_folder_of_its_model(
    shares_folder: bool, tokenizer: Any, tmp_path: Path
) -> None:
    replicas = {
        "first": ScriptedReplica(tmp_path / "first", tokenizer, names=["first"]),
        "second": ScriptedReplica(
            tmp_path / ("first" if shares_folder else "second"), tokenizer, PRIVACY_FILTER, names=["second"]
        ),
        "plain": ScriptedReplica(None, tokenizer, names=["plain"]),
    }
    routes = [
        RoutedEngine(EngineRoute(name, (name,), is_recorded=name != "plain"), Handle(app))
        for name, app in replicas.items()
    ]
    gateway = GatewayApp(routes, {}).build_starlette()
    feedback = {"id": replicas["second"].chat(), "better": f"ask {MAIL}"}
    for more in ({}, {"model": "first"}):
        assert call(gateway, "/v1/feedback", feedback | more).status_code == 200
    assert [line["better"] for line in replicas["second"].lines() if "feedback" in line] == ["ask [mail]"] * 2
    assert shares_folder or not replicas["first"].lines()
    assert call(gateway, "/v1/feedback", feedback | {"id": replicas["plain"].chat()}).status_code == 409
    assert call(gateway, "/v1/feedback", feedback | {"id": "chatcmpl-1"}).status_code == 404
    queries = ("", "?model=second:adapter", "?model=plain")
    assert [call(gateway, f"/v1/feedback{query}", None).status_code for query in queries] == [200, 200, 409]
