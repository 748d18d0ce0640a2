"""Generates, scores and evaluates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raylm.config.evaluation import EvaluateConfig, JudgeConfig
    from raylm.config.generate import GenerateConfig
    from raylm.config.load import Overrides
    from raylm.config.score import ScoreConfig
    from raylm.evaluation.judge import JudgeResult
    from raylm.evaluation.run import EvaluationResult
    from raylm.inference.generate import GenerateResult
    from raylm.inference.score import ScoreResult


def generate(config: str | Path | Mapping[str, Any] | GenerateConfig, overrides: Overrides = ()) -> GenerateResult:
    """Batch inference: generates completions for prompts or a dataset with vLLM, and writes them to files
    (docs/generate.md).

    config: a YAML file, a mapping or a GenerateConfig. `data` accepts objects, as in `train`. The same call resumes a
    killed one. The output has an error for each row without a completion, and the result counts them. Raises
    RaylmError.
    """
    from raylm.config.generate import GenerateConfig
    from raylm.data.sources.copies import copy_for_results
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(GenerateConfig, config, overrides)
    from raylm.inference.generate import check_generation, run_generation

    loaded.check_without_rows(check_generation)
    settings = loaded.config
    with copy_for_results(loaded, settings.output, max_rows=settings.max_rows, overwrite=settings.overwrite) as copied:
        return run_generation(copied)


def score(config: str | Path | Mapping[str, Any] | ScoreConfig, overrides: Overrides = ()) -> ScoreResult:
    """Scores the completions in a dataset with a reward model (docs/alignment.md).

    config: a YAML file, a mapping or a ScoreConfig. `data` accepts objects, as in `train`. The same call resumes a
    killed one. Raises RaylmError.
    """
    from raylm.config.score import ScoreConfig
    from raylm.data.sources.copies import copy_for_results
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(ScoreConfig, config, overrides)
    from raylm.inference.score import check_scoring, run_scoring

    loaded.check_without_rows(check_scoring)
    settings = loaded.config
    with copy_for_results(loaded, settings.output, max_rows=settings.max_rows, overwrite=settings.overwrite) as copied:
        return run_scoring(copied)


def evaluate(config: str | Path | Mapping[str, Any] | EvaluateConfig, overrides: Overrides = ()) -> EvaluationResult:
    """Evaluates a model on tasks and datasets, and compares it with another model (docs/evaluation.md).

    config: a YAML file, a mapping or an EvaluateConfig. `data` accepts objects, as in `train`. The same call resumes a
    killed one, and reuses results. Raises RaylmError.
    """
    from raylm.config.evaluation import EvaluateConfig
    from raylm.data.sources.copies import copy_for_results
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(EvaluateConfig, config, overrides)
    from raylm.evaluation.run import check_evaluation, run_evaluation

    loaded.check_without_rows(check_evaluation)
    settings = loaded.config
    with copy_for_results(loaded, f"{settings.output}/results", overwrite=settings.overwrite, is_shared=True) as copied:
        return run_evaluation(copied)


def compare(old: str | Path, new: str | Path, metrics: Sequence[str] = ()) -> EvaluationResult:
    """Compares the results of two models, without loading them. old, new: folders that `evaluate` has written.

    Raises RaylmError.
    """
    from raylm.config.migration import FORMER_NAMES, describe_renaming
    from raylm.errors import ConfigError
    from raylm.evaluation.run import compare_folders

    for metric in metrics:
        if new_name := FORMER_NAMES.get(f"metrics={metric}"):
            raise ConfigError(f"metrics={metric}", "is not valid.", describe_renaming(new_name))
    names = [Path(folder).resolve().name for folder in (old, new)]
    if names[0] == names[1]:
        names = [str(old), str(new)]
    return compare_folders({names[0]: Path(old), names[1]: Path(new)}, metrics)


def judge(config: str | Path | Mapping[str, Any] | JudgeConfig, overrides: Overrides = ()) -> JudgeResult:
    """Lets a language model judge which of two models gives better completions (docs/evaluation.md).

    config: a YAML file, a mapping or a JudgeConfig. The same call resumes a killed one. Raises RaylmError.
    """
    from raylm.config.evaluation import JudgeConfig
    from raylm.config.load import load_config

    resolved = load_config(JudgeConfig, config, overrides)
    from raylm.evaluation.judge import run_judge

    return run_judge(resolved)
