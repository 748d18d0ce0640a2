"""`raylm evaluate judge=MODEL`, with a scripted judge that prefers longer answers."""

import json
import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli import main
from raylm.errors import ConfigError, DataError, RunDirError, ServingError
from raylm.evaluation.measuring.judge import _apply_replies
from raylm.evaluation.results import RowResult
from tests.data.support import write_rows
from tests.evaluation.support import make_completion
from tests.inference.backends.scripted_server import Reply, Script, answer, error, listing, serve_script


@dataclass
class Contest:
    """A server with the models old, new and judge."""

    script: Script
    folder: Path
    max_requests: int = 1000

    def prepare(self, old: list[Any], new: list[Any]) -> dict[str, Any]:
        """Returns the settings for models that give these answers, which are texts or whole responses."""

        def reply(text: str) -> Reply:
            if len(self.script.requests) > self.max_requests:
                return error(429, "Rate limit reached.")
            body = json.loads(text)
            prompt = body["messages"][-1]["content"]
            if body["model"] != "judge":
                given = {"old": old, "new": new}[body["model"]][int(prompt[1:])]
                return answer(given) if isinstance(given, str) else given
            first, second = re.findall(r"Answer [AB]:\n(.*)\n", prompt)
            return answer("no idea" if "?" in (first, second) else "**A**" if len(first) >= len(second) else "**B**")

        self.script.reply = reply
        data = write_rows(self.folder / "test.jsonl", [{"prompt": f"q{row}"} for row in range(len(old))])
        url = self.script.url
        models = {"model": f"{url}#new", "against": f"{url}#old", "judge": f"{url}#judge"}
        return {**models, "data": data, "output": self.folder / "evals", "concurrency": 1, "judge.concurrency": 1}

    def count_requests(self) -> list[int]:
        """Returns how often old, new and judge were asked since the last call, apart from one trial each."""
        models = [request["model"] for request in self.script.requests]
        self.script.requests.clear()
        return [models.count(name) - 1 for name in ("old", "new", "judge")]


@pytest.fixture
def contest(tmp_path: Path) -> Iterator[Contest]:
    with serve_script() as script:
        script.models = listing("old", "new", "judge")
        yield Contest(script, tmp_path)


def test_pairs_are_judged_in_both_orders_and_a_rate_limit_loses_nothing(contest: Contest) -> None:
    old = ["yes"] * 20 + ["no", "longer", error(413, "Too long."), "?"]
    config = contest.prepare(old, ["much longer"] * 20 + ["ok", "short", "yes", "yes"])
    contest.script.models = listing("old", "new", "judge", owner="anyone")
    contest.max_requests = 3 + 2 * 24 + 40
    with pytest.raises(ServingError):
        raylm.evaluate(config)
    contest.count_requests()
    contest.max_requests = 1000
    result = raylm.evaluate(config, resume=True)
    distinct = {str(request) for request in contest.script.requests}  # the failed call's last one may arrive late
    assert len(distinct) == 3 + 1 + 2 * 23 - 40
    assert contest.count_requests()[:2] == [1, 0], "only the refused row is asked again"
    (judged,) = result.results
    assert (judged.metric, judged.rows, len(judged.gained), judged.lost) == ("win_rate", 23, 20, [21])
    assert (judged.verdict, judged.difference.p_value) == ("better", pytest.approx(2.1e-5, rel=0.01))
    assert [rows.ids for (rows,) in result.unused["test-judged"].values()] == [[22]]
    raylm.evaluate(config)
    assert contest.count_requests() == [24, 24, 2 * 23], "other models may answer at the address now"


@pytest.mark.parametrize(
    ("of_first", "of_second", "points"),
    [
        ("B is wrong.\n\n**A**", "Answer A is wrong.\nFinal answer: B.", 1.0),
        ("Verdict: B", "```\nA\n```", 0.0),
        ("TIE", "Tie", 0.5),
        ("A", "A", 0.5),
        ("<think>B?</think>A", "<think>A?</think>B", 1.0),
        ("<think>The candidates:\nA", "B", None),
        ("Verdict: A (B is too long)", "B", None),
        ("A or B", "B", None),
        ("A?", "B", None),
        ("B is worse.", "B", None),
        ("Worse answer: B", "B", None),
        ("A > B", "B", None),
    ],
)
def test_only_a_last_line_with_a_plain_verdict_counts(of_first: str, of_second: str, points: float | None) -> None:
    """The new answer is A in the first request and B in the second."""
    old: RowResult = {}
    new: RowResult = {"notes": []}
    _apply_replies(old, new, [make_completion(of_first), make_completion(of_second)])
    assert (None if "unknown" in new else (1 + new["wins"] - old["wins"]) / 2) == points


