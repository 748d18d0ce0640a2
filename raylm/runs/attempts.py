"""Records a run's attempts. Each start, resume or restart appends its settings and inputs to attempts.jsonl.

config.yaml holds only the latest settings, but a resumed run can change its learning rate, length or reward function.
Trained rows therefore refer to their attempt by number, and each checkpoint stores the attempts that led to it, at
about 10 kB apiece.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.base import flatten_settings
from raylm.config.objective import ObjectiveConfig
from raylm.config.train import TrainConfig
from raylm.errors import RunDirError
from raylm.models.resolved import Ancestor
from raylm.runs.changes import MAY_CHANGE, SAME_STEPS, list_setting_changes, matches, normalize_settings
from raylm.runs.metrics import append_line, read_jsonl
from raylm.runs.settings import keep_choices, parse_settings
from raylm.storage.files import write_atomically
from raylm.storage.paths import AnyPath
from raylm.storage.urls import hide_secrets
from raylm.stored.changes import FORMAT
from raylm.stored.reader import Stored, check_format
from raylm.version import __version__

ATTEMPTS_FILE = "attempts.jsonl"


@dataclass(frozen=True, slots=True)
class DatasetRecord:
    """A training dataset.

    Attributes:
        num_rows: Number of used rows; None if the run has started before it had read all windows.
        digest: Digest of its content; empty if it is unknown.
    """

    path: str
    num_rows: int | None
    digest: str


@dataclass(frozen=True, slots=True)
class Attempt:
    """One start of a run's workers, by `raylm train`, a sweep or a restart. It contains no secrets."""

    number: int
    """Position in attempts.jsonl, from 0."""
    first_step: int
    """Number of steps already completed in the starting checkpoint."""
    num_steps: int
    """The run's total steps, as planned by this attempt. With streamed data, it's an estimate."""
    settings: Mapping[str, Any]
    """The values that its workers got, defaults and choices included. Outside runs/, use `load_config`."""
    fingerprint: Mapping[str, str]
    """Setting that names an input -> digest of its content (training/resume/fingerprint.py)."""
    given: Mapping[str, Any] = field(default_factory=dict)
    """The settings that weren't left at their defaults, by dotted key."""
    measured: Mapping[str, str] = field(default_factory=dict)
    """The workers' `device`, and what they chose for it, such as `training.precision`. Empty until they've loaded
    the model."""
    code: Mapping[str, str] = field(default_factory=dict)
    """Setting that names user code, such as `rollout.rewards` -> the code's digest."""
    commits: Mapping[str, str] = field(default_factory=dict)
    """Hub branch or tag, such as `org/model@main` -> the commit that the run keeps (training/resume/pins.py)."""
    datasets: Sequence[DatasetRecord] = ()
    files: Sequence[str] = ()
    """Training files in the order of their numbers. Empty in a checkpoint, as there can be thousands."""
    aliases: Sequence[Mapping[str, str]] = field(default_factory=list)
    """For each training dataset, the `SourceFile.aliases` of its first file: the columns that raylm mapped itself."""
    unordered_rows: str = ""
    """Digest of the training rows in any order. Empty for data with several windows."""
    score_name: str = ""
    """`checkpoint.metric` with a digest of what it's measured on (training/score_name.py)."""
    uses_fallback_template: bool = False
    """Whether it trains a model without a chat template on conversations, so that the export needs the fallback."""
    tools: Sequence[dict[str, Any] | str] = ()
    """The tools that every row offers, among those read before the first step. See also OTHER_TOOLS_FILE."""
    origin: str | None = None
    """The checkpoint of another run that it starts from."""
    ancestors: Sequence[Ancestor] = ()
    """The runs that trained the model and the adapter that it starts from, the latest first."""
    time: float = 0.0
    """Unix time of the start."""
    version: str = __version__
    """Version of raylm."""
    format: int = FORMAT
    """Format version of the files it wrote."""

    @property
    def is_online(self) -> bool:
        """Whether it trains on rollouts."""
        return ObjectiveConfig(name=self.settings["objective"]["name"]).is_online

    def load_config(self) -> TrainConfig:
        """Returns the settings. Raises ConfigError if they're invalid."""
        return parse_settings(self.settings)

    def keep_choices(self, config: TrainConfig) -> TrainConfig:
        """Fills in what the user left open with this attempt's values, for an attempt that continues it."""
        return keep_choices(config, self.load_config(), self.given)

    def takes_same_steps(self, other: "Attempt") -> bool:
        """Returns whether both attempts would compute the same steps, up to rounding."""
        if (self.num_steps, self.code) != (other.num_steps, other.code):
            return False
        return not self.compare(other.settings, other.fingerprint, SAME_STEPS)

    def compare(
        self, settings: Mapping[str, object], fingerprint: Mapping[str, str], ignored: Collection[str] = MAY_CHANGE
    ) -> list[str]:
        """Returns a clause for each setting and each input that differs from this attempt's.

        Args:
            fingerprint: The inputs to compare. An input with the same content may have another path.
        """
        same = [key for key, digest in fingerprint.items() if self.fingerprint.get(key) == digest]
        edited = [key for key in fingerprint if key in self.fingerprint and key not in same]
        changes = list_setting_changes(
            normalize_settings(self.settings), normalize_settings(settings), (*ignored, *same)
        )
        return changes + [f"the content of {key} has changed" for key in edited if not matches(key, ignored)]


