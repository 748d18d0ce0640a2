"""The batch size, epochs and packing that `auto` chooses."""

import math
from dataclasses import replace

import numpy as np
import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.reader import StepReader
from raylm.runs.attempts import Attempt
from raylm.runs.run_dir import dump_stored_settings
from raylm.training.auto_steps import EpochSize, choose_steps, describe_choice, measure_epoch
from raylm.training.pins import pin_defaults
from raylm.training.run_length import get_pass_options, plan_order, warn_about_idle_workers
from tests.data.support import make_token_table

BANKING = EpochSize(632, 632 * 50)
Choice = tuple[int | str, int | str | None, bool | str]


def load(settings: str = "") -> TrainConfig:
    return load_config(TrainConfig, {"model.path": "m", "data.train": "rows.jsonl"}, settings.split())


def get_choice(config: TrainConfig) -> Choice:
    return config.training.global_batch_size, config.training.num_epochs, config.data.packing


@pytest.mark.parametrize(
    ("num_examples", "length", "expected"),
    [
        (1, 50, (1, 5, False)),
        (30, 1024, (1, 5, False)),
        (50, 50, (1, 4, False)),
        (632, 50, (8, 3, False)),
        (1600, 50, (20, 3, False)),
        (1700, 50, (1, 3, True)),
        (5000, 50, (3, 3, True)),
        (1000, 900, (8, 2, True)),
        (50_000, 200, (8, 1, True)),
    ],
)
def test_small_datasets_get_small_steps_and_more_epochs(num_examples: int, length: int, expected: Choice) -> None:
    assert get_choice(choose_steps(load(), EpochSize(num_examples, num_examples * length))) == expected


@pytest.mark.parametrize("length", [16, 128, 1024])
def test_more_data_never_means_more_epochs_or_too_few_steps(length: int) -> None:
    config = load()
    epochs = []
    for count in np.geomspace(40, 1e6, 300).astype(int).tolist():
        chosen = choose_steps(config, EpochSize(count, count * length))
        num_sequences = count * length / 1024 if chosen.data.packing else count
        epochs.append(chosen.training.max_epochs)
        assert math.ceil(num_sequences / chosen.training.sequences_per_step) * epochs[-1] >= 180
    assert epochs == sorted(epochs, reverse=True)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("training.global_batch_size=8", (8, 5, True)),
        ("training.num_epochs=1", (8, 1, False)),
        ("training.max_steps=1000", (8, None, False)),
        ("data.packing=true", (1, 5, True)),
        ("objective.name=dpo", (8, None, True)),
        ("objective.name=dpo training.global_batch_size=auto training.num_epochs=auto", (8, 3, False)),
        ("cluster.num_workers=3 run.seed=1", (8, 3, False)),
        ("cluster.num_workers=[2,64] training.micro_batch_size=16", (8, 3, False)),
    ],
)
def test_explicit_values_win_and_workers_change_nothing(settings: str, expected: Choice) -> None:
    stored = dump_stored_settings(choose_steps(load(settings), BANKING))
    assert get_choice(load_config(TrainConfig, stored)) == expected


@pytest.mark.parametrize(
    ("settings", "num_examples", "expected"),
    [
        ("data.max_seq_len=32768", 50_000, (8, 1, True)),
        ("data.max_seq_len=16384", 200_000, (8, 1, True)),
        ("data.max_seq_len=32768", 632, (8, 3, False)),
        ("data.packing=false", 10_000, (8, 1, False)),
        ("data.packing=false training.global_batch_size=2", 632, (2, 1, False)),
    ],
)
def test_data_is_repeated_only_if_it_is_small_and_has_few_steps(
    settings: str, num_examples: int, expected: Choice
) -> None:
    assert get_choice(choose_steps(load(settings), EpochSize(num_examples, num_examples * 50))) == expected


def test_overriding_the_objective_selects_its_defaults() -> None:
    assert get_choice(load_config(TrainConfig, load("objective.name=dpo"), ["objective.name=sft"])) == ("auto",) * 3


def test_an_epoch_includes_weights_and_unread_windows() -> None:
    table = make_token_table(range(10))
    table = replace(table, unit_lengths=np.full(10, 7), weights=replace(table.weights, by_source=np.array([0.5])))
    assert measure_epoch(table, scale=4) == EpochSize(20, 140)


def test_the_logged_overrides_reproduce_the_choice() -> None:
    chosen = choose_steps(load(), BANKING)
    assert get_choice(load(describe_choice(load(), chosen))) == (8, 3, False)
    assert not describe_choice(chosen, chosen)


@pytest.mark.parametrize(
    ("settings", "epochs"), [("", 3), ("training.num_epochs=6", 6), ("training.max_steps=999", None)]
)
def test_a_resumed_run_keeps_the_choice_and_can_be_extended(settings: str, epochs: int | None) -> None:
    earlier = dump_stored_settings(choose_steps(load(), BANKING))
    assert get_choice(pin_defaults(load(settings), Attempt(0, 0, 1, earlier, {}))) == (8, epochs, False)


@pytest.mark.parametrize(("size", "expected"), [(2, [[0, 1], [2], [3, 4], [5]]), (4, [[0, 1, 2], [3, 4, 5]])])
def test_a_micro_batch_ends_with_its_step(size: int, expected: list[list[int]]) -> None:
    config = load(
        f"training.global_batch_size=3 training.micro_batch_size={size} data.packing=false data.shuffle=false"
    )
    table = make_token_table(range(6))
    reader = StepReader(table, plan_order(config, table.lengths, None))
    options = get_pass_options(config, shares_prefixes=True, world_size=1)
    passes = [step.rows[planned.members] for step in reader.iter_steps() for planned in step.plan_passes(size, options)]
    assert [rows.tolist() for rows in passes] == expected
    assert config.micro_batches_per_step == len(expected) / 2


def test_idle_workers_get_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    warn_about_idle_workers(choose_steps(load("cluster.num_workers=8"), BANKING))
    assert not caplog.text
    warn_about_idle_workers(choose_steps(load("cluster.num_workers=9"), BANKING))
    assert "only 8 of 9 workers" in caplog.text
    assert "training.global_batch_size=9 data.packing=false" in caplog.text