@pytest.mark.parametrize(("columns", "reference"), [({}, "yes"), ({"reference": ["Yes.", "Sure."]}, "Yes.\n\nSure.")])
def test_the_judge_sees_the_history_and_the_reference_but_no_thinking(
    contest: Contest, columns: dict[str, Any], reference: str
) -> None:
    config = contest.prepare(["<mm:think>a long secret</mm:think>no"], [answer("yes", reasoning="secret")])
    turns = zip(
        ["user", "assistant"] * 2, ["a", "<think>secret</think>b", "q0", "<think>secret</think>yes"], strict=True
    )
    write_rows(
        Path(config["data"]), [{"messages": [{"role": role, "content": text} for role, text in turns], **columns}]
    )
    results = raylm.evaluate(config, metrics="exact_match").results
    assert [(result.metric, result.gained) for result in results] == [("win_rate", [0]), ("exact_match", [0])]
    prompt = contest.script.requests[-1]["messages"][0]["content"]
    assert f"user: a\n\nassistant: b\n\nuser: q0\n\nCorrect answer, for comparison:\n{reference}\n" in prompt
    assert "secret" not in prompt
    assert contest.count_requests() == [2, 2, 2], "each metric has a trial, but they share the answer"


def test_a_local_judge_that_fails_costs_no_served_answers(contest: Contest, tiny_model_dir: Path) -> None:
    config = contest.prepare(["no"], ["yes"]) | {"judge": tiny_model_dir, "judge.concurrency": None}
    for max_tokens, num_answers in ((1, 1), (2, 0)):
        with pytest.raises(DataError, match=r"judge\.max_tokens"):
            raylm.evaluate(config, {"judge.max_tokens": max_tokens}, resume=True)
        assert contest.count_requests()[:2] == [num_answers] * 2


@pytest.mark.parametrize(
    ("settings", "where"),
    [
        ({"against": None}, "judge"),
        ({"judge.dtype": "float32"}, "judge.dtype"),
        ({"judge.api_key_env": "UNSET"}, "judge.api_key_env"),
    ],
)
def test_mistakes_are_found_before_the_models_answer(contest: Contest, settings: dict[str, Any], where: str) -> None:
    with pytest.raises(ConfigError) as caught:
        raylm.evaluate(contest.prepare(["no"], ["yes"]), settings)
    assert caught.value.where == where
    assert max(contest.count_requests()) <= 0


def test_wins_against_different_opponents_are_not_compared(contest: Contest) -> None:
    first = raylm.evaluate(contest.prepare(["longest"], ["long"])).folders
    second = raylm.evaluate(contest.prepare(["a"], ["no"])).folders
    assert raylm.compare(first["old"], first["new"]).results[0].lost == [0]
    with pytest.raises(DataError):
        raylm.compare(first["new"], second["new"])


@pytest.mark.parametrize(
    ("old", "new", "code", "text"),
    [
        (["no"] * 10, ["no"] * 10, 0, "passes"),
        (["no"] * 9, ["yes"] * 9, 4, "too few"),
        (["yes"] * 10, ["no"] * 10, 3, "fails"),
        (["no"] * 11, ["yes"] * 10 + ["?"], 0, "better (p"),
        (["no"] * 11, ["no"] * 5 + ["?"] * 6, 4, "new: 6 without a judgment"),
        (["no"] * 10, ["ok"] * 10, 4, "by position"),  # the judge always prefers the first
        (["no"] * 20, ["no"] * 10 + ["ok"] * 10, 4, "by position"),
        (["no"] * 20, ["no"] * 19 + ["ok"], 0, "passes"),
        (["no"] * 20, ["ok"] * 11 + ["n"] * 9, 3, "fails"),
        ([answer("4.\nuser\nWhy", "length")] * 10, ["yes"] * 10, 0, "better (p"),
        ([answer("So", "length")] * 10, ["yes"] * 10, 4, "Raise max_tokens"),
        (["yes"] * 10, [answer("So", "length")] * 10, 4, "new: 10 truncated"),
        ([answer("and so on " * 30, "length")] * 10, ["yes"] * 10, 3, "fails"),  # this judge prefers long answers
    ],
)
def test_fail_if_has_three_results(
    contest: Contest, capsys: pytest.CaptureFixture[str], old: list[Any], new: list[Any], code: int, text: str
) -> None:
    config = contest.prepare(old, new)
    config["judge"] = config["judge"].replace("//", "//jo:CANARY@")
    assert (
        main(["evaluate", *(f"{key}={value}" for key, value in config.items()), "--resume", "--fail-if", "worse"])
        == code
    )
    assert text in capsys.readouterr().out
    assert not any(b"CANARY" in file.read_bytes() for file in contest.folder.rglob("*") if file.is_file())


def disturb(contest: Contest, pattern: str, response: Reply) -> dict[str, Any]:
    """Returns the settings for two rows. Requests that match the pattern get this response."""
    config = contest.prepare(["no"] * 2, ["yes"] * 2)
    reply = contest.script.reply
    contest.script.reply = lambda text: response if re.search(pattern, text) else reply(text)
    return config


