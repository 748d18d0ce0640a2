"""raylm: fine-tune, evaluate and serve large language models in one Ray-native system.

Each function of this module does the same as the command of its name. Heavy packages are imported only when a function
is called and its configuration is valid.
"""

import logging
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.version import __version__

if TYPE_CHECKING:
    from types import ModuleType

    from raylm.config.draft import DistillDraftConfig
    from raylm.config.evaluation import EvaluateConfig, JudgeConfig
    from raylm.config.generate import GenerateConfig
    from raylm.config.score import ScoreConfig
    from raylm.config.serving import ServeConfig
    from raylm.config.sweep import SweepConfig
    from raylm.config.train import TrainConfig
    from raylm.config.vocabulary import VocabularyConfig
    from raylm.data.sources.records import DeletedRecords
    from raylm.evaluation.judge import JudgeResult
    from raylm.evaluation.run import EvaluationResult
    from raylm.inference.generate import GenerateResult
    from raylm.inference.score import ScoreResult
    from raylm.runs.reports.explain import ExplainedRow
    from raylm.serving.deploy import Deployment
    from raylm.serving.server import Endpoint
    from raylm.serving.verify import Verification
    from raylm.training.callbacks import Callback
    from raylm.training.export import ExportResult
    from raylm.training.planning.estimate import Plan
    from raylm.training.replay import Replay
    from raylm.training.run import TrainResult
    from raylm.training.session import Session
    from raylm.tuning.results import SweepResult
    from raylm.weights.draft_training import DistillResult
    from raylm.weights.gguf_export import GgufResult
    from raylm.weights.merge import MergeResult
    from raylm.weights.quantization.quantize import QuantizeResult
    from raylm.weights.vocabulary.extend import VocabularyResult

__all__ = [
    "Session",
    "__version__",
    "compare",
    "connect",
    "delete_records",
    "deploy",
    "distill_draft",
    "evaluate",
    "explain",
    "export",
    "export_gguf",
    "extend_vocabulary",
    "generate",
    "judge",
    "merge_adapter",
    "plan",
    "push_to_hub",
    "quantize",
    "replay",
    "score",
    "serve",
    "sweep",
    "train",
    "verify",
]

Overrides = Sequence[str] | Mapping[str, Any]

# peft imports bitsandbytes. On CPUs, it warns of a missing package that only speeds up 4-bit inference.
logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)


def __getattr__(name: str) -> Any:
    """Imports the class Session when it is used."""
    if name == "Session":
        from raylm.training.session import Session

        return Session
    from raylm.config.migration import FORMER_NAMES, describe_renaming

    message = f"module 'raylm' has no attribute {name!r}"
    if new_name := FORMER_NAMES.get(f"raylm.{name}"):
        message += f". {describe_renaming(new_name)}"
    raise AttributeError(message)


def train(
    config: "str | Path | Mapping[str, Any] | TrainConfig",
    overrides: Overrides = (),
    *,
    callbacks: "Sequence[Callback]" = (),
) -> "TrainResult":
    """Fine-tunes a model: SFT, preference optimization, RLHF or distillation, as `objective.name` selects.

    config: a YAML file, a mapping or a TrainConfig. overrides: settings by dotted key, such as
    `["training.max_steps=10"]`. callbacks: objects that run your code around training steps (docs/training.md); each
    worker gets a pickled copy. Uses the connected Ray, else the cluster that RAY_ADDRESS names, else starts a local
    Ray. Workers are always other processes. Raises RaylmError.

    In a mapping, `data.train` and `data.eval` also accept objects: a `ray.data.Dataset`, a `datasets.Dataset`, a data
    frame, an Arrow table or a list of rows. The run keeps a copy, from which it resumes (docs/data.md#python-objects).
    """
    from raylm.config.train import TrainConfig
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(TrainConfig, config, overrides)
    from raylm.training.copies import run_with_objects

    return run_with_objects(loaded, callbacks)


