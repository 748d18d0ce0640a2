"""The Python API for batch inference, scoring and evaluation."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.cluster.ray_jobs import check_outlasts_job
from raylm.errors import ConfigError
from raylm.sdk.calls import api_function
from raylm.sdk.keywords import DEFAULT, Data, Model, Reward, Source, drop_defaults

if TYPE_CHECKING:
    from raylm.config.evaluation import EvaluateConfig
    from raylm.config.generate import GenerateConfig
    from raylm.config.load import Overrides
    from raylm.config.score import ScoreConfig
    from raylm.evaluation.run import EvaluationResult
    from raylm.inference.generate import GenerateResult
    from raylm.inference.score import ScoreResult


@api_function
def generate(
    config: Source | GenerateConfig = None,
    prompts: str | Sequence[str] = DEFAULT,
    *,
    model: Model = DEFAULT,
    data: Data = DEFAULT,
    output: str | Path = DEFAULT,
    adapter: str | Path | None = DEFAULT,
    system: str | None = DEFAULT,
    max_tokens: int | None = DEFAULT,
    temperature: float = DEFAULT,
    top_p: float = DEFAULT,
    n: int = DEFAULT,
    max_rows: int | None = DEFAULT,
    num_replicas: int = DEFAULT,
    overwrite: bool = DEFAULT,
    **settings: Any,
) -> GenerateResult:
    """Batch inference: generates completions for prompts or a dataset (docs/generate.md).

    If it's interrupted, call it again to resume. A server's answers are only reused with `resume=True`.

    Args:
        config: A model, as with `model`. Or settings: a YAML file, a mapping or a `GenerateConfig`.
        prompts: One or more prompts, each sent as a user message.
        model: Hub ID, folder, URI, adapter, run, or a server's URL.
        data: A file, folder, `hf://ORG/NAME`, DataFrame, dataset or list of rows.
        output: A .jsonl, .parquet or .xlsx file. Default: generations.jsonl, but none for objects or `prompts` alone.
        adapter: Folder of a LoRA adapter to apply.
        system: System prompt for conversations that have none. Default: the one from training.
        max_tokens: Maximum tokens per completion. Default: an online run's own limit, or 1,024 (4,096 with thinking).
        temperature: Sampling temperature. Default: 0, which is greedy.
        top_p: Sample from the most likely tokens that add up to this probability.
        n: Completions per prompt.
        max_rows: Use only this many rows.
        num_replicas: Number of model copies, one per GPU. Default: 1.
        overwrite: Replace finished results, or results from other settings or input.
        settings: Any other setting (docs/configuration.md#raylm-generate).

    Returns:
        The output path and row counts. A failed row doesn't raise. Its error is written to the output, and
        `failed` counts it.

    Raises:
        ConfigError: A setting is unknown or invalid.
        DataError: The data cannot be read, or the output cannot be written.
        ModelError: The model cannot be loaded.
        ClusterError: The cluster cannot be reached, or has no room for the engines.
        RunDirError: The output was written with a different model, data or settings, or it has a server's answers.

    Example:
        print(raylm.generate("runs/mine", "Who are you?"))
        print(raylm.generate("runs/mine", data=frame).dataframe)
    """
    from raylm.config.generate import GenerateConfig
    from raylm.data.snapshots.objects import load_with_objects

    _refuse_overrides_as_prompts(prompts)
    keywords = drop_defaults(
        prompts=prompts,
        model=model,
        data=data,
        output=output,
        adapter=adapter,
        system=system,
        max_tokens=max_tokens,
        temperature=temperature,
        top_p=top_p,
        n=n,
        max_rows=max_rows,
        num_replicas=num_replicas,
        overwrite=overwrite,
        **settings,
    )
    loaded = load_with_objects(GenerateConfig, config, keywords)
    if not loaded.config.data and "output" not in loaded.config.model_fields_set:
        from raylm.inference.generate import reply_to_prompts

        return reply_to_prompts(loaded.config)
    check_outlasts_job(loaded.config.output, "output")
    from raylm.inference.generate import check_generation, run_generation
    from raylm.inference.objects import save_objects

    loaded.check_without_rows(check_generation)
    with save_objects(loaded) as (saved, frames):
        return run_generation(saved, frames)


@api_function
def score(
    config: Source | ScoreConfig = None,
    overrides: Overrides = (),
    *,
    model: Model = DEFAULT,
    data: Data = DEFAULT,
    output: str | Path = DEFAULT,
    max_rows: int | None = DEFAULT,
    num_replicas: int = DEFAULT,
    overwrite: bool = DEFAULT,
    **settings: Any,
) -> ScoreResult:
    """Scores the completions in a dataset with a reward model (docs/alignment.md).

    If it's interrupted, call it again to resume.

    Args:
        config: A model, as with `model`. Or settings: a YAML file, a mapping or a `ScoreConfig`.
        overrides: More settings, as in `train`.
        model: The reward model: a run, folder or Hub ID.
        data: A file, folder, `hf://ORG/NAME`, DataFrame, dataset or list of rows.
        output: A .jsonl, .parquet or .xlsx file. Default: scores.jsonl, but none for a Python object.
        max_rows: Use only this many rows.
        num_replicas: Number of model copies, one per GPU. Default: 1.
        overwrite: Replace finished results, or results from other settings or input.
        settings: Any other setting (docs/configuration.md#raylm-score).

    Returns:
        The output path and row counts.

    Raises:
        ModelError: The model is not a reward model.
        RaylmError: Same as `generate`.

    Example:
        result = raylm.score("runs/reward", data="completions.jsonl", output="scores.jsonl")
        result.to_dataset().show(3)
    """
    from raylm.config.score import ScoreConfig
    from raylm.data.snapshots.objects import load_with_objects

    keywords = drop_defaults(
        model=model,
        data=data,
        output=output,
        max_rows=max_rows,
        num_replicas=num_replicas,
        overwrite=overwrite,
        **settings,
    )
    loaded = load_with_objects(ScoreConfig, config, overrides, keywords)
    check_outlasts_job(loaded.config.output, "output")
    from raylm.inference.objects import save_objects
    from raylm.inference.score import check_scoring, run_scoring

    loaded.check_without_rows(check_scoring)
    with save_objects(loaded) as (saved, frames):
        return run_scoring(saved, frames)


@api_function
def evaluate(
    config: Source | EvaluateConfig = None,
    overrides: Overrides = (),
    *,
    model: Model = DEFAULT,
    against: Model | None = DEFAULT,
    data: Data = DEFAULT,
    tasks: str | Sequence[str] = DEFAULT,
    metrics: str | Sequence[str] = DEFAULT,
    rewards: Reward | Sequence[Reward] = DEFAULT,
    judge: Model | Mapping[str, Any] | None = DEFAULT,
    output: str | Path = DEFAULT,
    system: str | None = DEFAULT,
    max_tokens: int | None = DEFAULT,
    max_rows: int | None = DEFAULT,
    num_replicas: int = DEFAULT,
    **settings: Any,
) -> EvaluationResult:
    """Evaluates a model on tasks and datasets, and compares it with another model (docs/evaluation.md).

    A local model's answers are cached, so an interrupted call resumes. A server's are only reused with `resume=True`.

    Args:
        config: A model, as with `model`. Or settings: a YAML file, a mapping or a `EvaluateConfig`.
        overrides: More settings, as in `train`.
        model: Hub ID, folder, URI, run, or a server's URL.
        against: Model to compare with, or None. Default: the model that a run started from.
        data: Test sets, as in `train`. Default for a run without `tasks`: its validation set.
        tasks: Built-in tasks, YAML files, or `lm_eval:NAME`.
        metrics: Such as `exact_match` or `chrf`. Default: accuracy for tasks, and the loss for data.
        rewards: Functions or reward models that score generated answers to `data`, as in `train`.
        judge: A model or a server's URL that picks the better answer to each row of `data`, or its settings.
        output: Folder or URI for the results. Default: runs/evals, or usually RUN/evals for a run in a bucket.
        system: System prompt for conversations that have none. Default: the one from training.
        max_tokens: Maximum tokens per generated answer. Default: a task's own limit, otherwise as in `generate`.
        max_rows: Maximum rows per task or dataset.
        num_replicas: Number of model copies, one per GPU. Default: 1.
        settings: Any other setting (docs/configuration.md#raylm-evaluate).

    Returns:
        Each task's metrics, the verdicts, and a table of all rows.

    Raises:
        ConfigError: A setting or task is unknown or invalid.
        DataError: The data cannot be read, or no row can be scored.
        ModelError: A model cannot be loaded.
        ClusterError: The cluster cannot be reached, or has no room for the models.
        ServingError: A server does not respond.
        RunDirError: An interrupted call left a server's answers, and `resume` isn't set.

    Example:
        result = raylm.evaluate("runs/mine")
        print(result.verdict, result.rows_dataframe)
    """
    from raylm.config.evaluation import EvaluateConfig
    from raylm.data.snapshots.folders import snapshot_for_results
    from raylm.data.snapshots.objects import load_with_objects

    keywords = drop_defaults(
        model=model,
        against=against,
        data=data,
        tasks=tasks,
        metrics=metrics,
        rewards=rewards,
        judge=judge,
        output=output,
        system=system,
        max_tokens=max_tokens,
        max_rows=max_rows,
        num_replicas=num_replicas,
        **settings,
    )
    loaded = load_with_objects(EvaluateConfig, config, overrides, keywords)
    if "output" in loaded.config.model_fields_set:
        check_outlasts_job(loaded.config.output, "output")
    from raylm.evaluation.measuring.cache import locate_work_folder
    from raylm.evaluation.run import check_evaluation, run_evaluation

    loaded.check_without_rows(check_evaluation)
    results = locate_work_folder(loaded.config.output) / "results"
    with snapshot_for_results(loaded, results, is_shared=True, is_temporary=True) as saved:
        return run_evaluation(saved)


def compare(
    old: str | Path | EvaluationResult,
    new: str | Path | EvaluationResult,
    metrics: str | Sequence[str] = (),
    *,
    margin: Mapping[str, float] | None = None,
) -> EvaluationResult:
    """Compares two models' saved evaluation results without loading either model.

    Args:
        old: The old model's result from `evaluate`, or its results folder.
        new: The same for the new model. The report is written next to its folder.
        metrics: Metrics to compare. The default depends on the task.
        margin: Metric -> the largest acceptable drop, for the result's `check`.

    Returns:
        Same as `evaluate`.

    Raises:
        DataError: A folder has no results, or the models have no task in common.

    Example:
        print(raylm.compare("runs/evals/base-5d41402a", "runs/evals/mine-7d793037"))
    """
    from raylm.config.evaluation import ComparisonConfig
    from raylm.config.load import load_config
    from raylm.evaluation.run import EvaluationResult, compare_folders
    from raylm.runs.outputs import parse_output

    config = load_config(ComparisonConfig, {"metrics": metrics, "margin": margin or {}})
    folders = [list(each.folders.values())[-1] if isinstance(each, EvaluationResult) else each for each in (old, new)]
    return compare_folders([parse_output(folder) for folder in folders], config)


def _refuse_overrides_as_prompts(prompts: object) -> None:
    """The other functions take overrides where `generate` takes prompts."""
    from raylm.config.generate import GenerateConfig
    from raylm.config.names import is_setting

    texts = prompts if isinstance(prompts, list | tuple) else [prompts]
    names = [match[1] for text in texts if (match := re.fullmatch(r"([\w.]+)=\S+", str(text)))]
    if isinstance(prompts, Mapping) or any(is_setting(GenerateConfig, name) for name in names):
        raise ConfigError("prompts", "look like settings.", "Pass settings as keywords, such as max_tokens=100.")
