"""The trials of a sweep, read from their folders, even while it runs."""

from dataclasses import dataclass

from raylm.config.load import read_yaml
from raylm.config.metrics import infer_metric_mode
from raylm.runs.run_dir import CONFIG_FILE
from raylm.runs.run_dir import MARKER as RUN_MARKER
from raylm.storage.locks import is_locked
from raylm.storage.urls import hide_secrets
from raylm.tuning.run import MARKER, SWEEP_FILE
from raylm.tuning.trials import TrialReport, describe_states, locate_trial, rank_trials, read_trials
from raylm.ui.views.catalog import Catalog
from raylm.utils.formatting import format_value


@dataclass(frozen=True, slots=True)
class ListedTrial:
    """A sweep trial with its best report. `run` is its run's name, or empty if the trial hasn't started."""

    number: int
    run: str
    state: str
    reason: str
    best: TrialReport | None
    settings: dict[str, str]


@dataclass(frozen=True, slots=True)
class ListedSweep:
    """A sweep and its trials, best first. `keys` names every setting that appears in a trial."""

    name: str
    is_running: bool
    metric: str
    mode: str
    keys: list[str]
    trials: list[ListedTrial]

    @property
    def states(self) -> str:
        """The number of trials in each state: `3 finished, 1 failed`."""
        return describe_states([trial.state for trial in self.trials])


def read_sweep(catalog: Catalog, name: str) -> ListedSweep:
    """Returns a sweep and its trials.

    Raises:
        NotFoundError: There's no such sweep.
        RaylmError: The sweep's configuration or a trial's record can't be read.
    """
    folder = catalog.locate("sweep", name)
    settings = read_yaml(folder / SWEEP_FILE)
    metric = str(settings.get("metric") or "loss")
    mode = str(settings.get("mode") or infer_metric_mode(metric))
    is_running = is_locked(folder / MARKER)
    trials = []
    for trial in rank_trials(read_trials(folder).values(), mode):
        run_dir = locate_trial(folder, trial.number)
        trial_state: str = trial.state
        if is_running and not trial.has_ended:
            trial_state = "running" if is_locked(run_dir / RUN_MARKER) else "waiting"
        trials.append(
            ListedTrial(
                number=trial.number,
                run=catalog.name(run_dir) if (run_dir / CONFIG_FILE).is_file() else "",
                state=trial_state,
                reason=trial.reason,
                best=trial.find_best_report(mode),
                settings={key: format_value(value) for key, value in hide_secrets(trial.settings).items()},
            )
        )
    keys = list(dict.fromkeys(key for trial in trials for key in trial.settings))
    return ListedSweep(name, is_running, metric, mode, keys, trials)
