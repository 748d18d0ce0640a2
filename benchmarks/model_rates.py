"""Compares the default learning rate with the one that a sweep chooses, on four model families and two tasks.

    python benchmarks/model_rates.py walk:pythia-snips seeds:pythia-snips    these experiments, in this order
    python benchmarks/model_rates.py 'walk:granite-*'                        one experiment on several cases
    python benchmarks/model_rates.py                                         only prints the results so far

The walk picks a rate by the loss on 100 validation rows, and 150 other rows score it by exact match. Unlike a sweep's
trials, these take 200 steps, and only validate after the last. Each trial is stored in benchmarks/results/model_rates
when it ends, and is never repeated. Several processes can run at once, and one waits if another is training the trial
that it needs. rate_trials.py has the cases, and measure.py lists the datasets. The last line of stdout is one JSON
object.
"""

import argparse
import fnmatch
import itertools
import json
import math
import os
import statistics
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.measure import RESULTS, current_commit, tables
from benchmarks.rate_trials import (
    CASES,
    GRANITE,
    SMOLLM2,
    Case,
    Result,
    Settings,
    Store,
    choose_defaults,
    name_trial,
    run_trial,
)
from raylm.config.load import load_config
from raylm.config.sweep import LEARNING_RATE_KEY, SweepConfig
from raylm.config.trainer import LoraConfig
from raylm.console.log_setup import set_up_logging
from raylm.errors import RaylmError
from raylm.evaluation.comparison.statistics import METRICS, Estimate, compare_paired, estimate_metric
from raylm.evaluation.results import RowResult
from raylm.storage.locks import lock_file
from raylm.trainer.supervisor import TrialReport
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial
from raylm.tuning.walk import RateWalk

OTHER_SEEDS = (1, 2)
LARGER_BATCH = 4
SHORT_RUN_STEPS = 60
NUM_LISA_INTERVALS = 15
"""With two layers each, that's as many turns as SmolLM2 has layers."""
GRANITE_MULTIPLIERS = {"q_proj": 1 / 8, "o_proj": 0.263, "output_linear": 0.263}
"""How much Granite scales each layer's output compared with Llama: attention scores by 1/64 instead of 1/8, and
residual branches by 0.263. Its other two multipliers are on the embeddings and logits, which LoRA doesn't train."""

Table = dict[str, dict[str, str]]


@dataclass(frozen=True)
class Experiment:
    """A series of trials, which the table compares with the first.

    Attributes:
        list_trials: Yields the trials' settings, given a case, its default settings and the results so far.
        model_path: The only model that it applies to, or None for all.
    """

    list_trials: Callable[[Case, Settings, Store], Iterator[Settings]]
    method: str = "lora"
    model_path: str | None = None

    def applies_to(self, case: Case) -> bool:
        """Returns whether it makes sense for a case's model."""
        return self.model_path in (None, case.model.path)

    def start(self, case: Case, store: Store) -> Iterator[Settings]:
        """Yields its trials for a case. Later trials may depend on the stored results of earlier ones."""
        return self.list_trials(case, choose_defaults(case, self.method), store)


def walk_rates(case: Case, default: Settings, store: Store) -> Iterator[Settings]:
    """Yields the rates that `raylm sweep` would try, until it's done or needs a result that isn't stored."""
    base = {"model.path": case.model.path, "data.train": "unused", LEARNING_RATE_KEY: default.learning_rate}
    configs = TrialConfigs(load_config(SweepConfig, {"base": base}), SweepDir(store.folder))
    trials: dict[int, Trial] = {}
    walk = RateWalk(configs, trials)
    for number in itertools.count():
        suggestion = walk.suggest(str(number))
        if not isinstance(suggestion, dict):
            return
        settings = replace(default, learning_rate=suggestion[LEARNING_RATE_KEY])
        yield settings
        result = store.read(case, settings)
        if result is None:
            continue  # to the walk, this trial is still running
        if result.validation_loss is None:
            trials[number] = Trial(number, suggestion, state="failed", has_diverged=True)
        else:
            report = TrialReport(settings.num_steps, result.validation_loss)
            trials[number] = Trial(number, suggestion, state="finished", reports=[report])
        walk.on_trial_complete(str(number))


def find_chosen(case: Case, default: Settings, store: Store) -> Result | None:
    """Returns the walk's trial with the lowest validation loss, or None if the walk isn't finished."""
    losses = []
    for settings in walk_rates(case, default, store):
        result = store.read(case, settings)
        if result is None:
            return None
        if result.validation_loss is not None:
            losses.append((result.validation_loss, settings.learning_rate))
    if not losses:
        return None
    _, best_rate = min(losses)
    return store.read(case, replace(default, learning_rate=best_rate))


