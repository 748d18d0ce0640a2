"""How a step's requests are spread over the engines, and which settings they pass to vLLM."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raylm.config.train import TrainConfig
from raylm.rollouts.engine import Prompt, RolloutEngine, RolloutRequest
from raylm.rollouts.pool import assign_requests
from tests.support.history import discard
from tests.trainer.support import make_config


@pytest.mark.parametrize("request_size", [1, 8])
@pytest.mark.parametrize("num_engines", [1, 4, 8, 16, 64])
def test_every_engine_gets_the_same_share_of_eight_groups(num_engines: int, request_size: int) -> None:
    prompts = [Prompt([], row) for row in "abcdefgh" for _ in range(8 // request_size)]
    assigned = assign_requests([RolloutRequest(prompt, "key", request_size) for prompt in prompts], num_engines)
    rollouts = Counter[int]()
    for parts in assigned:
        samples = [part.first_sample + offset for _, part in parts for offset in range(part.num_generations)]
        assert samples == list(range(request_size))
        rollouts.update({engine: part.num_generations for engine, part in parts})
    assert rollouts == dict.fromkeys(range(num_engines), 64 // num_engines)
    assert len({(engine, part.prompt.row) for parts in assigned for engine, part in parts}) == max(8, num_engines)


ONLINE = ("objective.name=grpo", "rollout.rewards=r.py:f", "rollout.max_tokens=9")


def make_engine(config: TrainConfig) -> RolloutEngine:
    """Returns an engine with half a GPU. vLLM isn't started."""
    with mock.patch("raylm.rollouts.engine.log_actor_to_events"):
        return RolloutEngine(config, gpu_fraction=0.5, send=discard)


@pytest.mark.parametrize(("max_staleness", "sleeps"), [(0, True), (1, False)])
def test_vllm_is_loaded_with_the_runs_settings(
    max_staleness: int, sleeps: bool, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    load = mock.Mock(side_effect=InterruptedError)
    monkeypatch.setattr("raylm.rollouts.engine.load_engine", load)
    monkeypatch.setattr("raylm.rollouts.engine.has_engine_bf16", lambda on_gpu: True)
    monkeypatch.setattr("raylm.rollouts.engine.fit_gpu_share", lambda share, options: share)
    settings = ["rollout.engine={dtype: float16, enable_prefix_caching: false}", f"max_staleness={max_staleness}"]
    with pytest.raises(InterruptedError):
        asyncio.run(make_engine(make_config(tiny_model_dir, tmp_path, *ONLINE, *settings, "run.seed=7")).start())
    arguments = load.call_args.kwargs
    assert [arguments[name] for name in ("dtype", "max_model_len", "seed", "use_gpu")] == ["float16", 64, 7, True]
    options = arguments["options"]
    assert (options["enable_prefix_caching"], options["enable_sleep_mode"]) == (False, sleeps)
    assert options["logprobs_mode"] == "processed_logprobs"
    assert options["gpu_memory_utilization"] <= 0.5


def test_the_run_decides_how_to_sample_whatever_a_client_asks_for(
    tokenizer: Any, tiny_model_dir: Path, tmp_path: Path
) -> None:
    from vllm import SamplingParams

    def choose(key: str | None, seed: int = 0) -> SamplingParams:
        config = make_config(tiny_model_dir, tmp_path, *ONLINE, "rollout.temperature=0.7", f"run.seed={seed}")
        return make_engine(config)._make_sampling_params(SamplingParams(temperature=2, top_p=0.5, max_tokens=99), key)

    params = choose("a")
    assert (params.temperature, params.top_p, params.max_tokens, params.logprobs) == (0.7, 1, 9, 0)
    assert tokenizer.eos_token_id in params.stop_token_ids
    assert params.seed == choose("a").seed not in (choose("b").seed, choose("a", seed=1).seed)
    assert choose(None).temperature == 0
