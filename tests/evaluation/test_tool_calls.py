"""Scripted assistants that call tools, and the training data made from their mistakes."""

import json
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli import main
from raylm.config.evaluation import EvaluateConfig
from raylm.data.formats.parse import parse_row
from raylm.data.formats.reasoning import split_reasoning
from raylm.errors import ConfigError
from raylm.evaluation.comparison.report import summarize_results
from raylm.evaluation.kinds.calls import Calls
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.evaluation.results import RowResult
from raylm.evaluation.run import EvaluationResult
from tests.data.support import chat, write_rows
from tests.inference.backends.scripted_server import Reply, answer, listing, serve_script

pytestmark = pytest.mark.integration

TOOLS = [
    {"type": "function", "function": {"name": name, "parameters": {"type": "object", "properties": properties}}}
    for name, properties in (
        ("track", {"parcel": {"type": "integer"}, "carrier": {"type": "string"}}),
        ("cancel", {"parcel": {"type": "integer"}}),
    )
]
MODELS = ("good", "never", "always", "sloppy", "rambles", "thinks")
NUM_ROWS = 36


def call(name: str, **arguments: Any) -> dict[str, Any]:
    return {"id": "c", "type": "function", "function": {"name": name, "arguments": json.dumps(arguments)}}


def expect(number: int) -> list[dict[str, Any]]:
    """A third of the requests need no call, a third one, and a third two."""
    return [call("track", parcel=number, carrier="DHL"), call("cancel", parcel=number)][: number % 3]


def build_row(number: int, *, is_full: bool) -> dict[str, Any]:
    calls = expect(number)
    messages: list[dict[str, Any]] = [{"role": "user", "content": f"Request {number}"}]
    if calls:
        messages.append({"role": "assistant", "tool_calls": calls})
    if calls and is_full:
        messages += [{"role": "tool", "content": "ok"} for _ in calls]
    if is_full or not calls:
        messages.append({"role": "assistant", "content": "Done." if calls else "I can't."})
    return {"messages": messages, "tools": TOOLS}


def reply(text: str) -> Reply:
    body = json.loads(text)
    last = body["messages"][-1]
    model = body["model"]
    if last["role"] == "tool":
        return answer("Done.")
    number = int(last["content"].split()[-1])
    calls = expect(number)[::-1]
    if model == "rambles":
        return answer("Let me think about whether", "length")
    if model == "thinks":
        return answer("No.", reasoning="Hmm.", tool_calls=calls[:1] * 2)
    if model == "always":
        calls = [call("track", carrier="DHL", parcel=number)]
    if model == "sloppy":
        broken = {"id": "c", "function": {"name": "track", "arguments": '{"parcel'}}
        slips = {0: [call("trace")], 1: [], 4: [call("track", parcel="4", carrier="DHL", fast=True)], 7: [broken]}
        calls = slips.get(number, calls)
    if calls and model != "never":
        return answer(None, "tool_calls", tool_calls=calls)
    return answer("I can't." if model == "never" else "There's no tool for that.")


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with serve_script() as script:
        script.models = listing(*MODELS, owner="someone")
        script.reply = reply
        yield script.url


@pytest.fixture(autouse=True)
def _write_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, is_full in (("short", False), ("full", True)):
        write_rows(tmp_path / f"{name}.jsonl", [build_row(number, is_full=is_full) for number in range(NUM_ROWS)])


def evaluate(url: str, new: str, old: str | None = None, data: str = "full.jsonl", **settings: Any) -> EvaluationResult:
    return raylm.evaluate(f"{url}#{new}", against=old and f"{url}#{old}", data=data, **settings)


def read_lines(path: str) -> list[Any]:
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


@pytest.mark.parametrize(("data", "settings"), [("short.jsonl", []), ("full.jsonl", ["metrics=exact_match"])])
def test_a_model_that_never_calls_fails_the_gate(url: str, data: str, settings: list[str]) -> None:
    for new, old, code in (("never", "good", 3), ("good", "never", 0)):
        arguments = [f"{url}#{new}", "--against", f"{url}#{old}", f"data={data}", *settings, "--fail-if", "worse"]
        assert main(["evaluate", *arguments]) == code


