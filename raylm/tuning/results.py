"""Writes a sweep's final results: the best trial's exported model, best.yaml, results.csv and report.html."""

import csv
import io
import json
import logging
import re
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from raylm.config.load import dump_yaml
from raylm.config.sweep import LEARNING_RATE_KEY
from raylm.config.train import TrainConfig
from raylm.console.progress import watch_export
from raylm.errors import CheckpointError, ConfigError, RaylmError
from raylm.models.files.export_record import read_record
from raylm.optim.registry import is_own_optimizer
from raylm.runs.attempts import read_attempts
from raylm.runs.best import BEST, follow_best, link_best
from raylm.runs.checkpoints.layout import find_checkpoint, find_newest_step, list_checkpoints, remove_checkpoint
from raylm.runs.recording import record_locations
from raylm.runs.run_dir import RunDir
from raylm.runs.trackers.results import send_model
from raylm.storage.files import write_atomically
from raylm.storage.filesystem import get_scheme
from raylm.storage.paths import delete_path, parse_path, to_location
from raylm.storage.retries import check_before_writes
from raylm.storage.urls import hide_secrets
from raylm.trainer.supervisor import TrialReport
from raylm.training.launch.export_task import run_export
from raylm.training.resolve import make_inputs_absolute
from raylm.tuning.ranking import Ranking, build_ranking
from raylm.tuning.report import write_sweep_report
from raylm.tuning.space import find_base_rate, read_positive_number
from raylm.tuning.sweep_dir import BEST_FILE, SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, describe_states, find_best, rank_trials
from raylm.utils.display import ReadableResult, shorten_paths
from raylm.utils.formatting import align_columns, format_labeled, quote_argument

if TYPE_CHECKING:
    import pandas as pd
    from ray.tune import ResultGrid

logger = logging.getLogger(__name__)

RESULTS_FILE = "results.csv"
TUNE_FOLDER = "ray"
_FORGETTING = (
    "The best learning rate is above the default. A higher rate can make a model forget more of what it knew, which "
    "the validation set doesn't show."
)
_GENERAL_TASKS = "tasks=arc_easy,piqa"
_FORMULA = r"(?=['\s]*[-+=@])(?![-+][\d.]+(?:[eE][-+]?\d+)?\Z)"
"""Matches before text that a spreadsheet would run, which a signed number isn't. Such text gets an apostrophe in
results.csv, even if it already starts with one, so removing one always restores it."""


