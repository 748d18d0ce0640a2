"""Resolves a run's configuration once: paths, storage, model commit, files, date and code.

Later stages all use the ResolvedRun, so a new file in a folder or a new commit on the Hub can't make them disagree.
`resolve` also runs the checks that need no heavy imports, and `resolve_with_tokenizer` runs the rest.
"""

import logging
import os
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from pathlib import Path

from raylm.config.base import Mark
from raylm.config.data import AUTO_CHUNK_LEN, AUTO_SEQ_LEN, SourceConfig
from raylm.config.deepspeed import check_deepspeed_json
from raylm.config.engine import make_engine_paths_absolute
from raylm.config.names import map_marked, read_marked
from raylm.config.train import TrainConfig
from raylm.config.trainer import CheckpointConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import RawRow
from raylm.data.lengths import fit_length
from raylm.data.prompts import PromptOptions, PromptUse
from raylm.data.templates.thinking_switch import SWITCHES
from raylm.data.tokenization.report import DataReport
from raylm.data.tokenization.source import TokenizerSource, locate_tokenizer
from raylm.errors import ConfigError, DataError, suggest_name
from raylm.inference.reading import INHERITED_SETTINGS, add_training_columns
from raylm.models.files.export_record import find_record
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.files.opened import hold_model, locate_model, open_model
from raylm.models.files.weight_sample import measure_weight_rms
from raylm.models.lora.files import adopt_adapter_settings
from raylm.models.resolved import ResolvedModel
from raylm.models.rope import get_max_positions
from raylm.optim.checks import check_optimizer_use
from raylm.optim.learning_rate import StepNoise, choose_learning_rate
from raylm.runs.metrics import list_run_metrics
from raylm.runs.parents import use_links, warn_if_parent_changed
from raylm.runs.resolve import resolve_model, resolve_models
from raylm.runs.run_dir import locate_run
from raylm.storage.absolute_paths import make_path_absolute, make_yaml_absolute
from raylm.storage.filesystem import get_scheme, resolve_location
from raylm.storage.paths import parse_path
from raylm.trainer.callbacks.load import load_callback
from raylm.training.resume.fingerprint import digest_code
from raylm.training.resume.pins import HubPins
from raylm.training.resume.point import find_origin, find_resumed_attempt
from raylm.user_code.arguments import may_read_kwargs
from raylm.user_code.imports import load_function

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ResolvedRun:
    """A run with its inputs pinned, so it means the same on every node and in every working directory."""

    config: TrainConfig
    """The settings with absolute paths, the commits of Hub models, and the date of the run's first start."""
    tokenizer: TokenizerSource
    train_files: tuple[SourceFile, ...]
    eval_files: tuple[SourceFile, ...]
    code: Mapping[str, str]
    """The digest of the user's code, for each setting that names some."""
    commits: Mapping[str, str]
    """See `Attempt.commits`."""
    requested: TrainConfig
    """The settings before any `auto` was replaced, except for `output`."""
    parents: Mapping[str, ResolvedModel]
    """What training starts from, by setting: `model.path`, and `lora.adapter` if it's set."""
    has_auto_rate: bool = False
    """Whether the learning rate is a default, which may still depend on the batch size. A resumed run's isn't."""
    has_auto_length: bool = False
    """Whether `data.max_seq_len` is chosen for the data, in `resolve_with_tokenizer`. A resumed run's isn't."""
    agent_ignores_columns: bool = False
    """Whether `rollout.environment` ignores the rows' columns. Set by `resolve_with_tokenizer`, which imports it."""
    shares_cache: bool = True
    """Whether to use the cache in `run.storage_path`, for the files that may be there."""

    @property
    def aliases(self) -> list[Mapping[str, str]]:
        """See `Attempt.aliases`."""
        return [next(files).aliases for _, files in groupby(self.train_files, lambda file: file.source)]

    @property
    def has_grown_length(self) -> bool:
        """Whether long rows have raised `data.max_seq_len=auto` above its usual value."""
        return self.has_auto_length and not self.config.objective.is_online and self.config.max_seq_len > AUTO_SEQ_LEN

    def check_long_rows(self, report: DataReport, where: str, *, is_partial: bool = False) -> None:
        """Raises DataError, with the choices, if `data.max_seq_len=auto` leaves out more than rare outliers."""
        config = self.config
        if not self.has_auto_length or config.data.truncation != "split":
            return
        limit = config.max_seq_len
        longer = "raise max_seq_len (`raylm data stats` shows their lengths)"
        if limit >= find_context(config):
            longer = "use a model with a longer context, or extend it with model.rope"
        shorter = "To shorten them, set truncation=keep_end or keep_start."
        if config.objective.is_online:
            shorter = "To leave prompts more room, lower rollout.max_tokens."
        remedy = f"To keep them whole, {longer}. {shorter} To skip them, set max_seq_len={limit}."
        report.check_long_rows(where, limit, remedy, is_partial=is_partial)

    def choose_rate(self, batch_size: int) -> float:
        """Returns the run's learning rate, now that its batch size is known."""
        config = self.config
        if self.has_auto_rate:
            config = resolve_learning_rate(
                config.replace({"optimizer.learning_rate": "auto", "training.global_batch_size": batch_size})
            )
        assert config.optimizer.learning_rate != "auto"
        return config.optimizer.learning_rate

    def open_train(self, prompts: PromptOptions | None = None) -> FileDataset:
        """Returns `data.train` with its pinned files. With `prompts`, its rows are read as prompts."""
        return self._open(self.train_files, self.config.data.train, "data.train", prompts)

    def open_eval(self, prompts: PromptOptions | None = None) -> FileDataset:
        """Returns `data.eval` in the same way."""
        return self._open(self.eval_files, self.config.data.eval, "data.eval", prompts)

    def _open(
        self,
        files: tuple[SourceFile, ...],
        sources: tuple[SourceConfig, ...],
        setting: str,
        prompts: PromptOptions | None,
    ) -> FileDataset:
        config = self.config
        reward_columns = prompts.use.reward_columns if prompts else None
        if prompts and prompts.use.has_kwargs and config.rollout:
            functions = [load_function(source.path) for source in config.rollout.rewards if source.is_function]
            reward_columns = None if any(map(may_read_kwargs, functions)) else reward_columns
        storage_path = config.run.storage_path if self.shares_cache else None
        return FileDataset(files, config.data, sources, setting, self.tokenizer, prompts, reward_columns, storage_path)


