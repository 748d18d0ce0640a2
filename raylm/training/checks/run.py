"""Checks that the model, its tokenizer and the settings fit together. Needs neither Ray nor weights."""

import tempfile
import uuid
from dataclasses import replace
from pathlib import Path

from raylm.cluster.connection import check_address
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.runs.run_dir import check_run_dir
from raylm.runs.trackers.uploader import check_trackers
from raylm.training.resolve import ResolvedRun, find_context, resolve, resolve_lengths
from raylm.utils.display import is_ray_job


def check_run(config: TrainConfig) -> ResolvedRun:
    """Resolves a configuration, and runs all checks that need neither Ray nor weights.

    Raises:
        RaylmError: A check finds a problem with the settings, output location, model or data.
    """
    check_destination(config)
    return check_before_start(resolve(config))


def check_destination(config: TrainConfig) -> None:
    """Raises RaylmError if the cluster or a tracker can't be used, or if the run may not use its directory."""
    check_address(config.cluster.address)
    check_trackers(config.metrics)
    check_run_dir(config)


def check_planned_run(config: TrainConfig) -> ResolvedRun:
    """Like `check_run`, but for `raylm plan`: needs no cluster, and accepts existing results in the run directory and
    model folders without weights."""
    if is_ray_job() and not config.run.storage_path and not Path(config.run.output).expanduser().is_absolute():
        # Training would lose its results with the job's folder, but a plan writes nothing.
        unused = Path(tempfile.gettempdir(), uuid.uuid4().hex)
        config = config.model_copy(update={"run": config.run.model_copy(update={"output": str(unused)})})
    check_trackers(config.metrics)
    check_run_dir(config.model_copy(update={"run": config.run.model_copy(update={"overwrite": True})}))
    return check_before_start(resolve(config, needs_weights=False))


def check_before_start(resolved: ResolvedRun) -> ResolvedRun:
    """Runs the `check_run` checks that need the model's config and tokenizer. Returns the run, updated with the result
    of importing its environment and with the thinking switch and rollout lengths that fit its data."""
    config = resolved.config
    from raylm.data.templates.resolve import warn_about_unknown_variables
    from raylm.data.thinking import resolve_thinking
    from raylm.data.tokenization.source import build_row_tokenizer
    from raylm.models.export.save import check_savable
    from raylm.optim.build import check_optimizer
    from raylm.training.checks.method import check_compiler
    from raylm.training.checks.models import check_embedding, check_models, check_tokenizers
    from raylm.training.export import prepare_export_tokenizer

    check_optimizer(config.optimizer)
    model = config.model
    model_config = check_models(resolve_lengths(config))
    if config.training.compile:
        check_compiler()
    has_tools = False
    if config.rollout:
        from raylm.rollouts.checks import check_rewards

        environment = check_rewards(config.rollout, needs_rewards=config.objective.needs_rewards)
        has_tools = bool(environment.tools)
        resolved = replace(resolved, agent_ignores_columns=environment.ignores_columns)
    source = resolved.tokenizer
    tokenizer = source.load()
    if has_tools:
        from raylm.rollouts.agents.server import resolve_template_and_parser

        if resolve_template_and_parser(tokenizer, config.data)[1] is None:
            problem = "has tools, but the chat template omits them or writes calls in an unknown format."
            raise ConfigError("rollout.environment", problem, "Set a different data.template, such as qwen3.")
    build_row_tokenizer(resolved.train_files, config.data, source, tokenizer)
    warn_about_unknown_variables(config.data.template, tokenizer, model.path, config.data.chat_template_kwargs)
    config = resolve_thinking(config, resolved.train_files, source, tokenizer)
    if config.rollout:
        from raylm.rollouts.lengths import choose_rollout_lengths

        splits = [resolved.train_files, resolved.eval_files] if config.objective.is_online else [resolved.eval_files]
        config = choose_rollout_lengths(config, splits, source, tokenizer, context=find_context(config))
    check_tokenizers(config, model_config, tokenizer, resolved.train_files)
    tokenizer, _ = prepare_export_tokenizer(config, tokenizer)
    check_embedding(config, tokenizer, model_config, model.path)
    if config.export.enabled:
        check_savable(model.path, model_config.save_pretrained, tokenizer.save_pretrained)
    return replace(resolved, config=config)
