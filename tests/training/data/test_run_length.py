"""The number of steps of a run, and warnings about it."""

from pathlib import Path

import pytest

from raylm.training.data.steps import (
    choose_steps,
    describe_steps,
    estimate_order,
    note_small_dataset,
    plan_order,
    warn_about_run_length,
)
from tests.data.support import make_length_table
from tests.training.support import make_config

TABLE = make_length_table([64] * 96)
"""An epoch has 6 steps of 16 examples."""


@pytest.mark.parametrize(
    ("settings", "steps"),
    [
        (["training.num_epochs=null"], 6),
        (["training.num_epochs=3"], 18),
        (["training.num_epochs=null", "training.max_steps=20"], 20),
        (["training.num_epochs=2", "training.max_steps=20"], 12),
        (["training.num_epochs=2", "training.max_steps=5"], 5),
    ],
)
def test_max_steps_without_num_epochs_repeats_the_data(settings: list[str], steps: int) -> None:
    config = make_config(Path("m"), Path("r"), *settings)
    plan = plan_order(choose_steps(config, TABLE), TABLE)
    assert plan.num_steps == steps
    assert describe_steps(plan) == f"6 steps per epoch, 16 examples per step, {steps} steps in total"


@pytest.mark.parametrize(
    ("num_epochs", "max_steps", "is_estimated", "steps"),
    [
        ("null", 50, True, 50),
        (2, 18, True, 18),
        (2, 19, False, 19),
        (2, 50, False, 36),
        (2, "null", False, 36),
        (0.5, 4, True, 4),
        (0.5, 12, False, 9),
    ],
)
@pytest.mark.parametrize("reason", ["data.shuffle=false", "objective.name=dpo"])
def test_the_steps_of_several_windows_are_counted_only_for_a_reason_and_if_the_epochs_may_end_first(
    num_epochs: int | str, max_steps: int | str, is_estimated: bool, steps: int, reason: str
) -> None:
    """Three windows, so an epoch has 18 steps."""
    length = [f"training.num_epochs={num_epochs}", f"training.max_steps={max_steps}"]
    assert (
        estimate_order(
            choose_steps(make_config(Path("m"), Path("r"), *length), TABLE), TABLE, scale=3, num_windows=3
        ).num_steps
        == steps
    )
    config = make_config(Path("m"), Path("r"), *length, reason)
    order = estimate_order(choose_steps(config, TABLE), TABLE, scale=3, num_windows=3)
    assert (order is not None) == is_estimated
    if order is None:
        order = plan_order(choose_steps(config, TABLE), TABLE, scale=3)
    about = "about " if is_estimated else ""
    assert describe_steps(order) == f"{about}18 steps per epoch, 16 examples per step, {steps} steps in total"
    assert sum(order.steps_per_epoch) >= steps


@pytest.mark.parametrize(
    ("settings", "steps", "warning"),
    [
        (
            [],
            9,
            "The run has only 9 steps, so the model won't learn much. Lower training.global_batch_size (16), or raise ",
        ),
        (["training.global_batch_size=1"], 9, "much. Raise "),
        ([], 20, ""),
        (["training.num_epochs=2.5"], 12, "or raise training.num_epochs (2.5)."),
        (["training.num_epochs=10"], 50, ""),
        (["training.max_steps=3"], 3, ""),
        (["training.max_steps=50"], 12, "only 12 steps, not training.max_steps=50, because of training.num_epochs=2."),
        (["schedule.warmup_steps=100"], 12, "longer than the run (12 steps), so the learning rate reaches only 12%"),
        (["schedule.warmup_steps=20"], 20, ""),
        (["schedule.warmup_ratio=0.5"], 20, ""),
    ],
)
def test_short_runs_and_long_warm_ups_are_reported(
    settings: list[str], steps: int, warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    warn_about_run_length(make_config(Path("m"), Path("r"), *settings), steps)
    assert warning in caplog.text
    assert bool(caplog.text) == bool(warning)


@pytest.mark.parametrize(("epochs", "steps", "num_begun"), [(0.001, 1, 1), (0.5, 5, 1), (1.1, 11, 2), (2.25, 23, 3)])
def test_a_fraction_of_an_epoch_is_rounded_up_to_whole_steps(epochs: float, steps: int, num_begun: int) -> None:
    order = plan_order(
        choose_steps(make_config(Path("m"), Path("r"), f"training.num_epochs={epochs}"), make_length_table([8] * 150)),
        make_length_table([8] * 150),
    )
    assert (order.num_steps, order.steps_per_epoch) == (steps, (10,) * num_begun)


def test_max_steps_plans_no_epoch_it_never_reaches() -> None:
    order = plan_order(
        choose_steps(make_config(Path("m"), Path("r"), "training.num_epochs=9", "training.max_steps=7"), TABLE), TABLE
    )
    assert (order.num_steps, order.steps_per_epoch) == (7, (6, 6))


@pytest.mark.parametrize(
    ("objective", "num_examples", "num_notes"), [("sft", 99, 1), ("sft", 100, 0), ("reward", 9, 0)]
)
def test_small_supervised_datasets_get_a_note_about_forgetting(
    objective: str, num_examples: int, num_notes: int, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level("INFO", logger="raylm"):
        note_small_dataset(make_config(Path("m"), Path("r"), f"objective.name={objective}"), num_examples)
    assert caplog.text.count("general data") == num_notes
