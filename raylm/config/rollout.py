"""The `rollout` section: how online training generates rollouts and rewards them."""

import os
import shlex
from typing import Annotated, Any, Self

from pydantic import BeforeValidator, Field, field_validator

from raylm.config.base import ACCEPT_OBJECT, CodeLocation, LocalPath, Location
from raylm.config.data import wrap_in_list, wrap_path_in_section
from raylm.config.engine import check_engine_keys
from raylm.config.placement import ActorPlacementConfig, NodeSelectionConfig
from raylm.errors import ConfigError
from raylm.utils.placement import Demand

_RESERVED_ENGINE_ARGS = {
    "model": "model.path",
    "revision": "model.revision",
    "max_model_len": "data.max_seq_len",
    "seed": "run.seed",
    "worker_extension_cls": "nothing, because raylm needs it",
    "logprobs_mode": "nothing, because raylm needs it",
}
"""Arguments of vLLM that `rollout.engine` cannot have -> what to set instead."""


class RewardConfig(ActorPlacementConfig):
    """A source of rewards. By default, it runs on the same nodes as the workers or the evaluated model."""

    path: Annotated[Location, ACCEPT_OBJECT] = Field(min_length=1)
    """Function, as `file.py:name` or `package.module:name`, or a reward model: a run, a model folder or a URI. In
    Python, also the function itself."""
    weight: float = 1.0
    """Factor of its rewards in the sum over all sources."""
    num_gpus: float = Field(default=0.0, ge=0)
    """GPUs for a reward model, such as 0.5. 0: it runs on CPUs."""
    revision: str | None = None
    """Branch, tag or commit of a reward model on the hub."""
    trust_remote_code: bool = False
    """Run Python code from the repository of a reward model. Enable it only for authors you trust."""

    @property
    def is_function(self) -> bool:
        """Whether the source is a function, not a reward model."""
        return ":" in self.path and "://" not in self.path

    @property
    def reserved_gpus(self) -> float:
        """GPUs of its process. A function has none."""
        return 0.0 if self.is_function else self.num_gpus

    def make_demand(self, where: str) -> Demand:
        """Returns what its process needs of the cluster. where: the setting that lists it."""
        remedy = f"Lower num_gpus of {self.path}, or select other nodes."
        return Demand("reward source", 1, {"GPU": self.reserved_gpus}, self.placement, where, remedy)


RewardSources = Annotated[
    tuple[Annotated[RewardConfig, BeforeValidator(wrap_path_in_section)], ...], BeforeValidator(wrap_in_list)
]


def _is_file(path: str) -> bool:
    return os.path.isfile(os.path.expanduser(path))