ATTEMPT = Stored("attempt", Attempt)


def read_attempts(run_dir: AnyPath) -> list[Attempt]:
    """Returns a run's attempts, oldest first. Raises RunDirError if they're damaged or in an unsupported format."""
    lines = read_jsonl(run_dir / ATTEMPTS_FILE)
    for line in lines:
        check_format(line, run_dir)
    try:
        return list(map(ATTEMPT.parse, lines))
    except ValueError:
        raise RunDirError(str(run_dir / ATTEMPTS_FILE), "is damaged.", "Undo any edits to it.") from None


def append_attempt(run_dir: Path, attempt: Attempt) -> None:
    """Appends a line to attempts.jsonl."""
    append_line(run_dir / ATTEMPTS_FILE, json.dumps(asdict(attempt)))


def record_measured(run_dir: Path, measured: Mapping[str, str]) -> None:
    """Sets the latest attempt's `measured`."""
    lines = read_jsonl(run_dir / ATTEMPTS_FILE)
    for line in lines[-1:]:
        line["measured"] = measured
        write_atomically(run_dir / ATTEMPTS_FILE, "".join(f"{json.dumps(line)}\n" for line in lines))


def find_first_comparable_step(attempts: Sequence[Attempt]) -> int:
    """Returns the step from which all scores can be compared with the last attempt's scores."""
    steps = [now.first_step for before, now in pairwise(attempts) if before.score_name != now.score_name]
    return steps[-1] + 1 if steps and steps[-1] else 0


def describe_changes(before: Attempt, now: Attempt) -> list[str]:
    """Returns one sentence for each setting and each piece of code in which two attempts differ."""
    changes = list_setting_changes(before.settings, now.settings)
    if before.score_name != now.score_name:
        changes.append(
            "checkpoint.metric or what it's measured on (validation set, task or rewards) has changed, so early "
            "stopping and the choice of the best checkpoint start over"
        )
    return changes + describe_code_changes(before.code, now.code)


def describe_code_changes(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Compares two `Attempt.code` mappings and returns a sentence for each setting whose code has changed."""
    return [f"the code of {setting} has changed" for setting in before if before[setting] != now.get(setting)]


def list_given(requested: TrainConfig, earlier: Attempt | None) -> dict[str, Any]:
    """Returns `Attempt.given`. A value that was the earlier attempt's default still counts as one."""
    given = flatten_settings(requested, changed=True)
    if earlier:
        used = flatten_settings(earlier.load_config())
        given = {key: value for key, value in given.items() if key in earlier.given or used.get(key) != value}
    public: dict[str, Any] = make_job_paths_relative(hide_secrets(given))
    return public