def test_a_higher_limit_redoes_only_truncated_judgments(contest: Contest) -> None:
    raylm.evaluate(disturb(contest, "user: q0", answer("Well", "length")))
    contest.count_requests()
    assert (
        not raylm.evaluate(contest.prepare(["no"] * 2, ["yes"] * 2), {"judge.max_tokens": 5000}, resume=True)
        .results[0]
        .notes
    )
    assert contest.count_requests() == [0, 0, 2]


@pytest.mark.parametrize(
    ("pattern", "status", "kind", "where"),
    [
        ("Say hi", 413, ConfigError, "judge"),
        ("user: q", 413, DataError, "test-judged"),
        ("user: q", 401, ServingError, r"judge\.api_key_env"),
    ],
)
def test_a_judge_that_refuses_is_named_and_asked_again(
    contest: Contest, pattern: str, status: int, kind: type[Exception], where: str
) -> None:
    with pytest.raises(kind, match=where):
        raylm.evaluate(disturb(contest, pattern, error(status, "No.")))
    assert not raylm.evaluate(contest.prepare(["no"] * 2, ["yes"] * 2), resume=True).results[0].notes


@pytest.mark.parametrize("message", ["Exceeds the context length.", "`max_new_tokens` must be <= 2000"])
def test_a_server_with_a_short_context_is_asked_for_less(contest: Contest, message: str) -> None:
    contest.script.models = listing("old", "new", "judge", owner="anyone")
    config = disturb(contest, "4096|2048", error(422, message))
    assert not raylm.evaluate(config, {"judge.request_options": {"max_completion_tokens": 4096}}).results[0].notes
    assert contest.script.requests[-1]["max_completion_tokens"] == 1024


def fail(contest: Contest, config: dict[str, Any], num_answers: int) -> None:
    """Runs an evaluation until the server has answered three trials and `num_answers` other requests."""
    contest.script.requests.clear()
    contest.max_requests = 3 + num_answers
    with pytest.raises(ServingError):
        raylm.evaluate(config)
    contest.max_requests = 1000
    contest.script.requests.clear()


def list_answers(config: dict[str, Any], **settings: Any) -> list[str]:
    return list(raylm.evaluate(config, **settings).rows_dataframe["answer"])


def test_a_failure_stops_the_next_attempt_and_keeps_the_finished_answers(contest: Contest) -> None:
    raylm.evaluate(contest.prepare(["no"] * 2, ["yes"] * 2))
    config = contest.prepare(["a"] * 2, ["bb"] * 2)
    fail(contest, config, 3)
    with pytest.raises(RunDirError) as caught:
        raylm.evaluate(config)
    assert len(contest.script.requests) <= 4, "only trials, but the failed call's last request may arrive late"
    shutil.rmtree(caught.value.where)
    assert list_answers(config, resume=True) == ["no", "no", "yes", "yes"]
    assert list_answers(config) == ["a", "a", "bb", "bb"]
    assert list_answers(contest.prepare(["c"] * 2, ["dd"] * 2), resume=True) == ["a", "a", "bb", "bb"]


def test_resuming_a_failure_takes_nothing_from_an_earlier_deployment(contest: Contest) -> None:
    raylm.evaluate(contest.prepare(["no"] * 2, ["yes"] * 2))
    fail(contest, contest.prepare(["a"] * 2, ["bb"] * 2), 1)
    assert list_answers(contest.prepare(["c"] * 2, ["dd"] * 2), resume=True) == ["c", "c", "bb", "dd"]


@pytest.mark.parametrize(("resume", "expected"), [(True, [1, 0]), (False, [3, 3])])
def test_a_higher_limit_redoes_only_cut_off_answers_on_request(
    contest: Contest, resume: bool, expected: list[int]
) -> None:
    raylm.evaluate(contest.prepare([answer("So", "length"), "yes", "yes"], ["no"] * 3), max_tokens=100)
    contest.count_requests()
    raylm.evaluate(contest.prepare(["yes"] * 3, ["no"] * 3), max_tokens=200, resume=resume)
    assert contest.count_requests()[:2] == expected


def test_another_judge_reuses_the_answers(contest: Contest) -> None:
    config = contest.prepare(["no"] * 2, ["yes", "?"])
    assert raylm.evaluate(config).results[0].notes == {"new": {"without a judgment": 1}}
    contest.count_requests()
    contest.script.models = listing("old", "new", "judge", "other")
    contest.script.reply = lambda _: answer("tie")
    assert not raylm.evaluate(config, {"judge": f"{contest.script.url}#other"}, resume=True).results[0].notes
    assert contest.count_requests()[:2] == [0, 0]


@pytest.mark.parametrize("setting", ["model", "data"])
def test_evaluations_that_share_a_server_leave_each_other_alone(contest: Contest, setting: str) -> None:
    config = contest.prepare(["no"] * 2, ["yes"] * 2)
    fail(contest, config, 4)
    others = {"model": config["against"], "data": shutil.copy(config["data"], Path(contest.folder, "other.jsonl"))}
    assert set(list_answers(contest.prepare(["a"] * 2, ["a"] * 2) | {setting: others[setting]})) == {"a"}
    assert list_answers(config, resume=True) == ["no", "no", "yes", "yes"]
