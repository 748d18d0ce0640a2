"""A run's closing summary says what changed."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raylm.reports.curves import read_series
from raylm.reports.outcome import describe_outcome
from raylm.reports.overview import read_overview
from raylm.reports.pages.render import render
from raylm.runs.events import AttemptEnd, Phase, append_event
from raylm.runs.run_dir import RunDir


def log(name: str, *values: float) -> list[dict[str, Any]]:
    first_step = 0 if name.startswith("eval/") else 1
    return [{"step": step, name: value} for step, value in enumerate(values, first_step)]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (log("train/loss", 9, 8) + log("eval/loss", 3, 2, 1), "3 → 1 (validation, steps 0 and 2)"),
        (log("train/loss", *range(100, 0, -1)), "5.5 (training, mean over steps 91-100)"),
        (log("train/loss", 1, 2, 3, 4), "3.5 (training, mean over steps 3-4)"),
        (log("train/loss", 2), "2 (training, step 1)"),
        (log("train/loss", 9, 8, 7, 6)[2:], "6 (training, step 4)"),
        (
            log("train/loss", 9, 8) + log("eval/loss", 3, 1, 1)[1:],
            "8 (training, step 2); 1 (validation, step 2)",
        ),
        (log("eval/loss", 3, 0.001, 0.002), "3 → 0.002 (validation, steps 0 and 2)"),
    ],
)
def test_the_loss_says_where_it_was_measured(lines: list[dict[str, Any]], expected: str) -> None:
    assert describe_outcome(lines, 100) == {"loss": expected}


@pytest.mark.parametrize(
    ("lines", "start"),
    [
        (log("train/loss", 0.6931, 0.6913), "The loss hardly moved"),
        (log("eval/loss", 3, 1, 2), "The validation loss rose again after reaching 1 at step 1"),
        (log("eval/loss", 3, 4, 5), "The loss got worse"),
        (log("train/reward", 0, 1) + log("eval/reward", -1, -2), "The reward got worse"),
        (log("train/reward", 0, 0) + log("train/frac_reward_zero_std", 1, 0.9), "In 95% of the groups"),
        (
            log("train/reward", 0, 0)
            + log("train/frac_reward_zero_std", 1, 1)
            + log("train/completions/clipped_ratio", 1, 1),
            "100% of the rollouts",
        ),
    ],
)
def test_a_bad_run_gets_a_note_unless_it_was_interrupted(lines: list[dict[str, Any]], start: str) -> None:
    assert describe_outcome(lines, 2)["note"].startswith(start)
    assert "note" not in describe_outcome(lines, 2, is_complete=False)


def test_a_loss_that_ends_far_above_its_low_point_comes_first(tmp_path: Path) -> None:
    """The validation loss still improves from start to end, so it looks like a success."""
    losses = np.interp(range(238), [0, 60, 238], [3.5, 2.65, 3.7]) + np.random.default_rng(0).normal(0, 0.3, 238)
    lines = log("train/loss", *losses.tolist()) + log("eval/loss", 3.56, 2.78)
    label, note = next(iter(describe_outcome(lines, 238).items()))
    assert label == "note"
    assert note.startswith("The training loss was 2.")
    assert "ended at 3." in note

    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    append_event(tmp_path, AttemptEnd(Phase.DONE, steps=238, num_attempts=1))
    overview = read_overview(RunDir(tmp_path), read_series(tmp_path))
    page = render("reports/report.html.jinja", name="run", overview=overview, summary=None, panels="[]", details="")
    assert page.index(note) < page.index("validation loss")


@pytest.mark.parametrize("num_steps", [20, 60, 400])
@pytest.mark.parametrize("spread", [0.1, 0.5, 1.0])
def test_batch_noise_is_no_climb(num_steps: int, spread: float) -> None:
    for seed in range(50):
        losses = np.random.default_rng(seed).lognormal(0.5, spread, num_steps).tolist()
        assert next(iter(describe_outcome(log("train/loss", *losses), num_steps))) == "loss"


def test_steps_after_the_exported_checkpoint_do_not_count() -> None:
    assert describe_outcome(log("eval/loss", 3, 1, 2), 1) == {"loss": "3 → 1 (validation, steps 0 and 1)"}
    assert describe_outcome(log("train/loss", 3), 0) == {}


def test_losses_on_an_earlier_validation_set_are_not_compared() -> None:
    lines = log("train/loss", 9, 8) + log("eval/loss", 3, 1, 5)
    expected = "8 (training, step 2); 5 (validation, step 2)"
    assert describe_outcome(lines, 2, first_eval_step=2) == {"loss": expected}


def test_preference_training_shows_its_margin() -> None:
    lines = log("eval/loss", 0.7, 0.5) + log("eval/rewards/margins", 0, 0.4)
    assert describe_outcome(lines, 1)["margin"] == "0 → 0.4 (validation, steps 0 and 1)"


def test_only_distillation_is_judged_by_its_loss_online() -> None:
    lines = log("train/loss", 2, 1) + log("train/reward", 0, 1) + log("eval/loss", 0, -1, 0)
    reward = "1 (training, step 2)"
    assert describe_outcome(lines, 2) == {"reward": reward}
    lines += log("train/teacher_agrees", 0, 1) + log("train/frac_reward_zero_std", 1, 1)
    assert describe_outcome(lines, 2) == {"loss": "1 (training, step 2)", "reward": reward}


def test_continuations_that_are_cut_off_need_no_note_if_the_reward_rose() -> None:
    assert "note" not in describe_outcome(log("train/reward", 0, 1) + log("train/completions/clipped_ratio", 1, 1), 2)
