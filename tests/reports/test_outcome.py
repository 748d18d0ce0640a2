"""A run's closing summary says what changed."""

from typing import Any

import pytest

from raylm.reports.outcome import describe_outcome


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
