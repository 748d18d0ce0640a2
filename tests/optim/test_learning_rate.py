"""The rule behind `optimizer.learning_rate=auto`."""

import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.optim.checks import check_optimizer_use
from raylm.optim.learning_rate import StepNoise, choose_learning_rate, suggest_learning_rates


@pytest.mark.parametrize(
    ("method", "objective", "optimizer", "width", "expected"),
    [
        ("lora", "sft", "adamw", 576, 1e-3),
        ("qlora", "raft", "adamw", 2048, 4e-4),
        ("lisa", "sft", "adamw", 576, 2.5e-4),
        ("lora", "kto", "adamw", 576, 1e-4),
        ("trainable_tokens", "sft", "adamw", 576, 1e-3),
        ("full", "sft", "adafactor", None, 1e-3),
        ("full", "sft", "adafactor", 1024, 2e-3),
        ("lora", "sft", "lamb", 4096, 2e-3),
        ("lora", "sft", "adadelta", 576, 1),
        ("lora", "sft", "adadelta", 8192, 1),
        ("trainable_tokens", "sft", "adadelta", 576, 1),
        ("lisa", "sft", "adadelta", 576, 0.5),
        ("lora", "dpo", "adadelta", 576, 0.1),
        ("full", "sft", "sgd", 576, 3.2e-3),
        ("lora", "sft", "rmsprop", 576, 3.2e-4),
        ("lora", "sft", "came", 576, 1e-4),
    ],
)
def test_the_rule(method: str, objective: str, optimizer: str, width: int | None, expected: float) -> None:
    assert choose_learning_rate(method, objective, optimizer, width) == expected


@pytest.mark.parametrize(
    ("batch_size", "weight_rms", "expected"),
    [
        (1, 0.02, 2e-4),
        (4, 0.02, 4e-4),
        (15, 0.02, 7.7e-4),
        (1, 0.04, 4e-4),
        (1, 0.15, 1e-3),
        (1, 0.005, 2e-4),
        (4, None, 4e-4),
    ],
)
def test_a_small_batch_limits_a_narrow_models_rate(batch_size: int, weight_rms: float | None, expected: float) -> None:
    assert choose_learning_rate("lora", "sft", "adamw", 576, StepNoise(batch_size, lambda: weight_rms)) == expected


@pytest.mark.parametrize(
    ("method", "objective", "width", "batch_size"),
    [
        ("lora", "sft", 576, 16),
        ("lora", "sft", 4096, 1),
        ("lora", "sft", 2048, 4),
        ("lora", "dpo", 576, 1),
        ("lora", "raft", 576, 8),
        ("lisa", "sft", 576, 1),
        ("full", "sft", 576, 1),
    ],
)
def test_other_runs_keep_their_rate_and_read_no_weights(
    method: str, objective: str, width: int, batch_size: int
) -> None:
    noise = StepNoise(batch_size, lambda: pytest.fail("the weights were read"))
    run = (method, objective, "adamw", width)
    assert choose_learning_rate(*run, noise) == choose_learning_rate(*run)


def test_sweeps_search_around_the_family_rate() -> None:
    assert suggest_learning_rates("lora", "sft", "adadelta", 576) == (0.1, 10)
    assert suggest_learning_rates("full", "sft", "adadelta", 576) == (0.01, 1)
    assert suggest_learning_rates("full", "sft", "adamw", 576) == (5e-6, 5e-4)


@pytest.mark.parametrize(
    ("method", "objective", "width", "published"),
    [
        ("lora", "sft", 4096, 2e-4),
        ("lora", "sft", 8192, 3e-4),
        ("full", "sft", 4096, 5e-6),
        ("full", "sft", 8192, 2e-6),
        ("lisa", "sft", 4096, 2e-5),
        ("full", "dpo", 4096, 5e-7),
        ("full", "dpo", 8192, 2e-7),
        ("full", "grpo", 4096, 1e-6),
        ("lora", "dpo", 4096, 1e-5),
        ("full", "reward", 4096, 3e-6),
    ],
)
def test_large_models_stay_near_published_recipes(method: str, objective: str, width: int, published: float) -> None:
    assert 0.33 < choose_learning_rate(method, objective, "adamw", width) / published <= 3


@pytest.mark.parametrize("name", ["apollo", "galore"])
def test_a_low_rank_optimizer_does_not_multiply_the_rate_of_lora(name: str) -> None:
    settings = {"model.path": "m", "data.train": "d", "optimizer.name": name}
    with pytest.raises(ConfigError, match=r"Set method=full"):
        check_optimizer_use(load_config(TrainConfig, settings))
    check_optimizer_use(load_config(TrainConfig, settings, ["training.method=full"]))
