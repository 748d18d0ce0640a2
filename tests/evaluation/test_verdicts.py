"""`--fail-if worse` passes, fails or cannot tell. Each case has a near miss."""

import json
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli import main

Results = dict[str, list[dict[str, Any]]]


def rows(key: str, values: list[Any], **more: Any) -> list[dict[str, Any]]:
    """Returns results with these values. A text is the kind of an error."""
    return [
        {"id": row, "error": "a reason.", "error_kind": value}
        if isinstance(value, str)
        else {"id": row, "question": f"q{row}", key: value, **more}
        for row, value in enumerate(values)
    ]


def rewards(*values: Any) -> Results:
    return {"t": rows("reward", list(values))}


def write(folder: Path, old: Results, new: Results) -> list[str]:
    for name, results in {"old": old, "new": new}.items():
        (folder / name).mkdir()
        for task, lines in results.items():
            (folder / name / f"{task}.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    return [str(folder / "old"), str(folder / "new")]


TEN = rewards(*[1.0] * 10)
MANY_TASKS: Results = {f"t{number}": rows("correct", [True] * 10) for number in range(30)}
CASES = {
    "ten equal rows": (TEN, TEN, 0, "passes"),
    "nine equal rows": (rewards(*[1.0] * 9), rewards(*[1.0] * 9), 4, "t: too few rows for a verdict (9)"),
    "nine worse rows": (rewards(*[1.0] * 9), rewards(*[0.0] * 9), 4, "too few rows"),
    "ten worse rows": (TEN, rewards(*[0.0] * 10), 3, "t: reward is worse"),
    "nine better rows": ({"t": rows("correct", [False] * 9)}, {"t": rows("correct", [True] * 9)}, 4, "too few rows"),
    "five worse rows": (rewards(*[1.0] * 5), rewards(*[0.0] * 5), 4, "too few rows"),
    "five wrong answers": ({"t": rows("correct", [True] * 5)}, {"t": rows("correct", [False] * 5)}, 4, "too few"),
    "too few rows for so many tasks": (MANY_TASKS, MANY_TASKS | {"t0": rows("correct", [False] * 10)}, 4, "too few"),
    "a failed reward": (rewards(*[1.0] * 11), rewards(*[1.0] * 10, "failed"), 4, "failed (id 10): a reason."),
    "worse and a failed reward": (rewards(*[1.0] * 11), rewards(*[0.0] * 10, "failed"), 3, "failed (id 10)"),
    "not a number": (rewards(*[1.0] * 11), rewards(*[1.0] * 10, float("nan")), 4, "not finite (id 10)"),
    "a missing row": (rewards(*[1.0] * 11), TEN, 4, "t, new: 1 row not used, missing (id 10)"),
    "a missing task": (TEN | {"u": TEN["t"]}, TEN, 4, "u, new: 10 rows not used, missing"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_exit_code_is_one_of_three(case: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    old, new, code, text = CASES[case]
    assert main(["evaluate", "--compare", *write(tmp_path, old, new), "--fail-if", "worse"]) == code
    assert text in capsys.readouterr().out


@pytest.mark.parametrize(
    ("first", "second", "verdict"),
    [
        ([2.0] * 10, [1.0] * 10, "better"),
        ([1.0] * 10, [1.0] * 10, "within noise"),
        ([2.0] * 10, [0.0] * 10, "worse"),
        ([2.0] * 10, [2.0] * 9, "cannot tell"),
    ],
)
def test_a_model_is_better_only_if_no_task_is_worse_or_incomplete(
    first: list[float], second: list[float], verdict: str, tmp_path: Path
) -> None:
    old = TEN | {"u": TEN["t"]}
    new = rewards(*first) | {"u": rewards(*second)["t"]}
    assert raylm.compare(*write(tmp_path, old, new)).verdict == verdict


def test_losses_per_token_of_different_tokenizers_have_no_verdict(tmp_path: Path) -> None:
    old, new = ({"t": rows("nats", [4.0] * 10, tokens=tokens, bytes=8)} for tokens in (2, 4))
    folders = write(tmp_path, old, new)
    assert raylm.compare(*folders, metrics="loss").results[0].verdict == "cannot tell"
    assert raylm.compare(*folders).check.outcome == "passes"


def test_results_without_a_common_metric_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["evaluate", "--compare", *write(tmp_path, {"t": rows("correct", [True] * 10)}, TEN)]) == 2
    assert "no metric common to both" in capsys.readouterr().err


def test_each_reward_is_reported_but_only_the_total_decides(tmp_path: Path) -> None:
    old = rows("reward", [1.0] * 12, rewards={"format": 1.0, "answer": 0.0})
    new = rows("reward", [2.0] * 12, rewards={"format": 0.0, "answer": 2.0, "only_new": 0.0})
    new[0]["rewards"] = {"answer": 2.0}
    result = raylm.compare(*write(tmp_path, {"t": old}, {"t": new}))
    found = [(one.metric, one.rows, one.difference.value, one.verdict) for one in result.results]
    assert found == [("reward", 12, 1, "better"), ("rewards/answer", 12, 2, ""), ("rewards/format", 11, -1, "")]
    assert result.verdict == "better"
    assert "rewards/format" in str(result)