def resolve(
    config: TrainConfig, *, needs_weights: bool = True, commits: Mapping[str, str] | None = None
) -> ResolvedRun:
    """Resolves a configuration, and checks its settings, its files and their first rows.

    Args:
        needs_weights: False accepts model folders without weights, for `raylm plan`.
        commits: Hub commits that are already pinned, so that all trials of a sweep use the same ones.

    Raises:
        RaylmError: The settings, model or data can't be used.
    """
    config = make_paths_absolute(config)
    check_settings(config)
    for path in filter(None, (config.model.path, config.objective.teacher, config.lora.adapter)):
        hold_model(path)
    requested = config
    run = locate_run(config)
    if origin := find_origin(config, run):
        config = config.replace({"training.resume": origin})
    earlier = find_resumed_attempt(config, run)
    if earlier:
        config = earlier.keep_choices(config)
    pins = HubPins(earlier.commits if earlier else commits or {})
    config = _inherit_columns(config, pins)
    train = pins.open_dataset(config.data.train, "data.train", config)
    validation = pins.open_dataset(config.data.eval, "data.eval", config)
    config = config.replace({"data.train": train.sources, "data.eval": validation.sources})
    config = config.replace({"data.cache": requested.data.cache})  # a stored run mustn't choose where rows are copied
    check_optimizer_use(config)
    for path in filter(None, (config.model.path, config.objective.teacher)):
        locate_model(path, needs_weights=needs_weights)
    train.check_first_rows(config.objective)
    validation.check_first_rows(config.objective)
    has_auto_rate = config.optimizer.learning_rate == "auto"
    has_auto_length = config.data.max_seq_len == "auto"
    config = resolve_learning_rate(pins.pin_models(config))
    config = config.replace({"schedule.name": config.schedule_name})
    if not config.objective.is_online:  # online lengths need the tokenizer, so `resolve_with_tokenizer` chooses them
        config = resolve_lengths(config)
    config = _inherit_image_options(config)
    names = {"model.path": config.model.path, "lora.adapter": config.lora.adapter}
    parents = {setting: resolve_model(name) for setting, name in names.items() if name}
    for parent in parents.values():
        warn_if_parent_changed(parent.name)
    code = digest_code(config)
    return ResolvedRun(
        config,
        locate_tokenizer(config.model),
        train.files,
        validation.files,
        code,
        pins.commits,
        requested,
        parents,
        has_auto_rate,
        has_auto_length,
    )