def test_each_kind_of_slip_is_counted(url: str) -> None:
    result = evaluate(url, "sloppy")
    scores = {(one.task, one.metric): (one.rows, one.scores["sloppy"].value) for one in result.results}
    assert scores == {
        ("full-tool-turns", "exact_match"): (36, 32 / 36),
        ("full-tool-turns", "right_tool"): (36, 33 / 36),
        ("full-tool-turns", "argument_accuracy"): (24, 55 / 60),
        ("full-tool-turns", "missed_calls"): (24, 1 / 24),
        ("full-tool-turns", "unwanted_calls"): (12, 1 / 12),
        ("full-tool-turns", "invalid_calls"): (36, 3 / 36),
        ("full-after-results", "exact_match"): (24, 1),
        ("full-after-results", "right_tool"): (24, 1),
        ("full-after-results", "unwanted_calls"): (24, 0),
        ("full-after-results", "invalid_calls"): (24, 0),
    }
    shown = result.answers["full-tool-turns"]
    assert shown.breakdown
    assert [(part.name, part.mistakes) for part in shown.breakdown.parts] == [
        ("track.parcel", {"no call": 1, "wrong value": 1, "broken call": 1}),
        ("track.carrier", {"no call": 1, "broken call": 1}),
        ("cancel.parcel", {}),
    ]
    assert (shown.num_wrong, shown.breakdown.invented) == (4, {"track.fast": 1})
    assert shown.rows[1].texts[0].text == '[{"track": {"parcel": 1, "carrier": "DHL"}}]'


@pytest.mark.parametrize(
    ("new", "old", "verdict"),
    [
        ("sloppy", "never", "better"),
        ("always", "never", "may be guessing"),
        ("good", "rambles", "cannot tell"),
    ],
)
def test_verdicts(url: str, new: str, old: str, verdict: str) -> None:
    write_rows(Path("a.jsonl"), [build_row(number, is_full=number < 6) for number in range(NUM_ROWS)])
    result = evaluate(url, new, old, "a.jsonl")
    assert result.verdict == verdict
    assert {one.verdict for one in result.results if one.task == "a-after-results"} == {""}, "they're too few"


@pytest.mark.parametrize("num_with_tools", [3, NUM_ROWS - 3])
def test_a_few_rows_of_another_sort_leave_the_verdict_to_the_rest(url: str, num_with_tools: int) -> None:
    rows = [build_row(number, is_full=False) for number in range(num_with_tools)]
    rows += [chat(f"Say {3 * number}", "There's no tool for that.") for number in range(NUM_ROWS - num_with_tools)]
    write_rows(Path("a.jsonl"), rows)
    result = evaluate(url, "good", "never", "a.jsonl", metrics="exact_match")
    assert {(one.rows, one.verdict) for one in result.results} == {(3, ""), (NUM_ROWS - 3, "better")}
    assert result.verdict == "better"


def test_a_model_that_misses_each_of_a_few_calls_doesnt_pass(url: str) -> None:
    rows = [build_row(3 * number + 1, is_full=False) for number in range(8)]
    write_rows(Path("a.jsonl"), rows + [chat(f"Say {3 * number}", "I can't.") for number in range(20)])
    result = evaluate(url, "never", "good", "a.jsonl", metrics="exact_match")
    assert result.check.reasons == ["a-tool-turns: too few independent rows for a verdict (8)"]


def test_a_few_rows_with_tools_leave_the_loss_its_verdict_and_samples() -> None:
    rows = [build_row(number, is_full=False) for number in range(3)]
    write_rows(Path("a.jsonl"), rows + [chat(f"Say {number}", f"I say {number}.") for number in range(20)])
    turns, loss = read_dataset_jobs(EvaluateConfig(model="m", data="a.jsonl"))
    assert sum(row.is_sampled for row in loss.rows) == 10
    graded: list[RowResult] = []
    for turn in turns.rows:
        right = turn.choices[0]
        graded.append(Calls(()).grade(right, right) | {"id": turn.id, "expected": right, "answer": right})
    losses: list[list[RowResult]] = [
        [{"id": row, "nats": factor * (5.0 + row), "tokens": 5} for row in range(23)] for factor in (2, 1)
    ]
    old, new = ({turns.name: graded, loss.name: lines} for lines in losses)
    verdicts = {(one.task, one.verdict) for one in summarize_results({"old": old, "new": new})}
    assert verdicts == {("a-tool-turns", ""), ("a", "better")}


def test_more_unwanted_calls_are_worse_on_request(url: str) -> None:
    result = evaluate(url, "always", "never", metrics="unwanted_calls")
    assert result.check.reasons == ["full-tool-turns: unwanted_calls is worse"]


def test_a_margin_needs_enough_turns_that_it_applies_to(url: str) -> None:
    result = evaluate(url, "good", "never", "short.jsonl", max_rows=13, margin={"unwanted_calls": 0.5})
    assert result.check.reasons == ["short-tool-turns: too few rows for a margin on unwanted_calls"]


def test_text_metrics_score_the_last_reply(url: str) -> None:
    result = evaluate(url, "never", "good", "short.jsonl", metrics="chrf")
    assert [(one.task, one.rows, one.skipped) for one in result.results if one.metric == "chrf"] == [
        ("short-answers", 12, 0)
    ]
    assert result.verdict == "worse"


def test_results_can_be_compared(url: str) -> None:
    assert raylm.compare(evaluate(url, "good"), evaluate(url, "never", "good")).verdict == "worse"