def export(run_dir: str | Path, step: int | str | None = None, *, dtype: str | None = None) -> "ExportResult":
    """Exports the model of a checkpoint. It replaces the model that the run has exported before.

    step: a number, `last`, or `best` for the lowest evaluation loss. Default: `export.which` of the run. dtype:
    replaces `export.dtype` of the run. The run may still be training. Raises RaylmError.
    """
    from raylm.runs.checkpoints.layout import find_checkpoint
    from raylm.runs.run_dir import RunDir, check_run_format

    run = RunDir(Path(run_dir).expanduser().resolve())
    # export_run checks this again, but importing it takes seconds, because it imports torch.
    check_run_format(run.path)
    find_checkpoint(run.checkpoints, "last" if step is None else step)
    from raylm.training.export import export_run

    return export_run(run.path, step, dtype)


def export_gguf(model: str | Path, file: str | Path, type: str = "auto") -> "GgufResult":
    """Writes a model to a GGUF file, for llama.cpp, Ollama and LM Studio (docs/gguf.md).

    model: run directory, folder or hub id. type: f32, f16, bf16, q8_0 or q4_0; auto is bf16, or the type of an export
    whose change bf16 would lose. Raises RaylmError.
    """
    from raylm.weights.gguf_export import run_gguf_export

    return run_gguf_export(str(model), Path(file).expanduser(), type)


def quantize(model: str | Path, output: str | Path, type: str = "int4", data: str | None = None) -> "QuantizeResult":
    """Quantizes a model for vLLM (docs/serving.md).

    model: run directory, folder or hub id. type: fp8, int8 or int4. data: dataset for the calibration of int4. Default:
    the rollouts or the training data of the run. The loss is measured on the evaluation data of the run, or else on
    `data`. Raises RaylmError, and then leaves no folder.
    """
    from raylm.weights.quantization.quantize import run_quantization

    return run_quantization(str(model), Path(output).expanduser().resolve(), type, data)


def push_to_hub(model: str | Path, repository: str) -> str:
    """Uploads a model to the Hugging Face hub and returns its URL.

    A new repository is private. In an existing one, a new commit replaces the weights.

    model: run directory or folder. repository: such as `my-org/my-model`. Raises RaylmError.
    """
    from raylm.weights.hub import upload_model

    return upload_model(str(model), repository)


def explain(
    run_dir: str | Path, *, step: int | None = None, row: str | None = None, count: int = 10
) -> "list[ExplainedRow]":
    """Returns the rows that a run has trained on in a step, the steps in which it has trained a row, or, without both,
    the rows that have raised its loss most (docs/troubleshooting.md).

    row: such as `data.jsonl:57`. count: maximum number, except for the steps of a row. Raises RaylmError.
    """
    from raylm.runs.reports.explain import explain_run

    return explain_run(Path(run_dir).expanduser(), step=step, row=row, count=count)


def replay(run_dir: str | Path, step: int, overrides: Overrides = ()) -> "Replay":
    """Repeats a step of a run from the nearest checkpoint before it, and compares it with the metrics of the run.

    overrides: settings to change, such as `cluster.num_workers=1`. Writes nothing into the run directory. Raises
    RaylmError.
    """
    from raylm.training.replay import replay as replay_step

    return replay_step(Path(run_dir).expanduser(), step, overrides)


def plan(
    config: "str | Path | Mapping[str, Any] | TrainConfig",
    overrides: Overrides = (),
    *,
    tokens_per_second: float | None = None,
    utilization: float = 0.4,
    memory_gib: float | None = None,
) -> "Plan":
    """Estimates the steps, tokens, FLOPs, time and memory of a training run, without starting it or reading weights.

    Makes the same checks as `train`, and accepts the same objects. The run directory may already have results.
    tokens_per_second: measured speed of all ranks. utilization: MFU to assume if there is no measured speed.
    memory_gib: memory of each rank. Raises RaylmError.
    """
    from raylm.config.train import TrainConfig
    from raylm.data.sources.copies import copy_temporarily, count_needed_rows
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(TrainConfig, config, overrides)
    from raylm.training.checks import check_planned_run

    loaded.check_without_rows(check_planned_run)
    data = loaded.config.data
    with copy_temporarily(loaded, max_rows=count_needed_rows(data.max_rows, data.sample)) as copied:
        resolved = check_planned_run(copied)
        from raylm.training.planning.estimate import plan_training

        return plan_training(
            resolved.config,
            resolved.tokenizer,
            tokens_per_second=tokens_per_second,
            utilization=utilization,
            memory_gib=memory_gib,
        )


