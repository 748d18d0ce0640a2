"""Checks a run before it starts, and makes its paths absolute.

`check_run` makes all checks that need neither Ray nor weights. It starts with `check_settings`, which imports no heavy
package, so most errors are raised within a second. `check_processor` runs after Ray has assigned CPUs or GPUs.
"""

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.data import SourceSection
from raylm.config.deepspeed import deepspeed_config, read_deepspeed_json
from raylm.config.training import CheckpointSection
from raylm.config.tree import TrainConfig
from raylm.data.recorded import for_objective
from raylm.data.remote import scheme_of
from raylm.data.rows import check_first_rows
from raylm.data.sources import SourceFile, list_files
from raylm.errors import ConfigError, DataError, ModelError, nearest
from raylm.models.adapter_files import adopt_settings
from raylm.models.folder import as_folder, downloaded_commit, exported_model, locate
from raylm.optim.checks import check_optimizer_use
from raylm.runs.checkpoint import read_meta
from raylm.runs.metrics import metrics_of
from raylm.runs.mirror import join_address
from raylm.runs.run_dir import check_run_dir, locate_run_dir, storage_address
from raylm.runs.sinks.follow import check_sinks
from raylm.training.callbacks.load import load_callback
from raylm.training.user_code import load_function

if TYPE_CHECKING:
    from raylm.data.store import TokenizerSource


def check_run(config: TrainConfig) -> "tuple[TrainConfig, TokenizerSource]":
    """Makes all checks that need neither Ray nor weights. Returns the configuration with absolute paths and the commit
    of a hub model, and the source of the tokenizer for the workers. Raises RaylmError."""
    config = with_absolute_paths(config)
    check_run_dir(config)
    source, model = check_before_start(config), config.model
    model = model.model_copy(update={"revision": downloaded_commit(model.path, model.revision)})
    return config.model_copy(update={"model": model}), source


def with_absolute_paths(config: TrainConfig) -> TrainConfig:
    """Returns the configuration for workers on any node: `with_absolute_inputs`, and the locations of the run directory
    and of its checkpoints in object storage. Raises RunDirError, for example for a relative `run.dir` in a Ray job."""
    address = storage_address(config)
    sections: dict[str, Any] = {"run": config.run.model_copy(update={"dir": str(locate_run_dir(config))})}
    if address:
        sections["checkpoint"] = config.checkpoint.model_copy(update={"mirror": join_address(address, "checkpoints")})
    return with_absolute_inputs(config).model_copy(update=sections)


