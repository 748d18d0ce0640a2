"""The Python API for batch inference, scoring and evaluation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.utils.display import shows_log
from raylm.utils.ray_jobs import check_outlasts_job
from raylm.utils.urls import to_local_path

if TYPE_CHECKING:
    from raylm.config.evaluation import EvaluateConfig, JudgeConfig
    from raylm.config.generate import GenerateConfig
    from raylm.config.load import Overrides
    from raylm.config.score import ScoreConfig
    from raylm.evaluation.judge import JudgeResult
    from raylm.evaluation.run import EvaluationResult
    from raylm.inference.generate import GenerateResult
    from raylm.inference.score import ScoreResult


@shows_log
def generate(config: str | Path | Mapping[str, Any] | GenerateConfig, overrides: Overrides = ()) -> GenerateResult:
    """Batch inference: generates completions for prompts or a dataset with vLLM (docs/generate.md).

    If it's interrupted, call it again to resume.

    Args:
        config: A YAML file, a mapping or a `GenerateConfig`. `data` accepts objects, as in `train`.
        overrides: Settings that override `config`, as in `train`.

    Returns:
        The output path and row counts. A failed row doesn't raise. Its error is written to the output, and
        `failed` counts it.

    Raises:
        ConfigError: A setting is unknown or invalid.
        DataError: The data cannot be read, or the output cannot be written.
        ModelError: The model cannot be loaded.
        ClusterError: The cluster cannot be reached, or has no room for the engines.
        RunDirError: The output was written with a different model, data or settings.

    Example:
        result = raylm.generate({"model": "runs/mine", "data": frame, "output": "completions.jsonl"})
        result.to_dataset().show(3)
    """
    from raylm.config.generate import GenerateConfig
    from raylm.data.sources.copies import copy_for_results
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(GenerateConfig, config, overrides)
    check_outlasts_job(loaded.config.output, "output")
    from raylm.inference.generate import check_generation, run_generation

    loaded.check_without_rows(check_generation)
    settings = loaded.config
    with copy_for_results(loaded, settings.output, max_rows=settings.max_rows, overwrite=settings.overwrite) as copied:
        return run_generation(copied)


@shows_log
def score(config: str | Path | Mapping[str, Any] | ScoreConfig, overrides: Overrides = ()) -> ScoreResult:
    """Scores the completions in a dataset with a reward model (docs/alignment.md).

    If it's interrupted, call it again to resume.

    Args:
        config: A YAML file, a mapping or a `ScoreConfig`. `data` accepts objects, as in `train`.
        overrides: Settings that override `config`, as in `train`.

    Returns:
        The output path and row counts.

    Raises:
        ModelError: The model is not a reward model.
        RaylmError: Same as `generate`.

    Example:
        result = raylm.score({"model": "runs/reward", "data": "completions.jsonl", "output": "scores.jsonl"})
        result.to_dataset().show(3)
    """
    from raylm.config.score import ScoreConfig
    from raylm.data.sources.copies import copy_for_results
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(ScoreConfig, config, overrides)
    check_outlasts_job(loaded.config.output, "output")
    from raylm.inference.score import check_scoring, run_scoring

    loaded.check_without_rows(check_scoring)
    settings = loaded.config
    with copy_for_results(loaded, settings.output, max_rows=settings.max_rows, overwrite=settings.overwrite) as copied:
        return run_scoring(copied)


@shows_log
def evaluate(config: str | Path | Mapping[str, Any] | EvaluateConfig, overrides: Overrides = ()) -> EvaluationResult:
    """Evaluates a model on tasks and datasets, and compares it with another model (docs/evaluation.md).

    If it's interrupted, call it again to resume. Existing results are reused.

    Args:
        config: A YAML file, a mapping or an `EvaluateConfig`. `data` accepts objects, as in `train`.
        overrides: Settings that override `config`, as in `train`.

    Returns:
        Each task's metrics, the verdicts, and a table of all rows.

    Raises:
        ConfigError: A setting or task is unknown or invalid.
        DataError: The data cannot be read, or no row can be scored.
        ModelError: A model cannot be loaded.
        ClusterError: The cluster cannot be reached, or has no room for the models.
        ServingError: A server does not respond.

    Example:
        result = raylm.evaluate({"model": "runs/mine", "against": "HuggingFaceTB/SmolLM2-135M-Instruct"})
        print(result.results[0].verdict, result.rows_dataframe)
    """
    from raylm.config.evaluation import EvaluateConfig
    from raylm.data.sources.copies import copy_for_results
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(EvaluateConfig, config, overrides)
    check_outlasts_job(loaded.config.output, "output", is_default="output" not in loaded.config.model_fields_set)
    from raylm.evaluation.run import check_evaluation, run_evaluation

    loaded.check_without_rows(check_evaluation)
    settings = loaded.config
    with copy_for_results(loaded, f"{settings.output}/results", overwrite=settings.overwrite, is_shared=True) as copied:
        return run_evaluation(copied)


def compare(old: str | Path, new: str | Path, metrics: Sequence[str] = ()) -> EvaluationResult:
    """Compares two models' saved evaluation results without loading either model.

    Args:
        old: The old model's results folder, written by `evaluate`.
        new: The new model's results folder. The report is written here.
        metrics: Metrics to compare. The default depends on the task.

    Returns:
        Same as `evaluate`.

    Raises:
        DataError: A folder has no results, or the models have no task in common.

    Example:
        print(raylm.compare("runs/evals/base", "runs/evals/mine"))
    """
    from raylm.evaluation.run import compare_folders

    names = [to_local_path(folder).resolve().name for folder in (old, new)]
    if names[0] == names[1]:
        names = [str(old), str(new)]
    return compare_folders({names[0]: to_local_path(old), names[1]: to_local_path(new)}, metrics)


@shows_log
def judge(config: str | Path | Mapping[str, Any] | JudgeConfig, overrides: Overrides = ()) -> JudgeResult:
    """Compares two models' completions with an LLM judge (docs/evaluation.md).

    If it's interrupted, call it again to resume.

    Args:
        config: A YAML file, a mapping or a `JudgeConfig`.
        overrides: Settings that override `config`, as in `train`.

    Returns:
        Win, tie and loss counts, and the verdict.

    Raises:
        DataError: The two files do not have completions for the same prompts.
        ServingError: The judge does not respond.

    Example:
        print(raylm.judge({"old": "old.jsonl", "new": "new.jsonl", "model": "gpt-4.1-mini"}).verdict)
    """
    from raylm.config.evaluation import JudgeConfig
    from raylm.config.load import load_config

    resolved = load_config(JudgeConfig, config, overrides)
    check_outlasts_job(resolved.output, "output", is_default="output" not in resolved.model_fields_set)
    from raylm.evaluation.judge import run_judge

    return run_judge(resolved)
