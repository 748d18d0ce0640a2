"""A verdict holds however the unknown rows turn out. test_behaviors.py has the table of whole evaluations."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raylm
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.evaluation.comparison.gate import check_results
from raylm.evaluation.comparison.report import summarize_results
from raylm.evaluation.comparison.truncation import is_unfinished
from raylm.evaluation.measuring.generative import _grade_reward, grade_answer
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.evaluation.questions.tasks import Question
from raylm.evaluation.results import write_results
from raylm.rollouts.scores import Status
from tests.data.support import write_rows
from tests.evaluation.support import make_completion
from tests.inference.backends.scripted_server import Reply, answer, listing, serve_script

REVERSED = {"better": "worse", "cannot tell": "cannot tell"}


def cut_off(score: str, text: str = "") -> dict[str, Any]:
    return {"unknown": [score], "notes": ["truncated"], "text": text}


def solve(text: str) -> Reply:
    """`careful` is always right and usually needs 700 tokens, `hasty` is right half the time, and `base` loops."""
    body = json.loads(text)
    number = int(body["messages"][0]["content"].split()[0])
    words = {
        "careful": [*map(str, range(1000, 1700 if number % 6 else 1001)), "####", str(number)],
        "hasty": ["####", str(number + number % 2)],
        "base": ["She", "has", "many", "eggs."] * 2000,
    }[body["model"]]
    limit = body["max_tokens"]
    return answer(" ".join(words[:limit]), "length" if len(words) > limit else "stop")


@pytest.mark.parametrize(
    ("old", "new", "max_tokens", "scores", "verdict", "note"),
    [
        ("careful", "hasty", 800, [1, 0.5], "worse", ""),
        ("careful", "hasty", None, [1, 0.5], "worse", ""),
        ("careful", "hasty", 512, [1 / 6, 0.5], "cannot tell", "careful: 20 truncated"),
        ("hasty", "careful", 512, [0.5, 1 / 6], "cannot tell", "Raise max_tokens"),
        ("base", "hasty", 512, [0, 0.5], "better", "24 truncated"),
        ("hasty", "base", 512, [0.5, 0], "worse", "24 truncated"),
    ],
)
def test_gsm8k(
    tmp_path: Path, old: str, new: str, max_tokens: int | None, scores: list[float], verdict: str, note: str
) -> None:
    write_rows(tmp_path / "gsm8k.jsonl", [{"question": f"{n} eggs?", "answer": f"Count.\n#### {n}"} for n in range(24)])
    settings = {"tasks": "gsm8k", "task_data": tmp_path, "output": tmp_path / "evals", "concurrency": 4}
    with serve_script() as script:
        script.models = listing(old, new)
        script.reply = solve
        result = raylm.evaluate(f"{script.url}#{new}", against=f"{script.url}#{old}", max_tokens=max_tokens, **settings)
    assert {request["max_tokens"] for request in script.requests} == {max_tokens or 4096}
    assert [score.value for score in result.results[0].scores.values()] == scores
    assert result.verdict == verdict
    assert note in str(result)


@pytest.mark.parametrize(
    ("metric", "reference", "stump", "verdict"),
    [
        ("exact_match", "card_arrival", "Card_arr", "cannot tell"),
        ("exact_match", "card_arrival", "", "cannot tell"),  # an API that hides the thinking
        ("exact_match", "card_arrival", "<think>It could be", "cannot tell"),
        ("exact_match", "card_arrival", "<think>" + "Or is it? " * 20, "better"),
        ("exact_match", "card_arrival", "I'm sorry to hear", "better"),
        ("exact_match", "card_arrival", "card_arrival, I think", "better"),
        ("exact_match", "12000", "12,0", "cannot tell"),
        ("exact_match", '{"a": 1, "b": 2}', '{"b": 2, "a', "cannot tell"),
        ("exact_match", '{"a": 1}', '{"a": 1} This means', "better"),
        ("chrf", "A pub by the river.", "A pub by", "cannot tell"),
        ("chrf", "A pub by the river.", "A pub by the river. In other news, the", "better"),
    ],
)
def test_only_an_answer_that_could_still_match_casts_doubt(
    metric: str, reference: str, stump: str, verdict: str
) -> None:
    task = TaskConfig(data="d", prompt="p")
    questions = [Question(row, ("?",), (), (reference,), 0) for row in range(10)]
    completion = make_completion(stump, is_truncated=True)
    cut = {"t": [grade_answer(task, question, completion) | {"notes": ["truncated"]} for question in questions]}
    right = {"t": [grade_answer(task, question, make_completion(reference)) for question in questions]}
    assert summarize_results({"old": cut, "new": right}, [metric])[0].verdict == verdict
    assert summarize_results({"old": right, "new": cut}, [metric])[0].verdict == REVERSED[verdict]


@pytest.mark.parametrize(
    ("num_unfinished", "new_reward", "verdict"),
    [(2, 5, "better"), (18, 5, "cannot tell"), (2, 0, "within noise"), (18, 0, "cannot tell"), (18, -5, "cannot tell")],
)
def test_a_few_unfinished_answers_leave_a_verdict_standing(
    num_unfinished: int, new_reward: float, verdict: str
) -> None:
    old = [{"id": row, "reward": 0, **(cut_off("reward") if row < num_unfinished else {})} for row in range(20)]
    new = [{"id": row, "reward": new_reward} for row in range(20)]
    assert summarize_results({"old": {"t": old}, "new": {"t": new}})[0].verdict == verdict


@pytest.mark.parametrize(
    ("old", "new", "verdict", "outcome"),
    [
        ("cut", "right", "cannot tell", "passes"),
        ("wrong", "cut", "within noise", "passes"),
        ("cut", "wrong", "cannot tell", "cannot tell"),
        ("right", "cut", "cannot tell", "cannot tell"),
    ],
)
def test_the_check_passes_if_no_ending_is_worse(old: str, new: str, verdict: str, outcome: str) -> None:
    models = {}
    for kind in (old, new):
        line = {"correct": kind == "right", **(cut_off("correct") if kind == "cut" else {})}
        models[kind] = {"t": [{"id": row, **line} for row in range(10)]}
    results = summarize_results(models)
    assert (results[0].verdict, check_results(results, {}).outcome) == (verdict, outcome)


@pytest.mark.parametrize(
    ("num_cut", "old_text", "new_text", "verdict", "outcome", "tied"),
    [
        (40, "So", "So", "within noise", "passes", 0),
        (40, "", "", "cannot tell", "cannot tell", 0),  # an API that hides the thinking
        (10, "<think>One", "<think>Two", "cannot tell", "passes", 10),
        (15, "<think>One", "<think>Two", "cannot tell", "passes", 10),
        (16, "<think>One", "<think>Two", "cannot tell", "cannot tell", 0),  # six rows remain, and p = 0.03
        (10, None, "<think>Two", "cannot tell", "cannot tell", 0),
    ],
)
def test_rows_where_both_models_are_cut_off_can_tie(
    num_cut: int, old_text: str | None, new_text: str, verdict: str, outcome: str, tied: int
) -> None:
    """200 rows, on which the models agree otherwise. Without a text, the answer is finished and right."""
    models = {}
    for name, text in {"old": old_text, "new": new_text}.items():
        first = {"correct": True} if text is None else {"correct": False, **cut_off("correct", text)}
        models[name] = {"t": [{"id": row, **(first if row < num_cut else {"correct": False})} for row in range(200)]}
    (result,) = summarize_results(models)
    check = check_results([result], {})
    assert (result.verdict, check.outcome, result.tied) == (verdict, outcome, tied)
    assert ("tied" in str(check)) == bool(tied)


def test_ties_never_make_a_model_better(tmp_path: Path) -> None:
    folders = []
    for name, is_right in {"old": False, "new": True}.items():
        cut = [{"id": row, "correct": False, **cut_off("correct", name)} for row in range(10)]
        results = {
            "gain": [{"id": row, "correct": is_right} for row in range(20)],
            "doubt": [*cut, *({"id": row, "correct": True} for row in range(10, 200))],
        }
        folders.append(tmp_path / name)
        write_results(folders[-1], results)
    result = raylm.compare(*folders)
    assert (result.results[1].verdict, result.check.outcome, result.verdict) == ("better", "passes", "cannot tell")


@pytest.mark.parametrize("finished", ["q0", "no row"])
def test_a_servers_thinking_without_an_opening_marker_is_not_a_wrong_answer(tmp_path: Path, finished: str) -> None:
    def reply(text: str) -> Reply:
        return answer("Hm.</think>4") if '"new"' in text or finished in text else answer("Let me see", "length")

    data = write_rows(tmp_path / "t.jsonl", [{"question": f"q{row}", "answer": "4"} for row in range(10)])
    with serve_script() as script:
        script.models = listing("old", "new")
        script.reply = reply
        settings = {"against": f"{script.url}#old", "data": data, "metrics": "exact_match", "output": tmp_path}
        assert raylm.evaluate(f"{script.url}#new", **settings).verdict == "cannot tell"


@pytest.mark.parametrize(("column", "expected"), [("prompt", True), ("text", False)])
@pytest.mark.parametrize("template", ["auto", "none"])
def test_continued_text_has_no_end_to_reach(tmp_path: Path, template: str, column: str, expected: bool) -> None:
    data = write_rows(tmp_path / "t.jsonl", [{column: "The film was"}])
    (job,) = read_dataset_jobs(EvaluateConfig(model="m", data=data, template=template, rewards="score.py:one"))
    rating = SimpleNamespace(score=SimpleNamespace(status=Status.SCORED, reward=1.0), by_source=[1.0])
    line = _grade_reward(job.task, job.rows[0], make_completion("great, and", is_truncated=True), rating)
    assert bool(line["unknown"]) == expected


@pytest.mark.parametrize(
    ("line", "expected"), [("Step {0}:", False), ("{0}. Add 2 eggs.", False), ("Day {0}: {0} eggs", True)]
)
def test_numbered_repeats_are_repeats_wherever_they_are_cut(line: str, expected: bool) -> None:
    text = "\n\n".join(map(line.format, range(40)))
    assert {is_unfinished(make_completion(text[:-cut], is_truncated=True)) for cut in range(1, 20)} == {expected}
