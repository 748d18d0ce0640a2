"""Decides how long an answer may be, for `raylm generate`, `raylm evaluate` and its judge."""

from collections.abc import Sequence

from raylm.config.rollout import AUTO_MAX_TOKENS, THINKING_MAX_TOKENS
from raylm.data.templates.resolve import PLAIN, template_thinks
from raylm.engines.vllm_engine import load_engine_tokenizer
from raylm.inference.backends.codec import locate_tokenizer_files
from raylm.inference.plan import EnginePlan


def choose_max_tokens(
    requested: int | None,
    plans: Sequence[EnginePlan],
    *,
    task_limit: int | None = None,
    default: int = AUTO_MAX_TOKENS,
    is_dataset: bool = False,
    is_chat: bool = True,
) -> int:
    """Returns one limit for all the models: the user's, else the task's or the run's, else the `default`.

    Only the user or its own run can give a thinking model a short limit. Backends lower the result to fit the context.

    Args:
        plans: The located models, the new one last.
        is_dataset: Whether the prompts come from `data`, so that the new model's run sets the limit.
        is_chat: Whether the prompts go through the chat template.
    """
    if requested:
        return requested
    new = plans[-1]
    run_limit = new.record.max_tokens if is_dataset else None
    limit = task_limit or run_limit or default
    if not is_chat or (run_limit and _may_think(new)):
        return limit
    return max(limit, THINKING_MAX_TOKENS) if any(_may_think(plan) for plan in plans) else limit


def _may_think(plan: EnginePlan) -> bool:
    config = plan.record.configure_prompt(plan.config)
    if config.template == PLAIN:
        return False
    if config.is_server:  # its template is unknown, and some APIs hide the thinking
        return True
    tokenizer = load_engine_tokenizer(locate_tokenizer_files(config), config.engine_arguments)
    variables = {name: value for name, value in config.chat_template_kwargs.items() if name != "strftime_now"}
    return template_thinks(config.template, tokenizer, config.model, variables)
