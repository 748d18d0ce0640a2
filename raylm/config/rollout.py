"""The `rollout` section: how online training generates rollouts and rewards them."""

import os
from collections.abc import Sequence
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, field_validator

from raylm.cluster.placement import Demand
from raylm.config.base import LocalPath, Location, Mark, NamesCode
from raylm.config.data import wrap_path_in_section
from raylm.config.engine import check_engine_keys
from raylm.config.placement import ActorPlacementConfig, NodeSelectionConfig
from raylm.errors import ConfigError
from raylm.storage.filesystem import get_scheme
from raylm.user_code.imports import remove_fingerprint

AUTO_MAX_TOKENS = 1024
THINKING_MAX_TOKENS = 4096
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

    path: Annotated[NamesCode[Location], Mark.OWN_CHECK, Mark.PATH, Mark.MODEL] = Field(min_length=1)
    """A reward function (`file.py:name` or `package.module:name`) or a reward model (run, model folder or URI)."""
    label: str | None = None
    """For a classifier with several labels, the one whose probability is the reward, such as POSITIVE."""
    weight: float = 1.0
    """This source's weight in the total reward."""
    num_gpus: float = Field(default=0.0, ge=0)
    """GPUs for a reward model, such as 0.5. Use 0 to run it on CPUs."""
    revision: str | None = None
    """Branch, tag or commit of a reward model on the Hub."""
    trust_remote_code: bool = False
    """Run Python code from the model's repository. Enable it only for authors you trust."""

    @property
    def is_function(self) -> bool:
        """Whether the source is a function, not a reward model."""
        return ":" in self.path and not get_scheme(self.path)

    @property
    def reserved_gpus(self) -> float:
        """GPUs reserved for this source; 0 for a function."""
        return 0.0 if self.is_function else self.num_gpus

    def make_demand(self, where: str) -> Demand:
        """Returns the cluster resources this source needs, attributed to the setting named by `where`."""
        remedy = f"Lower num_gpus for {self.path}, or select other nodes."
        return Demand("reward source", 1, {"GPU": self.reserved_gpus}, self.placement, where, remedy)


RewardSources = tuple[Annotated[RewardConfig, BeforeValidator(wrap_path_in_section)], ...]


def name_reward_sources(sources: Sequence[RewardConfig]) -> list[str]:
    """Returns a short name for each source, such as its function's. Sources that would share a name are numbered."""
    names = []
    for source in sources:
        if source.is_function:
            names.append(remove_fingerprint(source.path).rpartition(":")[2].rpartition(".")[2].strip("<>"))
        else:
            names.append(os.path.basename(source.path.rstrip("/").removesuffix("/export")))
    return [name if names.count(name) == 1 else f"{name}_{number}" for number, name in enumerate(names, 1)]


