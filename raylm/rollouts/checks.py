"""Checks reward sources before they run: whether they load, and which arguments and columns they need."""

import inspect
import json
import logging
from collections.abc import Mapping

from raylm.config.rollout import RolloutConfig
from raylm.data.prompts import PromptUse, get_reward_columns
from raylm.errors import ConfigError, join_names
from raylm.models.files.opened import locate_model
from raylm.rollouts.agents.protocol import AgentInfo
from raylm.user_code.imports import load_function

logger = logging.getLogger(__name__)

_NOT_PASSED = {
    "environments": "each environment runs in its conversation's process. Return the reward from its get_reward",
    "log_extra": "reward functions cannot add columns to the recorded rollouts",
    "log_metric": "reward functions cannot add metrics",
}
"""Arguments that TRL passes to reward functions and raylm does not -> the reason."""


def check_rewards(config: RolloutConfig, *, needs_rewards: bool = True) -> AgentInfo:
    """Raises ConfigError for functions that cannot be loaded, and ModelError for models without a score head.

    Args:
        needs_rewards: See `ObjectiveConfig.needs_rewards`.

    Returns:
        What the import of the agent or environment has shown. It takes seconds, so callers do not repeat it.
    """
    from raylm.objectives.load import check_classifier
    from raylm.objectives.roles import make_reward_model_use

    for source in config.rewards:
        if source.is_function and source.label:
            raise ConfigError("rollout.rewards", f"{source.path} is a function, so it has no labels.", "Remove label.")
        if source.is_function:
            load_function(source.path)
        else:
            use = make_reward_model_use(source)
            locate_model(use.config.path)  # check_classifier accepts a folder without weights
            check_classifier(use)
    if not config.is_multi_turn:
        return AgentInfo()
    from raylm.rollouts.agents.actor import inspect_agent

    agent_info = inspect_agent(config)
    if needs_rewards and agent_info.lacks_reward and not config.rewards:
        problem = "has no get_reward method and rollout.rewards is not set, so rollouts have no reward."
        raise ConfigError("rollout.environment", f"{config.environment} {problem}")
    return agent_info


def check_reward_arguments(config: RolloutConfig, row: str, unavailable: Mapping[str, str] | None = None) -> None:
    """Raises ConfigError if a reward function requires an argument it won't get. Warns if a TRL argument will keep its
    default value.

    Args:
        row: The first prompt as JSON (data/tokenization/prompt_reader.py).
        unavailable: Arguments that training provides but this caller can't -> the reason.
    """
    columns = get_reward_columns(json.loads(row))
    reasons = {**_NOT_PASSED, **(unavailable or {})}
    passed = [
        name
        for name in ("prompts", "completions", "final_answers", "tool_calls", "completion_ids", "trainer_state")
        if name not in reasons
    ]
    available = [*passed, *columns]
    for source in filter(lambda source: source.is_function, config.rewards):
        for name, parameter in inspect.signature(load_function(source.path)).parameters.items():
            if name in available or parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL):
                continue
            if parameter.default is parameter.empty:
                reason = f"it is not passed: {reasons[name]}" if name in reasons else "the dataset has no such column"
                problem = f"{source.path} requires the argument {name}, but {reason}."
                raise ConfigError("rollout.rewards", problem, f"Available: {join_names(available)}.")
            if name in reasons:
                logger.warning("The argument %s of %s keeps its default value: %s.", name, source.path, reasons[name])


def find_prompt_use(config: RolloutConfig, *, agent_ignores_columns: bool = False) -> PromptUse:
    """Returns which columns of the dataset the reward functions, the environment or the agent get.

    Args:
        agent_ignores_columns: See `AgentInfo.ignores_columns`.
    """
    if config.is_multi_turn and not agent_ignores_columns:
        return PromptUse(None, has_rewards=True)
    functions = [load_function(source.path) for source in config.rewards if source.is_function]
    parameters = [parameter for function in functions for parameter in inspect.signature(function).parameters.values()]
    names = frozenset(parameter.name for parameter in parameters if parameter.kind != parameter.VAR_KEYWORD)
    has_kwargs = any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters)
    return PromptUse(names, has_kwargs=has_kwargs, has_rewards=bool(config.reward_names))