def walk_from_large_batch_rate(case: Case, default: Settings, store: Store) -> Iterator[Settings]:
    """Walks from the rate that a large batch gets. Small batches got it too, until these trials showed the cost."""
    return walk_rates(case, choose_defaults(case, is_large_batch=True), store)


def limit_rate(case: Case, default: Settings, store: Store) -> Iterator[Settings]:
    """Compares a large batch's rate with the default, which is lower if the model's weights are small."""
    yield choose_defaults(case, is_large_batch=True)
    yield default


def enlarge_batch(case: Case, default: Settings, store: Store) -> Iterator[Settings]:
    """Keeps a large batch's rate and the steps. If the batch of one were the only cause, this would close the gap."""
    unlimited = choose_defaults(case, is_large_batch=True)
    yield unlimited
    yield replace(unlimited, batch_size=LARGER_BATCH)


def vary_seed(case: Case, default: Settings, store: Store) -> Iterator[Settings]:
    """Repeats the default with other adapter weights and another order of the same rows."""
    yield default
    for seed in OTHER_SEEDS:
        yield replace(default, seed=seed)


def cancel_multipliers(case: Case, default: Settings, store: Store) -> Iterator[Settings]:
    """Scales up the adapters, so that they train as if Granite's multipliers were folded into its weights.

    Removing the multipliers instead would break the pretrained model.
    """
    alphas = {layer: round(LoraConfig().alpha / multiplier) for layer, multiplier in GRANITE_MULTIPLIERS.items()}
    unlimited = choose_defaults(case, is_large_batch=True)
    yield unlimited
    yield replace(unlimited, overrides={"lora.alpha_pattern": alphas})


