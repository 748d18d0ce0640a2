"""Arguments for vLLM."""

from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.serving.plan import plan_server
from raylm.utils.placement import Node

ONLINE = {"model.path": "m", "data.train": "d", "objective.name": "grpo", "rollout.rewards": "r.py:f"}


@pytest.mark.parametrize(
    ("engine", "path"),
    [
        ({"hf_token": "x"}, "hf_token"),
        ({"some_password": "x"}, "some_password"),
        ({"loader": [{"aws_secret_access_key": "x"}]}, "loader.0.aws_secret_access_key"),
    ],
)
def test_secrets_are_refused_wherever_arguments_are_written_to_files(
    engine: dict[str, Any], path: str, tmp_path: Path
) -> None:
    message = rf"engine.{path}: looks like a secret, .* Set it in the environment of all nodes"
    with pytest.raises(ConfigError, match=message):
        load_config(TrainConfig, {**ONLINE, "rollout.engine": engine})
    with pytest.raises(ConfigError, match=message):
        raylm.generate({"model": "m", "prompts": ["a"], "output": str(tmp_path / "a.jsonl"), "engine": engine})
    with pytest.raises(ConfigError, match=message):
        plan_server(load_config(ServeConfig, {"model": "org/m", "engine": engine}), [Node({"CPU": 8})])
    files = {"old": "old.jsonl", "new": "new.jsonl", "model": "judge"}
    with pytest.raises(ConfigError, match=rf"options.extra_body.{path}: looks like a secret"):
        raylm.judge({**files, "options": {"extra_body": engine}})


def test_other_arguments_about_tokens_are_accepted() -> None:
    names = {"tokenizer": "t", "skip_tokenizer_init": False, "hf_overrides": {"eos_token_id": 1, "stop_token_ids": [2]}}
    engine = {**names, "max_num_batched_tokens": 64, "x": {"num_tokens": 1}}
    assert load_config(TrainConfig, {**ONLINE, "rollout.engine": engine}).rollout is not None
