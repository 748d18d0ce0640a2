"""The settings, seeds and limits of conversations, without their processes."""

import asyncio
import json
from typing import Any

import httpx
import pytest
from starlette.responses import JSONResponse

from raylm.config.load import load_config
from raylm.config.rollout import RolloutConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.rollouts.agents.protocol import AgentOutcome, Seeds
from raylm.rollouts.agents.server import AgentServer
from raylm.rollouts.engine import Prompt, RolloutEngine, RolloutRequest, derive_seeds


def config_with(settings: dict[str, Any]) -> TrainConfig:
    base = {"model.path": "model", "data.train": "rows.json", "objective.name": "grpo", "rollout.agent": "a.py:solve"}
    return load_config(TrainConfig, {}, base | settings)


def seeds(key: str | None, path: str = "/a/rows.json", index: int = 1, run_seed: int = 0) -> Seeds:
    return derive_seeds(RolloutRequest(Prompt([], "{}", path, index), key, 1), config_with({"run.seed": run_seed}))


def test_the_conversations_about_a_prompt_share_only_the_seed_of_their_group() -> None:
    first = seeds("0:7:0")
    assert first == seeds("0:7:0")
    assert first.group == seeds("0:7:1").group
    others = [seeds("0:8:0"), seeds("1:7:0"), seeds("refill 0:0:7:0"), seeds("0:7:0", run_seed=1)]
    assert len({one.group for one in [first, *others]}) == 5
    assert len({one.conversation for one in [first, seeds("0:7:1"), *others]}) == 6


def test_an_evaluation_has_a_seed_for_each_row_wherever_its_file_is() -> None:
    assert seeds(None) == seeds(None, "/b/rows.json")
    assert seeds(None).group != seeds(None, index=2).group


@pytest.mark.parametrize("settings", [{"rollout.timeout_s": 3600}, {"cluster.stuck_timeout_s": 600}])
def test_a_conversation_must_end_before_the_run_counts_as_stuck(settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"is not below stuck_timeout_s"):
        config_with(settings)
    config_with(settings | {"rollout.agent": None, "rollout.rewards": "rewards.py:rate"})
    with pytest.raises(ConfigError, match=r"reward_timeout_s=1800 is not below stuck_timeout_s=1800"):
        config_with({"rollout.rewards": "rewards.py:rate", "rollout.reward_timeout_s": 1800})


@pytest.mark.parametrize(
    ("status", "text", "outcome", "is_truncated"),
    [
        (200, "The maximum context length of a model is …", AgentOutcome(1.0, ""), False),
        (400, "This model's maximum context length is 8 tokens.", AgentOutcome(1.0, ""), True),
        (400, "Unknown role.", AgentOutcome(1.0, "search raised KeyError"), False),
        (200, "", AgentOutcome(1.0, is_truncated=True), True),
    ],
)
def test_a_conversation_that_a_limit_has_ended_is_truncated(
    tokenizer: Any, status: int, text: str, outcome: AgentOutcome, is_truncated: bool
) -> None:
    server = AgentServer(JSONResponse({"message": text}, status), 1)

    class Engine(RolloutEngine):
        def __init__(self) -> None:
            self._config = config_with({})
            self._rollout_config = RolloutConfig(agent="a.py:solve")
            self._tokenizer = tokenizer
            self._lock = asyncio.Lock()
            self._server = server

    class AgentThatIgnoresErrors:
        async def run(self, row: str, base_url: str, seeds: Seeds) -> AgentOutcome:
            async with httpx.AsyncClient(transport=httpx.ASGITransport(server)) as client:
                await client.post(f"{base_url}/chat/completions", content=json.dumps({"messages": []}))
            return outcome

    runner: Any = AgentThatIgnoresErrors()
    (rollout,) = asyncio.run(Engine()._converse(RolloutRequest(Prompt([], ""), "0:0:0", 1), runner))
    assert rollout.is_truncated == is_truncated