def test_any_server_is_scored_on_free_text_by_default(url: str) -> None:
    write_rows(Path("a.jsonl"), [chat(f"Say {3 * number}", f"I can't do {number}.") for number in range(12)])
    assert [one.metric for one in evaluate(url, "never", data="a.jsonl").results] == ["exact_match", "chrf"]


def test_every_trained_turn_is_asked_with_its_history() -> None:
    first, second, third = (build_row(number, is_full=True)["messages"] for number in (1, 3, 4))
    second[-1]["weight"] = 0
    write_rows(Path("a.jsonl"), [chat("Hi", "Hello"), {"messages": [*first, *second, *third], "tools": TOOLS}])
    turns, after_results, loss = read_dataset_jobs(EvaluateConfig(model="m", data="a.jsonl", system="Be brief."))
    assert [[len(turn.prompts[0]) for turn in job.rows] for job in (turns, after_results)] == [[2, 8], [4, 10]]
    assert turns.groups[1] == turns.groups[3] == after_results.groups[3]
    assert len(loss.rows) == 2


@pytest.mark.parametrize(
    ("given", "is_right", "num_right"),
    [
        ([{"f": {"b": 4, "a": 3.0}}, {"f": {"a": 1, "b": 2}}], True, 4),
        ([{"f": {"a": 3, "b": 5}}, {"f": {"a": True, "b": 2}}], False, 2),
        ([{"f": {"a": 1, "b": 2}}, {"f": {"a": 1, "b": 2}}], False, 2),
        ([{"f": {"a": 1, "b": 2}}, {"f": {"a": 3, "b": 4}}, {"g": {}}], False, 4),
        ([{"g": {"a": 1, "b": 2}}], False, 0),
    ],
)
def test_parallel_calls_are_paired_in_any_order(given: list[Any], is_right: bool, num_right: int) -> None:
    line = Calls(()).grade('[{"f": {"a": 1, "b": 2}}, {"f": {"a": 3, "b": 4}}]', json.dumps(given))
    assert (line["exact_match"], line["right_arguments"], line["arguments"]) == (is_right, num_right, 4)


def test_mistakes_become_private_rows_or_pairs(url: str) -> None:
    written = evaluate(url, "sloppy", mistakes="rows.jsonl").mistakes
    assert written
    assert (written.num_rows, stat.S_IMODE(Path("rows.jsonl").stat().st_mode)) == (4, 0o600)
    assert main(["evaluate", f"{url}#sloppy", "data=full.jsonl", "mistakes=pairs.jsonl", "mistakes.pairs=true"]) == 0
    rows, pairs = (
        [parse_row(row, "auto", {}, {}) for row in read_lines(f"{name}.jsonl")] for name in ("rows", "pairs")
    )
    corrected = [pair.fields["prompt"] + pair.fields["chosen"] for pair in pairs]
    assert corrected == [row.fields["messages"] for row in rows[:3]], "a broken call makes no pair"
    assert len({row.fields["messages"][-1].pop("corrects_row") for row in rows}) == 4
    assert [row.fields for row in rows] == [
        parse_row(build_row(number, is_full=False), "auto", {}, {}).fields for number in (0, 1, 4, 7)
    ]
    assert not any(row.omitted for row in (*rows, *pairs))
    assert pairs[0].fields["rejected"][0]["tool_calls"][0]["function"] == {"name": "trace", "arguments": {}}
    assert pairs[1].fields["rejected"] == [{"role": "assistant", "content": "There's no tool for that."}]
    with pytest.raises(ConfigError, match="already exists"):
        evaluate(url, "good", mistakes="rows.jsonl")


def test_both_sides_of_a_pair_think_or_neither_does(url: str) -> None:
    rows = [build_row(1, is_full=False), build_row(4, is_full=False), build_row(7, is_full=False)]
    rows[0]["messages"][1]["reasoning"] = "Track it."
    rows[1]["messages"][1]["content"] = "<think>Track it.</think>"
    write_rows(Path("a.jsonl"), [chat("Say 0", "Yes."), chat("Say 3", "<think>Agree.</think>Yes."), *rows])
    evaluate(url, "thinks", data="a.jsonl", mistakes={"output": "pairs.jsonl", "pairs": True})
    rejected = [pair["rejected"][0] for pair in read_lines("pairs.jsonl")]
    thinking = [(turn.get("reasoning"), split_reasoning(turn["content"]).reasoning) for turn in rejected]
    assert thinking == [(None, None), (None, "Hmm."), ("Hmm.", None), (None, "Hmm."), (None, None)]
    assert [len(turn.get("tool_calls", ())) for turn in rejected] == [0, 0, 2, 2, 2]


def test_an_unfinished_answer_is_no_mistake(url: str) -> None:
    assert "mistakes: none" in str(evaluate(url, "rambles", mistakes="rows.jsonl"))
    assert not Path("rows.jsonl").exists()