def with_absolute_inputs(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with absolute paths of the files that a run reads, the content of the DeepSpeed JSON
    file, and the LoRA settings of `lora.adapter`. For callers that do not use the run directory."""
    data = config.data
    rows = config.objective.row.rows
    sources = [tuple(for_objective(_at_absolute_path(one), rows) for one in some) for some in (data.train, data.eval)]
    changes: dict[str, dict[str, Any]] = {
        "data": {
            "train": sources[0],
            "eval": sources[1],
            "template": _absolute_yaml(data.template),
        },
        "model": {"path": _absolute(config.model.path)},
        "training": {"callbacks": tuple(map(_absolute, config.training.callbacks))},
        "objective": {
            "function": _absolute(config.objective.function),
            "teacher": (teacher := config.objective.teacher) and _absolute(exported_model(teacher)),
        },
    }
    if (zero := config.deepspeed) is not None and isinstance(zero.config, str):
        changes["deepspeed"] = {"config": read_deepspeed_json(zero.config)}
    if (rollout := config.rollout) is not None:
        rewards = tuple(one.model_copy(update={"path": _absolute(one.path)}) for one in rollout.rewards)
        given = rollout.environment
        environment = tuple(map(_absolute, given)) if isinstance(given, tuple) else _absolute(given)
        others = {key: _absolute(getattr(rollout, key)) for key in ("replay", "agent")}
        changes["rollout"] = {"rewards": rewards, "environment": environment, **others}
    if (tasks := config.evaluation) is not None:
        names = tuple(map(_absolute_yaml, tasks.tasks))
        changes["evaluation"] = {"tasks": names, "task_data": _absolute(tasks.task_data)}
    sections = {name: getattr(config, name).model_copy(update=update) for name, update in changes.items()}
    lora = adopt_settings(config.lora) if config.lora and config.lora.adapter else config.lora
    return config.model_copy(update={**sections, "lora": lora})


def _absolute(path: str | None) -> str | None:
    """Makes the path of an existing file or folder absolute, also in `file.py:Name`."""
    file, mark, name = (path or "").partition(".py:")
    local = Path(f"{file}.py" if mark else file).expanduser()
    return f"{local.resolve()}{mark[3:]}{name}" if path and local.exists() else path


def _absolute_yaml(setting: str) -> str:
    return str(Path(setting).expanduser().resolve()) if setting.endswith((".yaml", ".yml")) else setting


def _at_absolute_path(source: SourceSection) -> SourceSection:
    """Makes a local path or pattern absolute. Does not change URLs and paths that do not exist."""
    path, local = source.path, Path(source.path).expanduser()
    is_local = not scheme_of(path) and (local.exists() or any(sign in path for sign in "*?["))
    template = source.template and _absolute_yaml(source.template)
    return source.model_copy(update={"path": os.path.abspath(local) if is_local else path, "template": template})


def check_settings(config: TrainConfig) -> list[list[SourceFile]]:
    """Checks settings, files and the first rows of the data. Returns the files of `data.train` and of `data.eval`."""
    check_sinks(config.metrics)
    metric, known = config.checkpoint.metric, metrics_of(config)
    is_default = metric == CheckpointSection().metric
    if not is_default and metric not in known and not (config.evaluation and re.fullmatch("eval/.+/accuracy", metric)):
        raise ConfigError("checkpoint.metric", f"{metric!r} is not a metric of this run.", nearest(metric, known))
    for name in config.callbacks:
        load_callback(name).check(config)
    if config.objective.function:
        load_function(config.objective.function, "objective.function")
    resume = config.training.resume
    if resume not in (None, "auto") and not scheme_of(str(resume)):
        read_meta(Path(str(resume)).expanduser().resolve())
    files = [list_files(config.data.train, "data.train"), list_files(config.data.eval, "data.eval")]
    check_optimizer_use(config)
    locate(config.model.path)
    for dataset_files in files if not config.objective.is_online else []:
        check_first_rows(dataset_files, config.data.role_map, config.objective, on_bad_row=config.data.on_bad_row)
    return files


def check_before_start(config: TrainConfig) -> "TokenizerSource":
    """Makes the checks of `check_run` except that of the run directory, which a sweep has already locked.

    config: with absolute paths. Returns the source of the tokenizer for the workers.
    """
    files = check_settings(config)
    from raylm.data.store import TokenizerSource, row_tokenizer
    from raylm.data.templates.table import chat_template
    from raylm.models.export import check_files
    from raylm.models.generation import check_generation_config
    from raylm.models.heads import check_heads
    from raylm.models.load import check_chunked_attention, check_max_seq_len, load_config, structure_of
    from raylm.optim.build import check_optimizer
    from raylm.training.distill import check_teacher
    from raylm.training.finish import tokenizer_and_end
    from raylm.training.prepare import check_compiler, check_method

    check_optimizer(config.optimizer)
    section = config.model
    model_config = load_config(section)
    check_max_seq_len(section, model_config, config.data.max_seq_len)
    check_chunked_attention(model_config, config.row_tokens * config.training.micro_batch_size)
    if (ranks := config.training.sequence_parallel_size) > 1:
        check_heads(structure_of(section, model_config), ranks)
    if config.training.compile:
        check_compiler()
    check_method(config, model_config)
    if config.training.strategy == "deepspeed":
        deepspeed_config(config, hidden_size=model_config.get_text_config().hidden_size)
    if config.rollout:
        from raylm.training.rollouts.rewards import check_rewards

        check_rewards(config.rollout)
    source = TokenizerSource(
        as_folder(section.path, section.revision), section.path, section.revision, section.trust_remote_code
    )
    tokenizer = source.load()
    if config.rollout and config.rollout.environment:
        from raylm.training.rollouts.endpoint import template_and_parser
        from raylm.training.rollouts.environments import load_environment

        _, tools = load_environment(config.rollout.environment)
        if tools and template_and_parser(tokenizer, config.data)[1] is None:
            problem = "has tools, but the chat template does not show them, or writes calls in an unknown format."
            raise ConfigError("rollout.environment", problem, "Set data.template to another one, such as qwen3.")
    if config.objective.teacher:
        check_teacher(config.objective.teacher, tokenizer)
    for dataset_files in files:
        row_tokenizer(dataset_files, config.data, source, tokenizer)
    if config.data.template_kwargs:
        template = chat_template(config.data.template, tokenizer, section.path)
        for name in config.data.template_kwargs.keys() - template.variables:
            remedy = nearest(name, sorted(template.variables)) if template.variables else "Remove it."
            raise DataError("data.template_kwargs", f"{template.name} has no variable {name!r}.", remedy)
    check_generation_config(source.folder, section.revision, section.path)
    tokenizer, _ = tokenizer_and_end(config, tokenizer)
    _check_tokens(config, tokenizer, model_config.get_text_config().vocab_size)
    if config.export.enabled:
        check_files(section.path, model_config.save_pretrained, tokenizer.save_pretrained)
    return source


def _check_tokens(config: TrainConfig, tokenizer: Any, num_rows: int) -> None:
    """Raises ModelError if the data can contain a token without a row in the embedding. Control tokens count only if
    the data can contain them: Gemma 3 1B has one for images, which it never uses."""
    control = {str(token) for token in tokenizer.added_tokens_decoder.values() if token.special}
    unused = set() if config.data.allow_special_tokens else control - {tokenizer.bos_token, tokenizer.eos_token}
    for number, token in sorted((number, token) for token, number in tokenizer.get_vocab().items()):
        if number >= num_rows and (token not in unused or token in str(tokenizer.chat_template)):
            problem = f"its tokenizer has the token {token!r} with id {number}, but its embedding only {num_rows} rows."
            remedy = "Use the tokenizer of the original model, and add tokens with `raylm vocab extend`."
            raise ModelError(config.model.path, problem, remedy)


def check_processor(config: TrainConfig, *, on_gpu: bool) -> None:
    """Raises RaylmError if the processors of the workers do not support a setting."""
    from raylm.models.attention import check_attention
    from raylm.training.hardware import check_fp16

    check_attention(config.model.attention, on_gpu=on_gpu)
    if config.training.precision == "fp16":
        check_fp16(on_gpu=on_gpu)
