"""The batch size, epochs and pass size that `auto` chooses."""

from dataclasses import replace

import numpy as np
import pytest

from raylm.config.load import load_config
from raylm.config.objective import OBJECTIVES, ObjectiveConfig
from raylm.config.train import TrainConfig
from raylm.runs.attempts import Attempt, pin_defaults
from raylm.runs.run_dir import dump_stored_settings
from raylm.training.data.steps import choose_steps, describe_choice, plan_order
from tests.data.support import make_length_table
from tests.support.auto import fill_auto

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
    assert get_choice(load(describe_choice(load(), chosen))) == (8, 2.6, 1024)
    assert not describe_choice(chosen, chosen)


@pytest.mark.parametrize(
    ("settings", "epochs"), [("", 2.6), ("training.num_epochs=6", 6), ("training.max_steps=999", None)]
)
def test_a_resumed_run_keeps_its_steps_and_can_be_extended(settings: str, epochs: float | None) -> None:
    earlier = dump_stored_settings(fill_auto(load(), BANKING))
    assert get_choice(pin_defaults(load(settings), Attempt(0, 0, 1, earlier, {}))) == (8, epochs, "auto")
