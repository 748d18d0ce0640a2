"""The batch size and epochs that `auto` chooses, the number of steps of a run, and warnings about it."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from raylm.config.load import load_config
from raylm.config.objective import OBJECTIVES, ObjectiveConfig
from raylm.config.train import TrainConfig
from raylm.runs.attempts import Attempt
from raylm.runs.recording import dump_stored_settings
from raylm.training.data.steps import (
    choose_steps,
    describe_choice,
    describe_steps,
    estimate_order,
    note_small_dataset,
    plan_order,
    warn_about_run_length,
)
from tests.data.support import make_length_table
from tests.support.auto import fill_auto
from tests.trainer.support import make_config

TABLE = make_length_table([64] * 96)
"""An epoch has 6 steps of 16 examples."""
BANKING = make_length_table([50] * 632)
Choice = tuple[int | str, float | str | None, int | str]


def load(settings: str = "") -> TrainConfig:
    return load_config(TrainConfig, {"model.path": "m", "data.train": "rows.jsonl"}, settings.split())


def get_choice(config: TrainConfig) -> Choice:
    return config.training.global_batch_size, config.training.num_epochs, config.training.micro_batch_tokens


@pytest.mark.parametrize(
    ("num_examples", "length", "expected"),
    [
        (1, 50, (1, 5, 1024)),
        (50, 50, (1, 4, 1024)),
        (110, 50, (1, 2.7, 1024)),
        (120, 50, (2, 3.4, 1024)),
        (300, 50, (4, 2.7, 1024)),
        (300, 3000, (4, 2.7, 3000)),
        (5000, 50, (38, 1.6, 1024)),
        (50_000, 200, (121, 1, 1024)),
        (1_000_000, 700, (540, 1, 1024)),
        (1_000_000, 4000, (125, 1, 4000)),
        (100_000_000, 500, (1000, 1, 1024)),
    ],
)
def test_the_batch_grows_with_the_data_up_to_half_a_million_tokens(
    num_examples: int, length: int, expected: Choice
) -> None:
    assert get_choice(fill_auto(load(), make_length_table([length]), scale=num_examples)) == expected


@pytest.mark.parametrize("length", [16, 1024, 32_768])
def test_more_data_never_means_smaller_batches_or_far_fewer_steps(length: int) -> None:
    config = load()
    table = make_length_table([length])
    counts = [*range(200, 600), *np.geomspace(600, 1e7, 500).astype(int).tolist()]
    orders = [plan_order(choose_steps(config, table, scale=count), table, scale=count) for count in counts]
    steps = np.array([order.num_steps for order in orders])
    assert steps.min() >= 200
    assert (steps / np.maximum.accumulate(steps)).min() > 0.88
    assert np.diff([order.global_batch_size for order in orders]).min() >= 0


@pytest.mark.parametrize("settings", ["", "objective=dpo"])
def test_ten_rows_more_or_fewer_dont_halve_the_training(settings: str) -> None:
    config = load(settings)
    table = make_length_table([50])
    counts = np.arange(30, 1300)
    examples = counts * [choose_steps(config, table, scale=count).num_epochs for count in counts]
    ratios = examples[10:] / examples[:-10]
    assert 0.9 < ratios.min() <= ratios.max() < 1.5


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("training.global_batch_size=64", (64, 5, 1024)),
        ("training.global_batch_size=2", (2, 1, 1024)),
        ("training.num_epochs=0.5", (8, 0.5, 1024)),
        ("training.max_steps=1000", (8, None, 1024)),
        ("data.max_seq_len=64", (8, 2.6, 1024)),
        ("data.max_seq_len=32768", (8, 2.6, 1024)),
        ("cluster.num_workers=3 run.seed=1", (8, 2.6, 1024)),
        ("cluster.num_workers=[2,64] training.micro_batch_tokens=16", (8, 2.6, 16)),
    ],
)
def test_explicit_values_win_and_workers_and_limits_change_nothing(settings: str, expected: Choice) -> None:
    stored = dump_stored_settings(fill_auto(load(settings), BANKING))
    assert get_choice(load_config(TrainConfig, stored)) == expected


@pytest.mark.parametrize(
    "name", [name for name in OBJECTIVES if not ObjectiveConfig.model_construct(name=name).is_online]
)
def test_every_offline_objective_follows_the_same_rule(name: str) -> None:
    config = load(f"objective.name={name} {'objective.teacher=t' if name == 'distill' else ''}")
    epochs = 2.7 if name in ("sft", "distill") else 2
    assert get_choice(fill_auto(config, make_length_table([50] * 300))) == (4, epochs, 1024)


@pytest.mark.parametrize(("num_prompts", "num_steps"), [(1, 100), (100, 100), (300, 100), (790, 100), (7473, 935)])
def test_online_training_takes_eight_prompts_for_at_least_100_steps(num_prompts: int, num_steps: int) -> None:
    table = make_length_table([50] * num_prompts)
    order = plan_order(choose_steps(load("objective.name=grpo rollout.rewards=r.py:f"), table), table)
    assert (order.global_batch_size, order.num_steps) == (8, num_steps)


def test_an_epoch_includes_weights_and_unread_windows_but_not_split_turns() -> None:
    table = make_length_table([7, 0, 0] * 150)
    table = replace(table, weights=replace(table.weights, by_source=np.array([0.5])))
    assert get_choice(fill_auto(load(), table, scale=4)) == (4, 2.7, 1024)


def test_the_logged_overrides_reproduce_the_choice() -> None:
    chosen = fill_auto(load(), BANKING)
    assert get_choice(load(describe_choice(load(), chosen, on_gpu=False))) == (8, 2.6, 1024)
    assert not describe_choice(chosen, chosen, on_gpu=True)


@pytest.mark.parametrize(
    ("settings", "epochs"), [("", 2.6), ("training.num_epochs=6", 6), ("training.max_steps=999", None)]
)
def test_a_resumed_run_keeps_its_steps_and_can_be_extended(settings: str, epochs: float | None) -> None:
    earlier = dump_stored_settings(fill_auto(load(), BANKING))
    assert get_choice(Attempt(0, 0, 1, earlier, {}).keep_choices(load(settings))) == (8, epochs, "auto")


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
            "The run has only 9 steps, so the model won't learn much. Lower global_batch_size (16), or raise ",
        ),
        (["training.global_batch_size=1"], 9, "much. Raise "),
        ([], 20, ""),
        (["training.num_epochs=2.5"], 12, "or raise num_epochs (2.5)."),
        (["training.num_epochs=10"], 50, ""),
        (["training.max_steps=3"], 3, ""),
        (["training.max_steps=50"], 12, "only 12 steps, not max_steps=50, because of num_epochs=2."),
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