def resolve_with_tokenizer(resolved: ResolvedRun) -> ResolvedRun:
    """Chooses the end token, thinking switch and lengths that suit the data, and checks that the model, its tokenizer
    and the settings fit together. Raises RaylmError if they don't."""
    config = resolved.config
    from raylm.data.templates.resolve import warn_about_unknown_variables
    from raylm.data.thinking import resolve_thinking
    from raylm.exporting.checkpoint import prepare_export_tokenizer
    from raylm.exporting.save import check_savable
    from raylm.optim.build import check_optimizer
    from raylm.training.checks.end_tokens import resolve_end_token
    from raylm.training.checks.method import check_compiler
    from raylm.training.checks.models import check_embedding, check_models, check_teacher
    from raylm.training.checks.optimizer import check_own_optimizer

    check_optimizer(config.optimizer)
    check_own_optimizer(config)
    model = config.model
    model_config = check_models(resolve_lengths(config))
    if config.training.compile is True:
        check_compiler()
    has_tools = False
    if config.rollout:
        from raylm.rollouts.checks import check_rewards

        environment = check_rewards(config.rollout, needs_rewards=config.objective.needs_rewards)
        has_tools = bool(environment.tools)
        resolved = replace(resolved, agent_ignores_columns=environment.ignores_columns)
    train = resolved.open_train()
    tokenizer = train.tokenizer
    if has_tools:
        from raylm.rollouts.agents.server import resolve_template_and_parser

        if resolve_template_and_parser(tokenizer, config.data)[1] is None:
            problem = "has tools, but the chat template omits them or writes calls in an unknown format."
            raise ConfigError("rollout.environment", problem, "Set a different data.template, such as qwen3.")
    train.check_template()
    chosen = resolve_end_token(config, train)
    if chosen.lora != config.lora:
        check_models(resolve_lengths(chosen))
    config = chosen
    train = train.copy_with(config=config.data)
    warn_about_unknown_variables(config.data.template, tokenizer, model.path, config.data.chat_template_kwargs)
    config = resolve_thinking(config, train)
    validation = train.copy_with(files=resolved.eval_files, sources=config.data.eval, setting="data.eval")
    if resolved.has_auto_length and not config.objective.is_online:
        config = _fit_long_rows(config, train, validation)
    if config.rollout:
        from raylm.rollouts.lengths import check_reward_context, choose_rollout_lengths

        datasets = [train, validation] if config.objective.is_online else [validation]
        config = choose_rollout_lengths(config, datasets, context=find_context(config))
        if resolved.has_auto_length and config.objective.is_online:
            check_reward_context(config, train)
    if config.objective.teacher:
        check_teacher(config, tokenizer)
    tokenizer, _ = prepare_export_tokenizer(config, tokenizer)
    check_embedding(config, tokenizer, model_config, model.path)
    if config.export.enabled:
        check_savable(model.path, model_config.save_pretrained, tokenizer.save_pretrained)
    return replace(resolved, config=config)