@dataclass(frozen=True, slots=True)
class SweepResult(ReadableResult):
    """Results of a sweep. The fields about the best trial are None or empty if no trial reported a finite value.

    Attributes:
        metric: The metric by which trials are compared.
        mode: `min` or `max`.
        states: Number of trials by state.
        results: Path of results.csv.
        interrupted: Whether a signal stopped the sweep.
        seconds: Wall time of this attempt.
        ranking: The settings that were tried, best first, with seeds averaged. `print` shows its `rows` and `notes`.
        report: Path of report.html.
        best: Number of the best single trial.
        value: The metric in its best report, or in its last one for a `train/` metric.
        step: The step of that report.
        settings: Its hyperparameters, by dotted key.
        is_above_default: Whether its learning rate is higher than the default, so it may have forgotten more.
        checkpoint: Path of its best checkpoint.
        best_config: Path of best.yaml, a training configuration with its hyperparameters.
        export_dir: Folder of its exported model.
        export_failed: Whether `export_best` asked for that model, but it couldn't be written.
        is_cut_short: Whether a failed trial ended a walk, so that a better learning rate may have been missed.
        signal: For `--json`: 2 after Ctrl-C, 15 after SIGTERM, or None. `raylm.sweep` raises instead.

    Example:
        result = raylm.sweep("sweep.yaml")
        print(result.settings, result.trials_dataframe)
    """

    sweep_dir: str
    metric: str
    mode: str
    states: dict[str, int]
    results: str
    interrupted: bool
    seconds: float = 0.0
    ranking: Ranking | None = None
    report: str | None = None
    best: int | None = None
    value: float | None = None
    step: int | None = None
    settings: dict[str, Any] = field(default_factory=dict)
    is_above_default: bool = False
    checkpoint: str | None = None
    best_config: str | None = None
    export_dir: str | None = None
    export_failed: bool = False
    signal: int | None = None
    is_cut_short: bool = False

    @property
    def result_grid(self) -> "ResultGrid":
        """Ray Tune's view of the trials, in order. To score them as raylm does, use `scope="all"` for an `eval/`
        metric, and the default, `scope="last"`, for a `train/` metric."""
        from ray.tune import ExperimentAnalysis, ResultGrid

        (experiment,) = (SweepDir.locate(self.sweep_dir).path / TUNE_FOLDER).glob("tune-*")
        analysis = ExperimentAnalysis(experiment, default_metric=self.metric, default_mode=self.mode)
        analysis.trials.sort(key=str)
        return ResultGrid(analysis)

    def __fspath__(self) -> str:
        """Lets the result stand for the sweep's best model, as in `raylm.chat(result, "Hello")`."""
        return self.sweep_dir

    @property
    def trials_dataframe(self) -> "pd.DataFrame":
        """One row per trial, best first, read from results.csv (docs/sweeps.md)."""
        import pandas as pd

        file = io.BytesIO(parse_path(self.results).read_bytes())
        # By default, pandas would read a value such as `None` as missing.
        table = pd.read_csv(file, keep_default_na=False, na_values=[""])
        return table.map(_restore_formula)

    def __str__(self) -> str:
        lines = []
        rows = []
        if self.ranking and self.best is not None:
            table = self.ranking.tabulate()
            lines = [*align_columns([list(table[0]), *(list(row.values()) for row in table)]), ""]
            rows = [("note", note) for note in self.ranking.notes]
        rows += [("trials", describe_states(self.states)), ("results", self.results)]
        if self.report:
            rows.append(("report", self.report))
        if self.best is not None:
            rows.append(("best", f"trial {self.best}: {self.metric} {self.value:.6g} at step {self.step}"))
            rows += [("", f"{key}={value}") for key, value in hide_secrets(self.settings).items()]
            if get_scheme(self.sweep_dir):  # a config file has to be local
                rows.append(("its settings", str(self.best_config)))
            else:
                rows.append(("train it again", f"raylm train {quote_argument(self.best_config)}"))
        sweep = quote_argument(self.sweep_dir)
        if self.export_dir:
            rows.append(("serve it", f"raylm serve {sweep}"))
        if self.export_dir and self.is_above_default:
            rows.append(("note", _FORGETTING))
            rows.append(("check it", f"raylm evaluate {sweep} {_GENERAL_TASKS}"))
        if self.is_cut_short:
            rows.append(("cut short", "A failed trial ended the walk, so a better learning rate may have been missed."))
            rows.append(("retry it", f"raylm sweep --resume {sweep} --retry-failed"))
        elif self.interrupted:
            rows.append(("resume it", f"raylm sweep --resume {sweep}"))
        return "\n".join([*lines, format_labeled([(label, shorten_paths(text)) for label, text in rows])])


def finish_sweep(configs: TrialConfigs, trials: Collection[Trial], *, interrupted: bool) -> SweepResult:
    """Writes results.csv, report.html, best.yaml and the link to the best trial, and exports its model."""
    sweep_dir = configs.dir
    sweep_dir.check_ownership()
    mode = configs.config.mode
    for trial in trials:
        if not trial.has_ended:  # it may have been killed between a score and its checkpoint
            trial.drop_reports_after(find_newest_step(sweep_dir.locate_trial(trial.number).checkpoints))
    rows = [_build_row(configs, trial) for trial in rank_trials(trials, configs.metric, mode)]
    text = io.StringIO()
    writer = csv.DictWriter(text, rows[0] if rows else ["trial"])  # with only \n as the line end, \r wouldn't be quoted
    writer.writeheader()
    writer.writerows({key: _escape_formula(value) for key, value in row.items()} for row in rows)
    write_atomically(sweep_dir.path / RESULTS_FILE, text.getvalue())
    results = sweep_dir.upload(sweep_dir.path / RESULTS_FILE)
    prune_trials(configs, trials)
    states = Counter[str](trial.state for trial in trials)
    result = SweepResult(str(sweep_dir), configs.metric, mode, dict(states), results, interrupted)
    ranking = build_ranking(trials, configs.metric, mode, configs.config.space)
    if best := find_best(trials, configs.metric, mode):
        result = _add_best(result, configs, *best)
    else:
        for link in (sweep_dir.store / BEST_FILE, sweep_dir.store / BEST):
            if link.is_symlink() or link.is_file():
                with check_before_writes(sweep_dir.check_ownership):
                    delete_path(link)
    report = sweep_dir.upload(write_sweep_report(sweep_dir, trials, ranking, mode, is_interrupted=interrupted))
    failed = any(trial.state == "failed" and not trial.has_diverged for trial in trials)
    return replace(result, ranking=ranking, report=report, is_cut_short=failed and configs.config.search_name == "walk")