def sweep(
    config: "str | Path | Mapping[str, Any] | SweepConfig | None" = None,
    overrides: Overrides = (),
    *,
    resume: str | Path | None = None,
    retry_failed: bool = False,
) -> "SweepResult":
    """Searches for the best hyperparameters with Ray Tune: trains a model for each trial and keeps the best one.

    config: a YAML file, a mapping or a SweepConfig. resume: folder of a sweep to continue, instead of a configuration;
    overrides may change its budget. retry_failed: also continues failed trials. Datasets in `base` and `set` can be
    objects, as in `train`. Raises RaylmError.
    """
    from raylm.config.sweep import SweepConfig
    from raylm.data.sources.objects import load_with_objects
    from raylm.errors import ConfigError

    if resume is not None:
        from raylm.tuning.run import resume_sweep

        if config is not None:
            raise ConfigError("config", "excludes resume: the sweep has its configuration.", "Use overrides instead.")
        return resume_sweep(resume, overrides, retry_failed=retry_failed)
    if retry_failed:
        raise ConfigError("retry_failed", "is for a sweep that is resumed.", "Set resume too, or remove retry_failed.")
    if config is None:
        raise ConfigError("sweep", "has neither a configuration nor a folder to resume.", "Set config or resume.")
    loaded = load_with_objects(SweepConfig, config, overrides)
    from raylm.tuning.run import copy_into_sweep, run_sweep

    source = str(config) if isinstance(config, str | Path) else ""
    with copy_into_sweep(loaded, source) as copied:
        return run_sweep(copied, source)


def serve(
    model: "str | Path | Mapping[str, Any] | ServeConfig", overrides: Overrides = ()
) -> "AbstractContextManager[Endpoint]":
    """Serves a model with an OpenAI-compatible API: `with raylm.serve(model) as endpoint:`. `endpoint.url` is its URL.

    model: a model folder or hub id, a YAML file with a ServeConfig, a mapping or a ServeConfig. The server stops at the
    end of the block. Raises RaylmError.
    """
    from raylm.config.serving import load_serve_config

    resolved = load_serve_config(model, overrides)
    from raylm.serving.server import run_server

    return run_server(resolved)


def deploy(model: "str | Path | Mapping[str, Any] | ServeConfig", overrides: Overrides = ()) -> "Deployment":
    """Deploys a model on a running cluster, where it stays. Replaces a deployed version without losing requests.

    model: see `serve`. Returns when the new version responds. Raises RaylmError; the previous version then keeps
    running.
    """
    from raylm.config.serving import load_serve_config

    resolved = load_serve_config(model, overrides)
    from raylm.serving.deploy import deploy_app

    return deploy_app(resolved)


def delete_records(folder: str | Path, key: str) -> "DeletedRecords":
    """Deletes the recorded chats and feedback of one API key, as `raylm data delete` does (docs/feedback.md).

    folder: `record` of a server, which can keep running. key: name of the key. Raises DataError if the folder has no
    records of the key, or cannot be rewritten.
    """
    from raylm.data.sources.records import delete_records as delete_from_files

    return delete_from_files(Path(folder).expanduser(), key)


def connect(address: str | None = None, num_cpus: int | None = None) -> "AbstractContextManager[ModuleType]":
    """Keeps Ray connected for several calls. Otherwise, each call opens and closes its own connection.

    Connects to `address`, RAY_ADDRESS or the cluster of this job, else starts a local Ray. num_cpus: logical CPUs of a
    local Ray. Default: those of the machine, and one for the data.
    """
    import os

    from raylm.utils.cluster import connect_to_ray

    return connect_to_ray(address, num_cpus=num_cpus or (os.cpu_count() or 1) + 1)