class RolloutConfig(ActorPlacementConfig):
    """Rollouts that the model generates during online training (RLHF, RL with verifiable rewards), and their rewards
    (docs/online-training.md). With other objectives, only completions for `data.eval` are generated: their mean reward
    is `eval/reward` (docs/evaluation.md). There is no `top_p`, `top_k` or `min_p`, because training needs the
    probabilities of the full distribution. The placement options are for the engines, which by default run on the same
    nodes as the workers."""

    rewards: RewardSources = ()
    """Functions and reward models that score the rollouts: a path, or a list of paths and mappings with `path` and
    `weight`. The reward of a rollout is the weighted sum. Only `online_distill` works without rewards."""
    num_generations: int = Field(default=8, ge=1)
    """Number of rollouts for each prompt (the group size). Only `online_distill` works with one."""
    max_tokens: int = Field(default=256, ge=1)
    """Maximum length of a completion in tokens. Prompts longer than `data.max_seq_len` minus this number are
    rejected."""
    temperature: float = Field(default=1.0, gt=0)
    """Sampling temperature."""
    environment: CodeLocation | tuple[CodeLocation, ...] | None = None
    """What replies to the model in multi-turn rollouts: a class, as `file.py:Name`, or a list of functions that
    the model can call. In Python, also the class or the functions themselves."""
    agent: Annotated[str, ACCEPT_OBJECT] | None = None
    """Your own agent in place of `environment`: a function, as `file.py:name`, or a command. It talks to the model at
    the URL in OPENAI_BASE_URL. In Python, also the function itself."""
    max_turns: int = Field(default=8, ge=1)
    """With `environment`: maximum number of assistant turns in a rollout. If it needs more, it counts as truncated."""
    tool_timeout_s: float = Field(default=60.0, gt=0)
    """With `environment`: maximum time of a call of a tool. The model gets the error as its result. It also limits
    the cleanup after a rollout, with `agent` too."""
    timeout_s: float = Field(default=600.0, gt=0)
    """Maximum time of a rollout with `environment` or `agent`. Later ones have no reward. It must be below
    `cluster.stuck_timeout_s`."""
    steps_per_generation: int = Field(default=1, ge=1)
    """Number of optimizer steps whose rollouts are generated together, as one generation batch. More steps need fewer
    updates of the engines' weights, but train on older rollouts. Only the policy gradients correct for this."""
    max_staleness: int = Field(default=0, ge=0)
    """Number of generation batches that are generated ahead, while earlier ones are trained on. The rollouts are then
    off-policy by this number of batches, which only the policy gradients correct. Saves time if engines and workers
    have their own GPUs."""
    num_engines: int = Field(default=1, ge=1)
    """Number of vLLM engines."""
    engine: dict[str, Any] = {}
    """Further arguments of the engines, under vLLM's names, such as {tensor_parallel_size: 2}."""
    reward_timeout_s: float = Field(default=60.0, gt=0)
    """Maximum time of a call of a reward function, which scores the rollouts of one prompt."""
    max_unscored_ratio: float = Field(default=0.1, ge=0, le=1)
    """Maximum fraction of rollouts without a reward, for example because a function failed, as the mean of 8 generation
    batches or evaluations. The run stops above it, or if no rollout of a generation batch has a reward, but not because
    of a single call. 0: it stops at the first such rollout. 1: it never stops."""
    replay: LocalPath | None = None
    """Run directory of an earlier run. Its recorded rollouts are trained on again, without generating any. No engine is
    started, unless `data.eval` needs one."""

    @property
    def is_multi_turn(self) -> bool:
        """Whether an agent or an environment talks to the model."""
        return bool(self.environment or self.agent)

    @property
    def is_command(self) -> bool:
        """Whether `agent` is a command, not a function."""
        if self.agent is None:
            return False
        file = self.agent.rpartition(":")[0]
        if file.endswith(".py") and _is_file(file):  # its path can have spaces
            return False
        return " " in self.agent or not file or _is_file(self.agent)

    @property
    def command(self) -> list[str]:
        """The executable and the arguments of an `agent` that is a command."""
        assert self.agent is not None
        if os.path.isfile(self.agent):  # its path can have spaces
            return [self.agent]
        try:
            return shlex.split(self.agent) or [self.agent]
        except ValueError:  # an open quote; the check before the start refuses this command
            return [self.agent]

    @property
    def code_paths(self) -> tuple[str, ...]:
        """The functions or the class of `agent` or `environment`. Empty for a command."""
        paths = self.agent or self.environment
        if not paths or self.is_command:
            return ()
        return (paths,) if isinstance(paths, str) else paths

    def inherit_nodes(self, parent: NodeSelectionConfig) -> Self:
        """Returns a copy in which the engines and each reward source select the nodes of the parent, unless they select
        their own."""
        rewards = tuple(source.inherit_nodes(parent) for source in self.rewards)
        return super().inherit_nodes(parent).model_copy(update={"rewards": rewards})

    @field_validator("agent")
    @classmethod
    def check_agent(cls, value: str | None) -> str | None:
        if value and value.endswith(".py") and (" " not in value or _is_file(value)):
            raise ValueError(f"names no function: write {value}:NAME, or the command python {shlex.quote(value)}")
        return value

    @field_validator("engine")
    @classmethod
    def check_engine(cls, value: dict[str, Any]) -> dict[str, Any]:
        try:
            check_engine_keys(value, _RESERVED_ENGINE_ARGS)
        except ConfigError as error:
            raise ValueError(str(error).rstrip(".")) from None
        return value
