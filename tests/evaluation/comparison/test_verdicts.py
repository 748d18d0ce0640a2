"""`--fail-if worse` passes, fails or cannot tell. Each case has a near miss."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import raylm
from raylm.cli import main
from raylm.evaluation.comparison.report import summarize_results
from raylm.evaluation.kinds.calls import Calls
from tests.data.support import write_rows
from tests.evaluation.support import CHATS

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
    "nine equal rows": (rewards(*[1.0] * 9), rewards(*[1.0] * 9), 4, "t: too few independent rows for a verdict (9)"),
    "nine worse rows": (rewards(*[1.0] * 9), rewards(*[0.0] * 9), 4, "too few"),
    "ten worse rows": (TEN, rewards(*[0.0] * 10), 3, "t: reward is worse"),
    "nine better rows": ({"t": rows("correct", [False] * 9)}, {"t": rows("correct", [True] * 9)}, 4, "too few"),
    "five worse rows": (rewards(*[1.0] * 5), rewards(*[0.0] * 5), 4, "too few"),
    "five wrong answers": ({"t": rows("correct", [True] * 5)}, {"t": rows("correct", [False] * 5)}, 4, "too few"),
    "too few rows for so many tasks": (MANY_TASKS, MANY_TASKS | {"t0": rows("correct", [False] * 10)}, 4, "too few"),
    "only one model fails": (rewards(*[1.0] * 11), rewards(*[1.0] * 10, "refused"), 4, "refused (id 10): a reason."),
    "worse, and one fails": (rewards(*[1.0] * 11), rewards(*[0.0] * 10, "refused"), 3, "refused (id 10)"),
    "a tenth fails for both": (*[rewards(*[1.0] * 18, "too_long", "empty")] * 2, 0, "too_long (id 18)"),
    "more fails for both": (*[rewards(*[1.0] * 17, "too_long", "empty")] * 2, 4, "over 10%"),
    "each fails on another row": (rewards(*[1.0] * 30, "a", 1.0), rewards(*[1.0] * 31, "a"), 4, "for 2 rows"),
    "not a number": (rewards(*[1.0] * 11), rewards(*[1.0] * 10, float("nan")), 4, "not finite (id 10)"),
    "a missing row": (rewards(*[1.0] * 11), TEN, 4, "t, new: 1 row not scored, missing (id 10)"),
    "a missing task": (TEN | {"u": TEN["t"]}, TEN, 4, "u, new: 10 rows not scored, missing"),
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


def accuracy(right: int, total: int) -> Results:
    return {"t": rows("correct", [row < right for row in range(total)])}


def loss(shift: float) -> Results:
    return {"t": rows("nats", [2 + shift * (1 + row % 2) for row in range(40)], tokens=1)}


@pytest.mark.parametrize(
    ("old", "new", "settings", "code", "text"),
    [
        (accuracy(20, 20), accuracy(15, 20), [], 0, "accuracy could still be worse by up to 42.4 points"),
        (accuracy(5, 20), accuracy(20, 20), [], 0, "rule out any drop"),
        (accuracy(20, 20), accuracy(15, 20), ["margin.accuracy=0.42"], 4, "exceeds its margin"),
        (accuracy(20, 20), accuracy(15, 20), ["margin.accuracy=0.43"], 0, "42.4 points"),
        (accuracy(1000, 1000), accuracy(990, 1000), [], 3, "accuracy is worse"),
        (accuracy(1000, 1000), accuracy(990, 1000), ["margin.accuracy=0.02"], 0, "1.6 points"),
        (accuracy(1000, 1000), accuracy(990, 1000), ["margin.accuracy=0.01"], 3, "accuracy is worse"),
        (accuracy(9, 9), accuracy(9, 9), ["margin.accuracy=0.9"], 4, "too few"),
        (rewards(*[2.0] * 12), rewards(*[2.0] * 12), ["margin.reward=0.4"], 4, "by up to 0.5"),
        (rewards(*[0.0, 2.0] * 10), rewards(*[0.0, 2.0] * 10), ["margin.reward=0.4"], 0, "by up to 0.3"),
        (loss(0), loss(0.01), [], 3, "loss is worse"),
        (loss(0), loss(0.01), ["margin.loss=0.02"], 0, "loss could still be worse by up to 0.0166"),
        (loss(0), loss(0.01), ["margin.perplexity=0.2"], 0, "perplexity could still"),
        (loss(0) | {"u": accuracy(20, 20)["t"]}, loss(0) | {"u": accuracy(5, 20)["t"]}, ["margin.loss=1"], 3, "u: acc"),
    ],
)
def test_a_margin_makes_it_a_non_inferiority_test(
    old: Results,
    new: Results,
    settings: list[str],
    code: int,
    text: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["evaluate", "--compare", *write(tmp_path, old, new), "--fail-if", "worse", *settings]) == code
    assert text in capsys.readouterr().out


def test_a_margin_holds_however_unknown_rows_turn_out(tmp_path: Path) -> None:
    old = accuracy(180, 200)
    new = accuracy(180, 200)
    for line in old["t"][180:185]:
        line |= {"unknown": ["correct"], "notes": ["truncated"]}
    folders = write(tmp_path, old, new)
    outcomes = [raylm.compare(*folders, margin={"accuracy": margin}).check.outcome for margin in (0.04, 0.05)]
    assert outcomes == ["cannot tell", "passes"]


@pytest.mark.parametrize(("name", "margin"), [("loss", 0.1), ("accuracy", 5)])
def test_a_margin_without_an_effect_is_refused(name: str, margin: float, tmp_path: Path) -> None:
    with pytest.raises(raylm.ConfigError) as caught:
        raylm.compare(*write(tmp_path, accuracy(20, 20), accuracy(20, 20)), margin={name: margin})
    assert caught.value.where == f"margin.{name}"


def test_a_margin_is_checked_before_a_model_loads(tiny_model_dir: Path, tmp_path: Path) -> None:
    data = write_rows(tmp_path / "rows.jsonl", CHATS)
    with pytest.raises(raylm.ConfigError) as caught:
        raylm.evaluate(tiny_model_dir, data=data, metrics="exact_match", margin={"chrf": 1}, output=tmp_path / "evals")
    assert (caught.value.where, (tmp_path / "evals").exists()) == ("margin.chrf", False)


def test_all_tasks_and_metrics_are_corrected_together(tmp_path: Path) -> None:
    """Alone, six lost rows have p = 1/32. The loss and perplexity add one test."""
    old = loss(0) | {"u": accuracy(20, 20)["t"]}
    new = loss(0) | {"u": accuracy(14, 20)["t"]}
    result = raylm.compare(*write(tmp_path, old, new))
    assert [each.difference.p_value for each in result.results] == pytest.approx([1, 1, 1 / 16])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("num_prompts", "has_calls"),
    [(12, False), pytest.param(40, False, marks=pytest.mark.slow), pytest.param(40, True, marks=pytest.mark.slow)],
)
def test_equal_models_rarely_get_a_verdict(num_prompts: int, has_calls: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each model has its own luck on each prompt, and a prompt has 1 to about 40 references or turns."""
    monkeypatch.setattr("raylm.evaluation.comparison.report.may_be_guessing", lambda lines: False)  # it only withholds
    weather, other_place, other_tool = (f'[{{"{name}": {{"place": "{place}"}}}}]' for name, place in ("wa", "wb", "xa"))
    turns = [
        [Calls(()).grade(expected, answer) | {"invalid_call": False} for answer in answers]
        for expected, answers in (
            (weather, ["no call: No.", other_tool, other_place, weather]),
            ("no call: No.", [weather, weather, "no call: Sorry.", "no call: No."]),
        )
    ]
    rng = np.random.default_rng(0)

    def draw(groups: np.ndarray) -> Results:
        quality = rng.normal(size=(3, num_prompts))[:, groups] + 0.3 * rng.normal(size=(3, len(groups)))
        lines = [{"id": row, "group": str(group)} for row, group in enumerate(groups)]
        if has_calls:
            return {
                task: [line | turns[line["id"] % 2][level] for line, level in zip(lines, levels, strict=True)]
                for task, levels in zip(
                    ("t-tool-turns", "t-after-results"), np.digitize(quality, [-1, -0.5, 0]), strict=False
                )
            }
        return {
            "t": [line | {"nats": 40 + 3 * value, "tokens": 20} for line, value in zip(lines, quality[0], strict=True)],
            "t-answers": [
                line | {"exact_match": bool(value > 0.5), "chrf": 50 + 10 * value}
                for line, value in zip(lines, quality[1], strict=True)
            ],
            "u": [line | {"reward": value} for line, value in zip(lines, quality[2], strict=True)],
        }

    num_verdicts = 0
    for _ in range(1000):
        groups = np.repeat(range(num_prompts), rng.geometric(1 / 8, num_prompts))
        results = summarize_results({"old": draw(groups), "new": draw(groups)})
        num_verdicts += any(result.verdict in ("better", "worse") for result in results)
    assert 10 <= num_verdicts <= 70, num_verdicts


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
