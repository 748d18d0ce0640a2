"""Decides how long an answer may be, for `raylm generate`, `raylm evaluate` and its judge."""

from collections.abc import Sequence

from raylm.config.inference import InferenceConfig
from raylm.config.rollout import AUTO_MAX_TOKENS, THINKING_MAX_TOKENS
from raylm.data.templates.resolve import PLAIN
from raylm.data.thinking import template_thinks
from raylm.engines.vllm_engine import load_engine_tokenizer
from raylm.inference.backends.codec import locate_tokenizer_files
from raylm.inference.plan import EnginePlan
from raylm.inference.reading import read_run_config
from raylm.models.template_defaults import read_default_variables


def choose_max_tokens(
    requested: int | None,
    plans: Sequence[EnginePlan],
    *,
    task_limit: int | None = None,
    is_dataset: bool = False,
    is_chat: bool = True,
) -> int:
    """Returns one limit for all the models: the user's, else the task's or the run's, else online training's default.

    Only the user or its own run can give a thinking model a short limit. Backends lower the result to fit the context.

    Args:
        plans: The located models, the new one last.
        is_dataset: Whether the prompts come from `data`, so that the new model's run sets the limit.
        is_chat: Whether the prompts go through the chat template.
    """
    if requested:
        return requested
    new = plans[-1]
    run = read_run_config(new.model) if is_dataset else None
    run_limit = run.rollout.completion_tokens if run and run.rollout else None
    limit = task_limit or run_limit or AUTO_MAX_TOKENS
    if not is_chat or (run_limit and _may_think(new.config)):
        return limit
    return max(limit, THINKING_MAX_TOKENS) if any(_may_think(plan.config) for plan in plans) else limit


def _may_think(config: InferenceConfig) -> bool:
    if config.template == PLAIN:
        return False
    if config.is_server:  # its template is unknown, and some APIs hide the thinking
        return True
    files = locate_tokenizer_files(config)
    tokenizer = load_engine_tokenizer(files, config.engine_arguments)
    variables = read_default_variables(files) | config.chat_template_kwargs
    variables.pop("strftime_now", None)  # a run's date, which isn't a plain variable
    return template_thinks(config.template, tokenizer, config.model, variables)
