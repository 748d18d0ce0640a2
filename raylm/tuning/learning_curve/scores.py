"""Scores the six models of a learning curve with `raylm evaluate`, which resumes, and runs on a GPU of the cluster."""

from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from raylm.config.data import EvalSourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.train import TrainConfig
from raylm.data.duplicates.datasets import make_row_keys
from raylm.evaluation.duplicates import read_near_duplicates
from raylm.evaluation.report import read_results
from raylm.evaluation.run import derive_folder_name, run_evaluation
from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir
from raylm.tuning.journal import SweepState
from raylm.tuning.learning_curve.conclusion import Measurement, Measurements
from raylm.tuning.learning_curve.held_out import EVALUATION_FOLDER, locate_rows, read_stored_rows
from raylm.tuning.learning_curve.prompting import NUM_EXAMPLES
from raylm.tuning.trial_configs import locate_trial

_TASK = "held-out"
_TRIAL_NAMES = ("a quarter", "a half", "all rows", "all rows, other seed")
_FULL_TRIAL = _TRIAL_NAMES.index("all rows")


def measure_models(sweep_dir: Path, training: TrainConfig, state: SweepState, *, may_score: bool) -> Measurements:
    """Returns the results of the base model and of the finished trials. Ray must be connected. Raises RaylmError.

    training: the configuration of a trial.
    may_score: whether to compute missing results. Otherwise, only those of earlier attempts are read.
    """
    has_model = any(trial.state == "finished" for trial in state.trials.values())
    scorer = _Scorer(sweep_dir, training, may_score and has_model)
    base = scorer.score(Measurement("base model"), training.model.path, "base")
    prompted = Measurement(
        f"base model, {NUM_EXAMPLES} examples", problem=read_stored_rows(sweep_dir).prompting_problem
    )
    if not prompted.problem:
        prompted = scorer.score(prompted, training.model.path, "base-with-examples", with_examples=True)
    trials = [_measure_trial(scorer, state, number) for number in range(len(_TRIAL_NAMES))]
    return Measurements(base, prompted, *trials)


@dataclass(frozen=True, slots=True)
class _Scorer:
    """Scores models on the held-out rows of a sweep, on the nodes of its trials."""

    sweep_dir: Path
    training: TrainConfig
    may_score: bool

    def score(self, measurement: Measurement, model: str, folder: str, *, with_examples: bool = False) -> Measurement:
        """Returns the measurement with the result of each row. folder: its name below EVALUATION_FOLDER."""
        cluster = self.training.cluster
        output = self.sweep_dir / EVALUATION_FOLDER / folder
        rows = locate_rows(self.sweep_dir, with_examples=with_examples)
        config = EvaluateConfig(
            model=model,
            data=(EvalSourceConfig(path=str(rows), name=_TASK),),
            sample_completions=0,
            # The rows of data.eval are stored without their origin, so their text is unknown.
            find_near_duplicates=measurement.trial == _FULL_TRIAL and not self.training.data.eval,
            output=str(output),
            precision="fp32" if self.training.training.precision == "fp32" else "auto",
            overwrite=True,  # only results that are no longer valid, as after `raylm export` of a trial
            cluster_address=cluster.address,
            accelerator_type=cluster.accelerator_type,
            label_selector=cluster.label_selector,
            resources=cluster.resources_per_worker,
        )
        if self.may_score:
            run_evaluation(config)
        results = output / derive_folder_name(model)
        if not (results / f"{_TASK}.jsonl").is_file():
            return replace(measurement, problem="it has not been scored")
        lines = read_results(results, [_TASK])[_TASK]
        return replace(measurement, lines=lines, near_duplicates=read_near_duplicates(results).get(_TASK))


def _measure_trial(scorer: _Scorer, state: SweepState, number: int) -> Measurement:
    measurement = Measurement(_TRIAL_NAMES[number], trial=number)
    trial = state.trials.get(number)
    if trial and trial.state == "failed":
        return replace(measurement, problem=f"it has failed: {trial.reason.rstrip('.')}")
    if trial is None or trial.state != "finished":
        return replace(measurement, problem="it has not finished")
    run = RunDir(locate_trial(scorer.sweep_dir, number))
    if not run.export.is_dir():
        return replace(measurement, problem="it has no exported model")
    steps = int(run.exported_step.read_text())
    records = read_trained_rows(run)
    rows = records["row"][records["step"] <= steps]
    num_rows = len(np.unique(make_row_keys(rows["file"], rows["index"])))
    return scorer.score(replace(measurement, rows=num_rows, steps=steps), str(run.export), "trials")