def resolve_data(
    config: TrainConfig, *, searched_rows: Iterable[tuple[int, RawRow]] | None = None
) -> tuple[TrainConfig, FileDataset]:
    """Opens `data.train` as a run would, for commands that only look at the data. Unlike `resolve`, it needs no run
    directory, loads none of the user's code, and leaves the rows' problems to the caller.

    Args:
        searched_rows: See `resolve_thinking`.

    Returns:
        The settings with the template, thinking switch and lengths that suit the data, and the dataset.

    Raises:
        RaylmError: The settings, tokenizer or files can't be used.
    """
    from raylm.data.thinking import resolve_thinking
    from raylm.models.image_options import check_image_options
    from raylm.rollouts.lengths import choose_rollout_lengths
    from raylm.training.checks.end_tokens import resolve_end_token

    pins = HubPins({})
    config = _inherit_columns(make_inputs_absolute(config), pins)
    dataset = pins.open_dataset(config.data.train, "data.train", config)
    config = config.replace({"model.revision": resolve_commit(config.model.path, config.model.revision)})
    locate_model(config.model.path, needs_weights=False)
    config = _inherit_image_options(config)
    check_image_options(config.model)
    dataset = dataset.copy_with(model=locate_tokenizer(config.model), storage_path=config.run.storage_path)
    config = resolve_end_token(config, dataset)
    config = resolve_thinking(config, dataset, searched_rows)
    validation = dataset.copy_with(files=())
    if config.data.max_seq_len == "auto":
        with suppress(DataError):  # the training rows can still be shown
            validation = dataset.copy_with(files=pins.open_dataset(config.data.eval, "data.eval", config).files)
    if not (config.rollout and config.objective.is_online):
        if config.data.max_seq_len == "auto":
            config = _fit_long_rows(resolve_lengths(config), dataset, validation)
        return config, dataset.copy_with(config=config.data)
    use = PromptUse(has_rewards=bool(config.rollout.reward_names))  # assumes that rewards may use any column
    config = choose_rollout_lengths(config, [dataset, validation], context=find_context(config))
    assert config.rollout is not None
    prompts = PromptOptions(config.max_seq_len - config.rollout.completion_tokens, use)
    return config, dataset.copy_with(config=config.data, prompts=prompts)


