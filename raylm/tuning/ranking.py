"""Ranks a sweep's settings, for the terminal, report.html and the web UI.

It only reads what the trials recorded, so it needs no checkpoints and never imports an optimizer.
"""

import math
import re
import statistics
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from raylm.config.search_space import flatten_overrides
from raylm.config.sweep import LEARNING_RATE_KEY
from raylm.storage.urls import hide_secrets
from raylm.tuning.space import (
    OPTIMIZER_KEY,
    SEED_KEY,
    Settings,
    Space,
    find_dependencies,
    read_positive_number,
    remove_seed,
)
from raylm.tuning.trials import Trial, compute_cost, describe_states, find_best, rank_trials
from raylm.utils.formatting import format_value

_MAX_ROWS = 10
_EDGE_MARGIN = 0.1
"""How much of each end of a sampled range counts as its edge, on a log scale. Samples rarely hit the very end."""
_DEFINITION_PATH = re.compile(r"^.*/(?=[^/]+\.py:)|^python:.*\.(?=[^.]+@)|@[0-9a-f]{12}$")


@dataclass(frozen=True, slots=True)
class TrialGroup:
    """Trials that differ only by seed. The measurements are None if all of them failed or haven't reported yet.

    Attributes:
        settings: Their settings by dotted key, without the seed.
        trials: Their numbers, best first.
        states: A count of their states, such as `2 finished, 1 failed`.
        values: The metric for each seed that's included in the mean, best first.
        value: The mean of `values`.
        step_s: Median seconds per training step.
        optimizer_bytes: Size of the optimizer's state, counted once however many workers share or copy it.
    """

    settings: Settings
    trials: list[int]
    states: str
    values: list[float]
    value: float | None
    step_s: float | None
    optimizer_bytes: int | None

    @property
    def spread(self) -> float | None:
        """The difference between the best and the worst seed, or None without several seeds."""
        return max(self.values) - min(self.values) if len(self.values) > 1 else None

    @property
    def state_suffix(self) -> str:
        """What follows the trials' numbers unless they all finished, such as ` (failed)`."""
        if self.states == f"{len(self.trials)} finished":
            return ""
        return f" ({self.states.removeprefix('1 ') if len(self.trials) == 1 else self.states})"


@dataclass(frozen=True, slots=True)
class Ranking:
    """How a sweep's settings compare.

    Attributes:
        groups: All settings that were tried, best first.
        rows: The top ten groups, or each optimizer's best if there are several.
        notes: Caveats about the ranking, such as a best learning rate at the edge of its range. Their advice never
            rests on unfinished trials.
    """

    metric: str
    groups: list[TrialGroup]
    rows: list[TrialGroup]
    notes: list[str]

    def tabulate(self) -> list[dict[str, str]]:
        """Returns the rows' cells by heading, without empty columns."""
        keys = dict.fromkeys(key for row in self.rows for key in row.settings)
        table = []
        for row in self.rows:
            labels = label_settings(row.settings, self.groups)
            cells = {key.removesuffix(".name").removeprefix("optimizer."): labels.get(key, "") for key in keys}
            winning_value = self.rows[0].value
            gap = None if row.value is None or winning_value is None else row.value - winning_value
            cells[self.metric] = "" if row.value is None else f"{row.value:.4f}"
            cells["gap"] = "" if gap is None or row is self.rows[0] else f"{gap:+.4f}"
            cells["spread"] = "" if row.spread is None else f"{row.spread:.4f}"
            cells["step time"] = "" if row.step_s is None else f"{row.step_s:.3g} s"
            cells["optimizer memory"] = "" if row.optimizer_bytes is None else _format_bytes(row.optimizer_bytes)
            cells["trial"] = ", ".join(map(str, sorted(row.trials))) + row.state_suffix
            table.append(cells)
        return [{name: cell for name, cell in cells.items() if any(row[name] for row in table)} for cells in table]


def build_ranking(trials: Collection[Trial], metric: str, mode: str, space: Space) -> Ranking:
    """Groups a sweep's trials by their settings, and ranks the groups by their mean over seeds."""
    members: dict[str, list[Trial]] = {}
    for trial in rank_trials(trials, metric, mode):
        members.setdefault(repr(sorted(remove_seed(trial.settings).items())), []).append(trial)
    by_cost = sorted(members.values(), key=lambda group: compute_cost(_select_seeds(group) or group, metric, mode))
    groups = [_summarize(group, metric, mode) for group in by_cost]
    leaders: dict[str, TrialGroup] = {}
    for group in groups:
        leaders.setdefault(str(group.settings.get(OPTIMIZER_KEY)), group)
    rows = list(leaders.values()) if len(leaders) > 1 else groups[:_MAX_ROWS]
    concluded = {trial.number for trial in trials if trial.has_result or trial.has_diverged}
    tried = [group for group in groups if concluded.intersection(group.trials)]
    notes = [*_describe_edges(leaders.values(), tried, space), *_describe_noise(tried, metric)]
    for row in rows:
        if len(leaders) > 1 and "failed" in row.states and not row.values:
            notes.append(f"No trial with {label_settings(row.settings, groups).get(OPTIMIZER_KEY)} has succeeded.")
    best = find_best(trials, metric, mode)
    if best and best[0].number not in groups[0].trials:
        notes.append(
            f"Trial {best[0].number} has the best single score, so the sweep keeps its model and settings. "
            f"Averaged over seeds, trial {groups[0].trials[0]}'s settings did better."
        )
    return Ranking(metric, groups, rows, notes)