class RolloutConfig(ActorPlacementConfig):
    """How rollouts are generated and rewarded in online training (docs/online-training.md). Other objectives only
    generate completions for `data.eval`, and log their mean reward as `eval/reward` (docs/evaluation.md). There's no
    `top_p`, `top_k` or `min_p`, because training needs probabilities from the full distribution. Placement options
    apply to the engines, which run on the workers' nodes by default."""

    rewards: RewardSources = ()
    """Functions and reward models that score the rollouts, as paths or mappings. The reward is their weighted sum. Only
    `online_distill` works without rewards."""
    num_generations: int = Field(default=8, ge=1)
    """Rollouts per prompt (the group size). Must be at least 2, except with `online_distill`."""
    max_tokens: Annotated[int, Field(ge=1)] | Literal["auto"] = "auto"
    """Maximum tokens per completion. `auto`: 1,024, or 4,096 if the chat template thinks, as far as the context allows.
    Prompts longer than `data.max_seq_len` minus this number are rejected."""
    temperature: float = Field(default=1.0, gt=0)
    """Sampling temperature."""
    environment: Annotated[NamesCode[LocalPath] | tuple[NamesCode[LocalPath], ...] | None, Mark.OWN_CHECK] = None
    """Environment that replies to the model in multi-turn rollouts: a class (`file.py:Name`) or a list of functions the
    model can call."""
    agent: Annotated[NamesCode[LocalPath] | None, Mark.OWN_CHECK] = None
    """Your own agent, instead of `environment`: a function (`file.py:name`) that reaches the model at the URL in
    OPENAI_BASE_URL."""
    max_turns: int = Field(default=8, ge=1)
    """With `environment`: maximum number of assistant turns in a rollout. If it needs more, it counts as truncated."""
    tool_timeout_s: float = Field(default=60.0, gt=0)
    """With `environment`: tool call timeout in seconds. The model sees the error as the tool's result. Also limits
    cleanup after a rollout, including with `agent`."""
    timeout_s: float = Field(default=600.0, gt=0)
    """Timeout in seconds for an `environment` or `agent` rollout. Rollouts that time out get no reward. Must be below
    `cluster.stuck_timeout_s`."""
    max_conversations: int = Field(default=64, ge=1)
    """Maximum number of `environment` or `agent` rollouts that each engine runs at once. Each takes a process."""
    steps_per_generation: int = Field(default=1, ge=1)
    """Optimizer steps per generation batch. Higher values sync weights to the engines less often but train on older
    rollouts, which only policy gradients correct for."""
    max_staleness: int = Field(default=0, ge=0)
    """Number of batches to generate ahead while earlier ones train, which makes rollouts off-policy
    (docs/online-training.md#generation-batches)."""
    num_engines: Annotated[int, Field(ge=1)] | Literal["auto"] = "auto"
    """Number of vLLM engines. `auto`: one on each worker's GPU, or a single engine on CPUs or if it needs its own GPUs
    (docs/online-training.md). With a number, the engines get their own GPUs if there are enough."""
    engine: Annotated[dict[str, Any], Mark.ENGINE] = {}
    """Extra vLLM engine arguments, such as {tensor_parallel_size: 2}."""
    reward_timeout_s: float = Field(default=60.0, gt=0)
    """Timeout in seconds for a reward function call, which scores one prompt's rollouts."""
    max_unscored_ratio: float = Field(default=0.1, ge=0, le=1)
    """Stop the run if more than this fraction of rollouts get no reward (say, because a function failed), averaged over
    8 generation batches or evaluations, or if a whole batch gets none. A single failed call isn't enough. 0 stops at
    the first unscored rollout, and 1 never stops."""

    @property
    def min_engines(self) -> int:
        """Number of engines, unless `auto` starts one for each worker."""
        return 1 if self.num_engines == "auto" else self.num_engines

    @property
    def completion_tokens(self) -> int:
        """`max_tokens`, or the usual value of `auto` until the model is known (rollouts/lengths.py)."""
        return AUTO_MAX_TOKENS if self.max_tokens == "auto" else self.max_tokens

    @property
    def reward_names(self) -> list[str]:
        """The reward sources' names in metrics. An agent or environment is the last source."""
        names = name_reward_sources(self.rewards)
        if self.is_multi_turn:
            names.append("agent" if self.agent else "environment")
        return names

    @property
    def is_multi_turn(self) -> bool:
        """Whether an agent or an environment talks to the model."""
        return bool(self.environment or self.agent)

    @property
    def code_paths(self) -> tuple[str, ...]:
        """The functions or the class of `agent` or `environment`."""
        paths = self.agent or self.environment
        if not paths:
            return ()
        return (paths,) if isinstance(paths, str) else paths

    def inherit_nodes(self, parent: NodeSelectionConfig) -> Self:
        """Returns a copy whose engines and reward sources inherit the parent's node selection, unless they have their
        own."""
        rewards = tuple(source.inherit_nodes(parent) for source in self.rewards)
        return super().inherit_nodes(parent).replace({"rewards": rewards})

    @field_validator("engine")
    @classmethod
    def check_engine(cls, value: dict[str, Any]) -> dict[str, Any]:
        try:
            check_engine_keys(value, _RESERVED_ENGINE_ARGS)
        except ConfigError as error:
            raise ValueError(str(error).rstrip(".")) from None
        return value