def resolve_lengths(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with the usual value of `data.max_seq_len=auto`, within the contexts of the model and
    its teacher. `_fit_long_rows` may raise it."""
    if config.data.max_seq_len != "auto":
        return config
    max_seq_len = min(config.max_seq_len, find_context(config))
    return config.replace({"data.max_seq_len": max_seq_len, "data.chunk_len": config.data.chunk_len or AUTO_CHUNK_LEN})


def find_context(config: TrainConfig) -> int:
    """Returns the most tokens that both the model and its teacher accept."""
    model = config.model
    lengths = [_read_context(model.path, model.revision) * (model.rope.factor if model.rope else 1)]
    if teacher := config.objective.teacher:
        lengths.append(_read_context(teacher, config.objective.teacher_revision))
    return int(min(lengths))


def resolve_learning_rate(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with a number for `optimizer.learning_rate=auto`. While the batch size is `auto`, it's
    assumed to be large."""
    optimizer = config.optimizer
    if optimizer.learning_rate != "auto":
        return config
    model = config.model
    width = open_model(model.path, model.revision).hidden_size
    batch_size = config.training.global_batch_size
    noise = None
    if batch_size != "auto":
        noise = StepNoise(batch_size, partial(measure_weight_rms, model.path, model.revision))
    rate = choose_learning_rate(config.training.method, config.objective.name, optimizer.name, width, noise)
    return config.replace({"optimizer.learning_rate": rate})


def make_paths_absolute(config: TrainConfig) -> TrainConfig:
    """Like `make_inputs_absolute`, but also makes the run directory absolute, so the settings work on any node.

    Raises:
        RunDirError: The location can't be used, such as a relative `output` in a Ray job.
    """
    run_dir = locate_run(config).path
    if config.training.resume:
        config = use_links(config, run_dir)
    return make_inputs_absolute(config).replace({"run.output": str(run_dir)})


def make_inputs_absolute(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with absolute paths of the files that a run reads, and the settings that it inherits
    from `lora.adapter`. For callers that do not use the run directory."""
    config = _inherit_settings(resolve_models(config))
    config = map_marked(config, Mark.MODEL | Mark.PATH | Mark.CODE, make_path_absolute)
    config = map_marked(config, Mark.YAML, make_yaml_absolute)
    config = map_marked(config, Mark.DATASET, _make_dataset_absolute)
    config = map_marked(config, Mark.CHECKPOINT, _make_checkpoint_absolute)
    return map_marked(config, Mark.ENGINE, make_engine_paths_absolute)


def check_settings(config: TrainConfig) -> None:
    """Checks the DeepSpeed file, `checkpoint.metric`, and the user's code."""
    check_deepspeed_json(config)
    metric = config.checkpoint.metric
    known = list_run_metrics(config)
    is_default = metric == CheckpointConfig().metric
    is_task_metric = config.evaluation and re.fullmatch("eval/.+/accuracy", metric)  # TaskScores checks these
    if not (is_default or is_task_metric or metric in known):
        raise ConfigError("checkpoint.metric", f"{metric!r} is not a metric of this run.", suggest_name(metric, known))
    checked_later = read_marked(config, Mark.OWN_CHECK)
    for key, names in read_marked(config, Mark.CODE).items():
        if key not in checked_later:
            for name in names:
                load_function(name, key)
    for name in config.training.callbacks:
        load_callback(name).check(config)
    if config.evaluation:
        from raylm.trainer.callbacks.tasks import TaskScores

        TaskScores().check(config)


def _fit_long_rows(config: TrainConfig, train: FileDataset, validation: FileDataset) -> TrainConfig:
    """Raises `data.max_seq_len` as far as the rows need. No validation row counts as an outlier, because
    `raylm evaluate` scores every row that fits the context."""
    context = find_context(config)
    limit = config.max_seq_len
    for dataset, skips_outliers in ((train, True), (validation, False)):
        dataset = dataset.copy_with(config=config.data)
        limit = max(
            limit, fit_length(dataset, at_least=config.max_seq_len, context=context, skips_outliers=skips_outliers)
        )
    return config.replace({"data.max_seq_len": limit})


def _inherit_image_options(config: TrainConfig) -> TrainConfig:
    """Adds the image options that the model was trained with, which the next record must still list."""
    record = replace(find_record(config.model.path, config.model.revision), rope=None)  # its config.json is scaled
    return config.replace({"model": record.configure_base(config.model)})


def _inherit_settings(config: TrainConfig) -> TrainConfig:
    """Adds the settings that `lora.adapter` was trained with. A complete model has them in its own files."""
    if not config.lora.adapter:
        return config
    record = find_record(parse_path(config.lora.adapter))
    template = config.data.template if "template" in config.data.model_fields_set else record.template_setting
    if template is None:
        raise ConfigError("lora.adapter", "was trained with a template file.", "Set data.template to that file.")
    if not (config.objective.is_online or config.objective.spec.scores):  # the new rows decide whether it thinks
        switches = {switch.name for switch in SWITCHES}
        variables = {name: value for name, value in record.chat_template_kwargs.items() if name not in switches}
        record = replace(record, chat_template_kwargs=variables)
    settings = {name: getattr(record, name) for name in INHERITED_SETTINGS - config.data.model_fields_set}
    settings["chat_template_kwargs"] = record.chat_template_kwargs | config.data.chat_template_kwargs
    if record.fallback_template and "fallback_template" not in config.data.model_fields_set:
        settings["fallback_template"] = record.fallback_template
    data = config.data.replace({**settings, "template": template})
    model = record.configure_base(config.model)
    own = [*config.model, *config.data]
    if inherited := [name for name, value in (*model, *data) if (name, value) not in own]:
        logger.info("Keeping the adapter's settings: %s", ", ".join(inherited))
    return config.replace({"model": model, "data": data, "lora": adopt_adapter_settings(config.lora)})


def _inherit_columns(config: TrainConfig, pins: HubPins) -> TrainConfig:
    """Reuses the column settings that `lora.adapter` was trained with, unless the objective has changed."""
    record = find_record(parse_path(config.lora.adapter)) if config.lora.adapter else None
    if record is None or record.objective != config.objective.name:
        return config
    datasets = {
        key: tuple(add_training_columns(source, record, key) for source in pins.apply(sources))
        for key, sources in (("data.train", config.data.train), ("data.eval", config.data.eval))
    }
    return config.replace(datasets)


def _read_context(path: str, revision: str | None) -> int:
    return get_max_positions(open_model(path, revision).config) or sys.maxsize


def _make_dataset_absolute(path: str) -> str:
    """Makes a local path or pattern absolute. Does not change URLs and paths that do not exist."""
    local = Path(path).expanduser()
    is_local = not get_scheme(path) and (local.exists() or any(sign in path for sign in "*?["))
    return os.path.abspath(local) if is_local else path


def _make_checkpoint_absolute(location: str) -> str:
    """Makes a path absolute, even if it doesn't exist. Does not change a URI."""
    return location if location == "auto" else resolve_location(location)
