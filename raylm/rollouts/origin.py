"""Keeps a resumed run from training on stale rollouts.

A resumed run reuses the generation batches recorded after its checkpoint. That's only valid if they came from the same
code and weights. Stale batches are regenerated, and the old files move to a subfolder of `rollouts/` for debugging.
"""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path

from raylm.config.train import TrainConfig
from raylm.config.trainer import ScheduleConfig
from raylm.errors import CheckpointError
from raylm.optim.schedules import compute_learning_rate_factor
from raylm.runs.attempts import Attempt, read_attempts
from raylm.runs.changes import MAY_CHANGE, SAME_STEPS
from raylm.runs.run_dir import RunDir, dump_stored_settings
from raylm.runs.untrusted import read_rollout_table
from raylm.storage.files import write_atomically
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

_AGENT_SETTINGS = ("rollout.agent", "rollout.environment")
_REWARDS = "rollout.rewards"
_MAY_DIFFER_IN_REPLAY = (
    *MAY_CHANGE,
    "objective|optimizer|lora|lisa",
    "training.method|freeze|vision_tower|ema_decay",
    "run.seed",
    "data.date|max_seq_len",
    "rollout.engine|max_staleness",
)
"""`rollout.replay` starts a new run that generates nothing, and may learn from the same rollouts in another way."""


def check_replayed_run(run_dir: str, settings: Mapping[str, object], fingerprint: Mapping[str, str]) -> None:
    """Raises CheckpointError if the `rollout.replay` run used a different model, prompts or rollout settings."""
    attempts = read_attempts(Path(run_dir))
    if attempts and (changes := attempts[-1].compare(settings, fingerprint, _MAY_DIFFER_IN_REPLAY)):
        remedy = "Undo these changes, or remove rollout.replay to generate new rollouts."
        raise CheckpointError(run_dir, f"can't be replayed: {'; '.join(changes)}.", remedy)


def replays_other_policy(config: TrainConfig) -> bool:
    """Returns whether `rollout.replay` names a run that learned differently, and so had other weights at each step."""
    if not (config.rollout and config.rollout.replay):
        return False
    settings = dump_stored_settings(config)
    attempts = read_attempts(Path(config.rollout.replay))
    ignored = (*SAME_STEPS, "model|data|rollout")  # `check_replayed_run` has compared these
    return all(attempt.compare(settings, {}, ignored) for attempt in attempts)


def set_stale_rollouts_aside(run: RunDir, earlier: Sequence[Attempt], attempt: Attempt) -> None:
    """Moves batches and partial files that `attempt` wouldn't reproduce to `rollouts/stale-NUMBER`. Steps before its
    first step are kept.

    Args:
        earlier: All previous attempts.
    """
    if not run.rollouts.is_dir() or not attempt.is_online:
        return
    producers = _select_producers(earlier, attempt.first_step)
    is_unknown = not producers  # attempts.jsonl was deleted
    has_new_agent = is_unknown or any(
        producer.code.get(key) != attempt.code.get(key) for producer in producers for key in _AGENT_SETTINGS
    )
    has_new_code = has_new_agent or any(
        producer.code.get(_REWARDS) != attempt.code.get(_REWARDS) for producer in producers
    )
    if not has_new_code and not any(_updates_differ(producer, attempt) for producer in producers):
        return
    folder = run.rollouts / f"stale-{attempt.number}"
    num_steps = sum(
        _remove_stale_steps(file, folder, attempt.first_step, has_new_code=has_new_code)
        for file in sorted(run.rollouts.glob("batch-*.feather"), reverse=True)
    )
    steps_per_generation = attempt.settings["rollout"]["steps_per_generation"]
    for file in run.rollouts.glob("partial-*"):
        number = int(file.name.split("-")[1])
        if has_new_agent or number * steps_per_generation > attempt.first_step:
            folder.mkdir(exist_ok=True)
            file.replace(folder / file.name)
    if num_steps:
        cause = "different code" if has_new_code else "weights trained with different optimizer settings"
        steps = format_count(num_steps, "step")
        logger.warning(
            "The rollouts for %s came from %s and will be regenerated. Moving the old ones to %s.", steps, cause, folder
        )


def _select_producers(attempts: Sequence[Attempt], step: int) -> list[Attempt]:
    """Returns the attempts whose rollouts after `step` can still exist: the last one that started at this step or
    before it, which has removed older stale ones, and all later ones."""
    first = max((index for index, attempt in enumerate(attempts) if attempt.first_step <= step), default=0)
    return list(attempts[first:])


def _updates_differ(before: Attempt, now: Attempt) -> bool:
    """Returns whether two attempts get different weights from the same rollouts. A longer run changes most
    schedules."""
    if any(before.settings[key] != now.settings[key] for key in ("optimizer", "schedule")):
        return True
    schedule = ScheduleConfig.model_validate(now.settings["schedule"])
    return any(
        compute_learning_rate_factor(schedule, step, before.num_steps)
        != compute_learning_rate_factor(schedule, step, now.num_steps)
        for step in range(now.first_step, min(before.num_steps, now.num_steps))
    )


def _remove_stale_steps(file: Path, folder: Path, first_step: int, *, has_new_code: bool) -> int:
    """Removes the stale steps of a generation batch, and returns their number. Keeps a full copy in `folder`.

    With new code, all steps from `first_step` on are stale, else those with rollouts of later weights.
    """
    import pyarrow as pa
    import pyarrow.compute as pc
    from pyarrow import feather

    steps = read_rollout_table(file, columns=["step"])["step"].to_numpy()
    stale = steps[steps >= first_step]
    if not len(stale):
        return 0
    table = read_rollout_table(file)
    if not has_new_code:
        weights_steps = table["weights_steps"].combine_chunks()
        is_later = pc.greater(pc.list_flatten(weights_steps), first_step)
        stale = steps[pc.list_parent_indices(weights_steps).filter(is_later).to_numpy()]
    if not len(stale):
        return 0
    first_stale = max(first_step, int(stale.min()))
    folder.mkdir(exist_ok=True)
    write_atomically(folder / file.name, file.read_bytes())
    kept = table.filter(pc.less(table["step"], first_stale))
    if kept.num_rows:
        buffer = pa.BufferOutputStream()
        feather.write_feather(kept, buffer, compression="zstd")
        write_atomically(file, buffer.getvalue().to_pybytes())
    else:
        file.unlink()
    return len(set(steps[steps >= first_stale].tolist()))
