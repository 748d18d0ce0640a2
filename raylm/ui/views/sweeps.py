"""Reads a sweep from its folder, even while it runs."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from raylm.config.base import BaseConfig
from raylm.config.load import load_config
from raylm.config.metrics import infer_metric_mode
from raylm.config.search_space import Space
from raylm.config.sweep import BudgetConfig
from raylm.errors import RaylmError, RunDirError
from raylm.storage.locks import is_locked
from raylm.tuning.ranking import build_ranking
from raylm.tuning.report import ListedSweep, ListedTrial, SweepState, list_sweep
from raylm.tuning.sweep_dir import MARKER, SWEEP_FILE, SweepDir
from raylm.tuning.sweep_file import read_sweep_file
from raylm.tuning.trials import TRIALS_FOLDER, read_trials
from raylm.ui.views.catalog import Catalog, format_url

_SPACE = TypeAdapter(Space)


class _Ending(BaseConfig):
    """The settings that say how a sweep ends. Its other ones may name code, which a page must not load."""

    budget: BudgetConfig = BudgetConfig()
    export_best: bool = True


@dataclass(frozen=True, slots=True)
class TrialOrigin:
    """Where a run stands in the sweep that trained it. `urls` has each trial's page, by number."""

    sweep: ListedSweep
    trial: ListedTrial
    urls: dict[int, str]


def read_sweep(catalog: Catalog, name: str) -> ListedSweep:
    """Returns a sweep and its trials.

    Raises:
        NotFoundError: There's no such sweep.
        RaylmError: The sweep's configuration or a trial's record can't be read.
    """
    folder = catalog.locate("sweep", name)
    trials = read_trials(folder).values()
    settings = read_sweep_file(folder)
    metric = str(settings.get("metric") or "loss")
    mode = str(settings.get("mode") or infer_metric_mode(metric))
    try:
        space = _SPACE.validate_python(settings.get("space", {}))
    except ValidationError:
        raise RunDirError(str(folder / SWEEP_FILE), "has an invalid space.", "Undo any edits to it.") from None
    ranking = build_ranking(trials, metric, mode, space)
    state: SweepState = "running" if is_locked(folder / MARKER) else "ended"
    sweep = list_sweep(name, SweepDir(folder), trials, ranking, mode, state)
    if state == "ended" and _was_interrupted(sweep, settings):
        return replace(sweep, state="interrupted", winner=None)
    return sweep


def name_trials(catalog: Catalog, sweep: ListedSweep) -> dict[int, str]:
    """Returns the run name of each trial that has started, by number."""
    return {trial.number: catalog.name(trial.run_dir) for trial in sweep.trials if trial.run_dir}


def link_trials(catalog: Catalog, sweep: ListedSweep) -> dict[int, str]:
    """Returns the page of each trial that has started, by number."""
    return {number: format_url("run", name) for number, name in name_trials(catalog, sweep).items()}


def find_origin(catalog: Catalog, run: Path) -> TrialOrigin | None:
    """Returns a trial's sweep. Returns None for other runs, and if the sweep is damaged or outside the folder."""
    if run.parent.name == TRIALS_FOLDER and (name := catalog.find("sweep", run.parent.parent)):
        with suppress(RaylmError, OSError):
            sweep = read_sweep(catalog, name)
            for trial in sweep.trials:
                if trial.run_dir == run:
                    return TrialOrigin(sweep, trial, link_trials(catalog, sweep))
    return None


def _was_interrupted(sweep: ListedSweep, settings: Mapping[str, object]) -> bool:
    """A spent budget leaves unfinished trials too, but unlike an interruption, it's followed by the winner's export."""
    states = {trial.state for trial in sweep.trials}
    if sweep.winner is None:  # it was killed, unless every trial has failed
        return states != {"failed"}
    if "unfinished" not in states:
        return False
    ending = load_config(_Ending, {key: settings[key] for key in settings.keys() & _Ending.model_fields.keys()})
    lacks_export = ending.export_best and not sweep.winner.serve_command
    return lacks_export or not (ending.budget.time_s or ending.budget.tokens)