def shorten_interval(case: Case, default: Settings, store: Store) -> Iterator[Settings]:
    """Compares LISA's interval with one that follows the run's length."""
    yield default
    yield replace(default, overrides={"lisa.interval_steps": default.num_steps // NUM_LISA_INTERVALS})


def shorten_interval_in_short_run(case: Case, default: Settings, store: Store) -> Iterator[Settings]:
    """Compares the intervals in a run of 60 steps, where they differ most."""
    return shorten_interval(case, replace(default, batch_size=LARGER_BATCH, num_steps=SHORT_RUN_STEPS), store)


def freeze_embeddings(case: Case, default: Settings, store: Store) -> Iterator[Settings]:
    """Freezes LISA's embeddings and output layer, which are one matrix in SmolLM2."""
    yield default
    yield replace(default, overrides={**default.overrides, "training.freeze": ["embed_tokens"]})


EXPERIMENTS = {
    "walk": Experiment(walk_from_large_batch_rate),
    "default": Experiment(limit_rate),
    "batch": Experiment(enlarge_batch),
    "seeds": Experiment(vary_seed),
    "multipliers": Experiment(cancel_multipliers, model_path=GRANITE.path),
    "lisa-short-run": Experiment(shorten_interval_in_short_run, method="lisa"),
    "lisa-interval": Experiment(shorten_interval, method="lisa", model_path=SMOLLM2.path),
    "lisa-freeze": Experiment(freeze_embeddings, method="lisa", model_path=SMOLLM2.path),
}


@dataclass(frozen=True)
class Job:
    """An experiment on a case."""

    name: str
    experiment: Experiment
    case: Case


JOBS = [
    Job(f"{name}:{case.name}", experiment, case)
    for name, experiment in EXPERIMENTS.items()
    for case in CASES.values()
    if experiment.applies_to(case)
]


def main() -> None:
    """Runs the trials that have no result yet, and prints the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    choices = f"experiments: {', '.join(EXPERIMENTS)}. Cases: {', '.join(CASES)}"
    parser.add_argument("patterns", nargs="*", metavar="EXPERIMENT:CASE", help=choices)
    parser.add_argument("--data", type=Path, default=os.environ.get("RAYLM_SHARED"), help="default: RAYLM_SHARED")
    parser.add_argument("--work", type=Path, default=Path.home() / ".cache/raylm-rates", help="default: %(default)s")
    parser.add_argument("--results", type=Path, default=RESULTS / "model_rates", help="default: %(default)s")
    options = parser.parse_args()
    jobs = []
    for pattern in options.patterns:
        matches = [job for job in JOBS if fnmatch.fnmatch(job.name, pattern)]
        if not matches:
            parser.error(f"nothing matches {pattern}. Use these {choices}.")
        jobs += matches
    if jobs and not options.data:
        parser.error("set RAYLM_SHARED to the folder with the datasets.")
    store = Store(options.results)
    failed = run_jobs(jobs, store, data=options.data, work=options.work) if jobs else []
    print_results(store)
    if failed:
        raise SystemExit(f"failed: {', '.join(failed)}")


def run_jobs(jobs: Sequence[Job], store: Store, *, data: Path, work: Path) -> list[str]:
    """Runs the jobs' missing trials, and returns the names of the jobs that failed."""
    set_up_logging()
    commit = current_commit()
    failed = []
    for job in jobs:
        try:
            for settings in job.experiment.start(job.case, store):
                name = name_trial(job.case, settings)
                with lock_file(work / f"{name}.lock", wait_s=math.inf):
                    if store.read(job.case, settings):
                        continue
                    result = run_trial(job.case, settings, data=data, folder=work / name, commit=commit)
                    store.write(result)
                print(f"{job.name}: {name} got {result.accuracy:.1%} in {result.cpu_s} CPU seconds", flush=True)
        except RaylmError as error:
            print(f"{job.name} failed: {error}", file=sys.stderr, flush=True)
            failed.append(job.name)
    return failed


def print_results(store: Store) -> None:
    """Prints the summary, and then every experiment's trials, as Markdown and as JSON."""
    result = summarize_walks(store) | list_trials(store)
    for lines in tables(result):
        print(*lines, sep="\n", end="\n\n")
    print(json.dumps(result))


def summarize_walks(store: Store) -> Table:
    """Returns each case's default next to the walk's choice. The mean gap has a t interval over the finished cases."""
    columns = ("large batch's rate", "default", "sweep's choice", "sweep's lead in points (95% interval)", "seed SD")
    table = {}
    gaps = []
    for case in CASES.values():
        settings = choose_defaults(case)
        start = choose_defaults(case, is_large_batch=True)
        default = store.read(case, settings)
        chosen = find_chosen(case, start, store)
        gap = ""
        if default and chosen:
            gaps.append(RowResult(reward=chosen.accuracy - default.accuracy))
            gap = _describe_gap(default, chosen)
        scores = map(_describe_score, (store.read(case, start), default, chosen))
        table[case.name] = dict(zip(columns, (*scores, gap, _describe_seed_noise(case, settings, store)), strict=True))
    if len(gaps) > 1:
        mean_gap = _format_points(estimate_metric(METRICS["reward"], gaps))
        table[f"mean of {len(gaps)} cases"] = dict(zip(columns, ("", "", "", mean_gap, ""), strict=True))
    return table


def list_trials(store: Store) -> Table:
    """Returns the stored trials of each job that has more than its first."""
    table = {}
    for job in JOBS:
        results = [store.read(job.case, settings) for settings in job.experiment.start(job.case, store)]
        if all(result in (None, results[0]) for result in results):
            continue
        for number, result in enumerate(results, 1):
            if result:
                table[f"{job.name} {number}"] = _describe_trial(result, first=results[0])
    return table


def _describe_trial(result: Result, first: Result | None) -> dict[str, str]:
    settings = result.settings
    return {
        "rate": f"{settings.learning_rate:g}",
        "batch": str(settings.batch_size),
        "steps": str(settings.num_steps),
        "seed": str(settings.seed),
        "other settings": " ".join(f"{key}={value}" for key, value in settings.overrides.items()),
        "validation loss": _format_loss(result.validation_loss),
        "test loss": _format_loss(result.test_loss),
        "exact match": f"{result.accuracy:.1%}",
        "points over the first (95% interval)": _describe_gap(first, result) if first else "",
        "knowledge quiz": f"{result.quiz.count('1') / len(result.quiz):.1%}" if result.quiz else "",
    }


def _describe_score(result: Result | None) -> str:
    return f"{result.accuracy:.1%} at {result.settings.learning_rate:g}" if result else "not finished"


def _describe_gap(old: Result, new: Result) -> str:
    if old == new:
        return "same trial"
    old_rows = [RowResult(exact_match=answer == "1") for answer in old.answers]
    new_rows = [RowResult(exact_match=answer == "1") for answer in new.answers]
    return _format_points(compare_paired(METRICS["exact_match"], old_rows, new_rows))


def _describe_seed_noise(case: Case, default: Settings, store: Store) -> str:
    results = [store.read(case, settings) for settings in vary_seed(case, default, store)]
    accuracies = [result.accuracy for result in results if result]
    return f"{100 * statistics.stdev(accuracies):.1f} ({len(accuracies)} seeds)" if len(accuracies) > 1 else ""


def _format_points(estimate: Estimate) -> str:
    return f"{100 * estimate.value:+.1f} ({100 * estimate.low:+.1f} to {100 * estimate.high:+.1f})"


def _format_loss(loss: float | None) -> str:
    return "diverged" if loss is None else f"{loss:.3f}"


if __name__ == "__main__":
    main()