def prune_trials(configs: TrialConfigs, trials: Collection[Trial]) -> set[int]:
    """Deletes the checkpoints of completed trials, except the best one's, and returns those trials' numbers. A trial
    that's still unfinished doesn't count as the best, because it may yet fail."""
    if configs.config.keep == "all":
        return set()
    completed = [trial for trial in trials if trial.has_result]
    losers = {trial.number for trial in rank_trials(completed, configs.metric, configs.config.mode)[1:]}
    for number in losers:
        for checkpoint in list_checkpoints(configs.dir.locate_trial(number).checkpoints):
            with check_before_writes(configs.dir.check_ownership):
                remove_checkpoint(checkpoint)
    return losers


def _add_best(result: SweepResult, configs: TrialConfigs, trial: Trial, report: TrialReport) -> SweepResult:
    path = configs.dir.path / BEST_FILE
    heading = f"# The best trial: {trial.number}, {report.value:.6g} at step {report.step}.\n"
    run = configs.dir.claim_trial(trial.number)
    best_step = configs.select_best_step(configs.merge(trial.settings))
    config = make_inputs_absolute(configs.earlier.keep_defaults(configs.merge(trial.settings | best_step)))
    if attempts := read_attempts(run.path):  # outside the sweep, `auto` could pick another batch size or epoch count
        record_locations(run, config)  # the sweep may have moved since this trial ended
        chosen = attempts[-1].load_config().training
        num_epochs = chosen.epoch_limit if "training.global_batch_size" in configs.config.space else None
        config = config.replace_auto(global_batch_size=chosen.batch_size, num_epochs=num_epochs)
    write_atomically(path, heading + dump_yaml(config))
    best_config = configs.dir.upload(path)
    link_best(configs.dir.store, run.path.relative_to(configs.dir.path).as_posix())
    best_run = follow_best(configs.dir.store / BEST)
    result = replace(
        result,
        best=trial.number,
        value=report.value,
        step=report.step,
        settings=trial.settings,
        best_config=best_config,
    )
    rate = read_positive_number(trial.settings, LEARNING_RATE_KEY)
    if rate and config.objective.name != "reward":  # a reward model answers no questions
        values = configs.base_settings | trial.settings
        is_own = is_own_optimizer(config.optimizer.name)  # its only default is the rate that the user gave
        values[LEARNING_RATE_KEY] = configs.base_settings.get(LEARNING_RATE_KEY) if is_own else "auto"
        with suppress(ConfigError):  # they gave none
            result = replace(result, is_above_default=rate > find_base_rate(values))
    needs_model = configs.config.export_best and not result.interrupted
    try:
        checkpoint = find_checkpoint(best_run / run.checkpoints.name, report.step)
    except CheckpointError as error:
        logger.warning("%s", error)
        return replace(result, export_failed=needs_model)
    has_model = needs_model and _export_best(run, report.step, config)
    export_dir = to_location(best_run / run.export.name) if has_model else None
    return replace(
        result, checkpoint=to_location(checkpoint), export_dir=export_dir, export_failed=needs_model and not has_model
    )


def _export_best(run: RunDir, step: int, own_config: TrainConfig) -> bool:
    """Exports the checkpoint that the trial was ranked by, and returns whether the export succeeded."""
    from raylm.exporting.checkpoint import read_export_source  # imports PyTorch

    export = run.store / run.export.name
    record = read_record(export)
    if record and record.step == step and (export / "config.json").is_file():  # a server may be reading it
        return True
    is_trusted = own_config.model.trust_remote_code
    try:
        config, checkpoint = read_export_source(run, step, trust_remote_code=is_trusted, named=own_config)
        with watch_export(run.path):
            run_export(config, run, checkpoint)
    except Exception as error:  # the sweep's other results are still valid
        message = "The best checkpoint could not be exported: %s To try again: raylm export %s --step %d"
        logger.warning(message, error, quote_argument(run.store), step, exc_info=not isinstance(error, RaylmError))
        return False
    send_model(run, step, own_config.metrics)
    return True


def _build_row(configs: TrialConfigs, trial: Trial) -> dict[str, object]:
    best = trial.find_best_report(configs.metric, configs.config.mode)
    row: dict[str, object] = {
        "trial": trial.number,
        "state": trial.state,
        "value": best and best.value,
        "step": best and best.step,
        "last_value": trial.last.value if trial.reports else None,
        "last_step": trial.last.step or None,
        "tokens": trial.last.tokens,
    }
    for key in configs.config.searched_keys:
        value = trial.settings.get(key)
        row[key] = json.dumps(value) if isinstance(value, list | dict | bool) else value
    return {**row, "reason": trial.reason}


def _escape_formula(cell: object) -> object:
    return f"'{cell}" if isinstance(cell, str) and re.match(_FORMULA, cell) else cell


def _restore_formula(cell: object) -> object:
    return cell[1:] if isinstance(cell, str) and re.match(f"'{_FORMULA}", cell) else cell
