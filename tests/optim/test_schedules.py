import pytest
from pydantic import ValidationError

from raylm.config.trainer import ScheduleConfig
from raylm.optim.schedules import compute_learning_rate_factor


@pytest.mark.parametrize(
    ("section", "expected"),
    [
        ({"name": "constant"}, [0.5, 1.0, 1.0, 1.0, 1.0, 1.0]),
        ({"name": "constant", "warmup_type": "log", "warmup_steps": 4}, [0.0, 0.5, 0.792481, 1.0, 1.0, 1.0]),
        ({"name": "constant", "warmup_type": "log", "warmup_steps": 1}, [1.0] * 6),
        ({"name": "linear"}, [0.5, 1.0, 1.0, 0.775, 0.55, 0.325]),
        ({"name": "cosine"}, [0.5, 1.0, 1.0, 0.868198, 0.55, 0.231802]),
        ({"name": "polynomial", "power": 2.0}, [0.5, 1.0, 1.0, 0.60625, 0.325, 0.15625]),
        ({"name": "polynomial", "power": 1.0}, [0.5, 1.0, 1.0, 0.775, 0.55, 0.325]),
        ({"name": "wsd", "decay_ratio": 0.5}, [0.5, 1.0, 1.0, 1.0, 1.0, 0.55]),
        ({"name": "wsd", "decay_ratio": 1.0}, [0.5, 1.0, 1.0, 0.775, 0.55, 0.325]),
        ({"name": "inverse_sqrt"}, [0.5, 1.0, 0.816497, 0.707107, 0.632456, 0.577350]),
        ({"name": "inverse_sqrt", "min_ratio": 0.7}, [0.5, 1.0, 0.816497, 0.707107, 0.7, 0.7]),
    ],
)
def test_learning_rate_factors(section: dict[str, object], expected: list[float]) -> None:
    """Six steps, two of them warm-up, with a minimum of 0.1."""
    full = ScheduleConfig.model_validate({"warmup_steps": 2, "min_ratio": 0.1, **section})
    assert [compute_learning_rate_factor(full, step, 6) for step in range(6)] == pytest.approx(expected, abs=1e-6)


def test_a_warm_up_can_be_a_fraction_of_the_steps() -> None:
    """Rounded up, as in transformers."""
    ratio = ScheduleConfig(warmup_ratio=0.25)
    steps = ScheduleConfig(warmup_steps=3)
    factors = [[compute_learning_rate_factor(section, step, 10) for step in range(10)] for section in (ratio, steps)]
    assert factors[0] == factors[1]


def test_wsd_decays_to_its_minimum() -> None:
    section = ScheduleConfig(name="wsd", warmup_steps=100, decay_ratio=0.1)
    factors = [compute_learning_rate_factor(section, step, 1100) for step in range(1100)]
    assert factors[99:1001] == pytest.approx([1.0] * 902)
    assert factors[1050] == pytest.approx(0.5)
    assert factors[-1] == pytest.approx(0.01)


@pytest.mark.parametrize("name", ["wsd", "polynomial", "linear", "cosine", "constant"])
@pytest.mark.parametrize("steps", [1, 2, 3])
def test_runs_of_few_steps_have_rates_above_zero(name: str, steps: int) -> None:
    section = ScheduleConfig(name=name, warmup_steps=0, min_ratio=0.1)  # type: ignore[arg-type]
    assert all(0 < compute_learning_rate_factor(section, step, steps) <= 1 for step in range(steps))


def test_invalid_warm_ups_are_rejected() -> None:
    with pytest.raises(ValidationError, match="inverse_sqrt needs warmup"):
        ScheduleConfig(name="inverse_sqrt", warmup_steps=0)
    with pytest.raises(ValidationError, match="warmup_ratio can't be combined with warmup_steps"):
        ScheduleConfig(warmup_steps=5, warmup_ratio=0.1)