def label_settings(settings: Settings, groups: Sequence[TrialGroup]) -> dict[str, str]:
    """Formats settings for display. Omits the folder or module of user code, unless two labels would then clash."""
    labels = {}
    for key, value in settings.items():
        text = format_value(value)
        short = _DEFINITION_PATH.sub("", text)
        others = (format_value(group.settings.get(key)) for group in groups)
        is_ambiguous = short != text and any(one != text and _DEFINITION_PATH.sub("", one) == short for one in others)
        labels[key] = text if is_ambiguous else short
    return labels


def _select_seeds(trials: Sequence[Trial]) -> list[Trial]:
    """Returns the trials to average, one per seed. Uses only finished trials if there are any."""
    scored = [trial for trial in trials if trial.reports and trial.state != "failed"]
    by_seed: dict[object, Trial] = {}
    for trial in [trial for trial in scored if trial.state == "finished"] or scored:
        by_seed.setdefault(flatten_overrides(trial.settings).get(SEED_KEY), trial)  # a random search can repeat a point
    return list(by_seed.values())


def _summarize(trials: Sequence[Trial], metric: str, mode: str) -> TrialGroup:
    seeds = _select_seeds(trials)
    values = [report.value for trial in seeds if (report := trial.find_best_report(metric, mode))]
    step_times = [trial.last.step_s for trial in seeds if trial.last.step_s is not None]
    sizes = [trial.last.optimizer_bytes for trial in seeds if trial.last.optimizer_bytes is not None]
    return TrialGroup(
        settings=hide_secrets(remove_seed(trials[0].settings)),
        trials=[trial.number for trial in trials],
        states=describe_states([trial.state for trial in trials]),
        values=values,
        value=statistics.fmean(values) if values else None,
        step_s=statistics.median(step_times) if step_times else None,
        optimizer_bytes=max(sizes, default=None),
    )


def _describe_edges(leaders: Iterable[TrialGroup], groups: Sequence[TrialGroup], space: Space) -> list[str]:
    names: dict[str, list[str]] = {}
    for leader in leaders:
        if leader in groups and leader.value is not None and (edge := _find_edge(leader, groups, space)):
            names.setdefault(edge, []).append(label_settings(leader.settings, groups).get(OPTIMIZER_KEY, ""))
    notes = []
    for edge, optimizers in sorted(names.items()):
        scope = f" for {', '.join(optimizers)}" if all(optimizers) else ""
        notes.append(f"The best learning rate is at the {edge} end of those tried{scope}. Try {edge}er rates.")
    return notes


def _find_edge(leader: TrialGroup, groups: Sequence[TrialGroup], space: Space) -> str | None:
    """Returns `low` or `high` if the leader's learning rate is at that end of the rates tried from its range."""
    dimensions = space.get(LEARNING_RATE_KEY, ())
    range_keys = {OPTIMIZER_KEY, *find_dependencies(dimensions)}
    if not any(dimension.has_several_values for dimension in dimensions):  # each combination has had its own walk
        range_keys = leader.settings.keys() - {LEARNING_RATE_KEY}
    peers = [one for one in groups if all(one.settings.get(key) == leader.settings.get(key) for key in range_keys)]
    rates = {rate for peer in peers if (rate := read_positive_number(peer.settings, LEARNING_RATE_KEY))}
    best_rate = read_positive_number(leader.settings, LEARNING_RATE_KEY)
    if best_rate is None or len(rates) < 2:
        return None
    position = math.log(best_rate / min(rates)) / math.log(max(rates) / min(rates))
    is_sampled = any(dimension.is_range and dimension.points is None for dimension in dimensions)
    margin = _EDGE_MARGIN if is_sampled else 0.0
    if position <= margin:
        return "low"
    return "high" if position >= 1 - margin else None


def _describe_noise(groups: Sequence[TrialGroup], metric: str) -> list[str]:
    scored = [group for group in groups if group.values]
    if len(scored) < 2:
        return []
    for group in scored:  # use the best group with several seeds, since nearly diverging runs overstate the noise
        if group.spread is not None:
            numbers = ", ".join(map(str, sorted(group.trials)))
            return [
                f"The seed alone moved {metric} by {group.spread:.4f} (trials {numbers}). Smaller gaps may be noise."
            ]
    return [
        "Each result comes from one seed, so close ones may be noise. To check, start a new sweep over the top "
        "settings with 'seed=[0,1,2]'."
    ]


def _format_bytes(size: int) -> str:
    return f"{size / 2**30:.2f} GiB" if size >= 999 * 2**20 else f"{size / 2**20:.3g} MiB"
