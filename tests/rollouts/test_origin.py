"""Which recorded generation batches a resumed run keeps."""

from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import feather

from raylm.config.trainer import OptimizerConfig, ScheduleConfig
from raylm.rollouts.origin import replays_other_policy, set_stale_rollouts_aside
from raylm.runs.attempts import Attempt, append_attempt
from raylm.runs.run_dir import RunDir
from tests.training import support

PARTIAL_FILES = ("partial-000001-abc.jsonl", "partial-000003-abc.jsonl")


def attempt(
    first_step: int, *, rate: float = 1.0, num_steps: int = 8, schedule: Any = "cosine", **code: str
) -> Attempt:
    settings = {
        "objective": {"name": "grpo"},
        "optimizer": OptimizerConfig(learning_rate=rate).model_dump(mode="json"),
        "schedule": ScheduleConfig(name=schedule, warmup_steps=0).model_dump(mode="json"),
        "rollout": {"steps_per_generation": 2},
    }
    return Attempt(
        7, first_step, num_steps, settings, {}, {key.replace("_", "."): value for key, value in code.items()}
    )


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    """Three generation batches of two steps. Each is sampled from the weights before its first step."""
    run = RunDir(tmp_path)
    run.rollouts.mkdir()
    for number in range(3):
        rows = [{"step": 2 * number + part, "weights_steps": [-1, 2 * number]} for part in (0, 0, 1, 1)]
        feather.write_feather(pa.Table.from_pylist(rows), run.rollouts / f"batch-{number:06d}.feather")
    for name in PARTIAL_FILES:
        (run.rollouts / name).write_text("an answer")
    return run


def recorded_steps(folder: Path) -> list[int]:
    return sorted({step for file in folder.glob("batch-*") for step in feather.read_table(file)["step"].to_pylist()})


@pytest.mark.parametrize(
    ("earlier", "now", "num_kept", "answers"),
    [
        pytest.param([attempt(0)], attempt(0), 6, PARTIAL_FILES, id="nothing"),
        pytest.param([attempt(0)], attempt(0, rate=0.1), 2, (), id="rate-before-the-first-checkpoint"),
        pytest.param([attempt(0)], attempt(3, rate=0.1), 4, PARTIAL_FILES[:1], id="rate-within-a-round"),
        pytest.param([attempt(0)], attempt(2, num_steps=9), 4, PARTIAL_FILES[:1], id="longer-cosine"),
        pytest.param(
            [attempt(0, schedule="constant")],
            attempt(2, num_steps=9, schedule="constant"),
            6,
            PARTIAL_FILES,
            id="longer",
        ),
        pytest.param(
            [attempt(0, rollout_rewards="a")], attempt(3, rollout_rewards="b"), 3, PARTIAL_FILES[:1], id="rewards"
        ),
        pytest.param([attempt(0, rollout_agent="a")], attempt(2, rollout_agent="b"), 2, (), id="agent"),
        pytest.param([attempt(0, training_callbacks="a")], attempt(2), 6, PARTIAL_FILES, id="callback"),
        pytest.param(
            [attempt(0), attempt(2, rate=0.1)], attempt(2, rate=0.1), 6, PARTIAL_FILES, id="already-made-again"
        ),
        pytest.param([attempt(0), attempt(4, rate=0.1)], attempt(1, rate=0.1), 2, (), id="older-checkpoint"),
        pytest.param([], attempt(1), 1, (), id="unknown-origin"),
    ],
)
def test_batches_that_the_attempt_would_not_generate_are_set_aside(
    run: RunDir, earlier: list[Attempt], now: Attempt, num_kept: int, answers: tuple[str, ...]
) -> None:
    set_stale_rollouts_aside(run, earlier, now)
    stale = run.rollouts / "stale-7"
    assert recorded_steps(run.rollouts) == list(range(num_kept))
    assert set(recorded_steps(stale)) >= set(range(num_kept, 6)), "nothing is deleted"
    assert tuple(sorted(file.name for file in run.rollouts.glob("partial-*"))) == answers
    assert len(list(run.rollouts.rglob("partial-*"))) == len(PARTIAL_FILES)


@pytest.mark.parametrize(
    ("change", "expected"), [("max_steps=1", False), ("learning_rate=0.5", True), ("objective=gspo", True)]
)
def test_replayed_rollouts_are_off_policy_if_the_run_learns_differently(
    change: str, expected: bool, tiny_model_dir: Path, tmp_path: Path
) -> None:
    online = ("objective=grpo", "rewards=a.py:f")
    append_attempt(tmp_path, support.make_attempt(support.make_config(tiny_model_dir, tmp_path, *online)))
    config = support.make_config(tiny_model_dir, tmp_path / "again", *online, f"rollout.replay={tmp_path}", change)
    assert replays_other_policy(config) == expected