def verify(url: str, model: str | Path, api_key: str | None = None) -> "Verification":
    """Says whether a server runs a trained model, with its tokenizer and chat template (docs/serving.md).

    url: URL of a server of raylm or vLLM, also with `#NAME` for one of its models. model: run directory, or folder of
    an exported model or adapter. The `verdict` of the result is `yes`, `no` or `cannot tell`, and only
    the first result is true. Raises RaylmError if the server does not respond, refuses the key or has no model NAME.
    """
    from raylm.serving.verify import verify_server

    return verify_server(url, Path(model).expanduser(), api_key)


def generate(config: "str | Path | Mapping[str, Any] | GenerateConfig", overrides: Overrides = ()) -> "GenerateResult":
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


def score(config: "str | Path | Mapping[str, Any] | ScoreConfig", overrides: Overrides = ()) -> "ScoreResult":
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


def evaluate(
    config: "str | Path | Mapping[str, Any] | EvaluateConfig", overrides: Overrides = ()
) -> "EvaluationResult":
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


def compare(old: str | Path, new: str | Path, metrics: Sequence[str] = ()) -> "EvaluationResult":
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


def judge(config: "str | Path | Mapping[str, Any] | JudgeConfig", overrides: Overrides = ()) -> "JudgeResult":
    """Lets a language model judge which of two models gives better completions (docs/evaluation.md).

    config: a YAML file, a mapping or a JudgeConfig. The same call resumes a killed one. Raises RaylmError.
    """
    from raylm.config.evaluation import JudgeConfig
    from raylm.config.load import load_config

    resolved = load_config(JudgeConfig, config, overrides)
    from raylm.evaluation.judge import run_judge

    return run_judge(resolved)


def distill_draft(
    config: "str | Path | Mapping[str, Any] | DistillDraftConfig", overrides: Overrides = ()
) -> "DistillResult":
    """Trains a draft model for speculative decoding on the completions of a model, and measures the speed-up.

    config: a YAML file, a mapping or a DistillDraftConfig. `data` accepts objects, as in `train`. Raises RaylmError.
    """
    from raylm.config.draft import DistillDraftConfig
    from raylm.data.sources.copies import copy_for_results
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(DistillDraftConfig, config, overrides)
    from raylm.weights.draft_training import check_distillation, locate_completions, run_distillation

    loaded.check_without_rows(check_distillation)
    with copy_for_results(loaded, locate_completions(loaded.config)) as copied:
        return run_distillation(copied)


def extend_vocabulary(
    config: "str | Path | Mapping[str, Any] | VocabularyConfig", overrides: Overrides = ()
) -> "VocabularyResult":
    """Adds tokens to a tokenizer and to its model, and writes both to a folder. Learns tokens from a corpus if asked
    to.

    config: a YAML file, a mapping or a VocabularyConfig. `corpus` accepts objects, as in `train`. Raises RaylmError.
    """
    from raylm.config.vocabulary import VocabularyConfig
    from raylm.data.sources.copies import copy_temporarily
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(VocabularyConfig, config, overrides)
    from raylm.weights.vocabulary.extend import check_extension, run_extension

    loaded.check_without_rows(check_extension)
    with copy_temporarily(loaded) as copied:
        return run_extension(copied)


def merge_adapter(
    adapter: str | Path, output: str | Path, *, base: str | None = None, dtype: str = "auto"
) -> "MergeResult":
    """Merges an adapter into its base model and writes the result to a folder.

    base: the base model. Default: the model that the adapter names. If the adapter was trained with new tokens that the
    base lacks, they are added. dtype: as `export.dtype`. Raises RaylmError.
    """
    from raylm.weights.merge import run_merge

    return run_merge(Path(adapter), Path(output), base, dtype)
