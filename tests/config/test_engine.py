"""Arguments for vLLM."""

from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cluster.placement import Node
from raylm.config.engine import make_engine_paths_absolute
from raylm.config.inference import InferenceConfig
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.config.train import TrainConfig
from raylm.engines.vllm_engine import check_hub_weights
from raylm.errors import ConfigError, ModelError
from raylm.inference.plan import check_settings_apply
from raylm.runs.fingerprint import fingerprint_engine_files
from raylm.serving.plan import plan_server
from raylm.training.resolve import make_inputs_absolute
from tests.support.fake_hub import FakeHub
from tests.support.ports import free_port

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
    message = rf"engine.{path}: looks like a secret, .* on every node before `ray start`"
    with pytest.raises(ConfigError, match=message):
        load_config(TrainConfig, {**ONLINE, "rollout.engine": engine})
    with pytest.raises(ConfigError, match=message):
        raylm.generate({"model": "m", "prompts": ["a"], "output": str(tmp_path / "a.jsonl"), "engine": engine})
    with pytest.raises(ConfigError, match=message):
        plan_server(load_config(ServeConfig, {"model": "org/m", "engine": engine}), [Node({"CPU": 8})])
    with pytest.raises(ConfigError, match=rf"request_options.extra_body.{path}: looks like a secret"):
        check_settings_apply(InferenceConfig(model="http://host#m", request_options={"extra_body": engine}))


def test_other_arguments_about_tokens_are_accepted() -> None:
    names = {"tokenizer": "t", "skip_tokenizer_init": False, "hf_overrides": {"eos_token_id": 1, "stop_token_ids": [2]}}
    engine = {**names, "max_num_batched_tokens": 64, "x": {"num_tokens": 1}}
    assert load_config(TrainConfig, {**ONLINE, "rollout.engine": engine}).rollout is not None


def test_paths_are_absolute_for_engines_with_another_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    paths = {"tokenizer": "tok", "tool_parser_plugin": "parser.py", "allowed_local_media_path": "media"}
    paths |= {"download_dir": "downloads", "log_config_file": "logging.json"}
    others = {"hf_config_path": "org/model", "tool_call_parser": "hermes", "root_path": "hermes", "max_num_seqs": 4}
    for name in (*paths.values(), "hermes"):
        Path(name).touch()
    expected = {key: str(tmp_path / name) for key, name in paths.items()} | others
    assert make_engine_paths_absolute(paths | others) == expected
    for draft, absolute in (("tok", expected["tokenizer"]), ("org/draft", "org/draft")):
        engine = make_engine_paths_absolute({"speculative_config": {"model": draft, "method": "draft_model"}})
        assert engine == {"speculative_config": {"model": absolute, "method": "draft_model"}}
    monkeypatch.setenv("HOME", str(tmp_path))
    assert make_engine_paths_absolute({"tokenizer": "~/tok"}) == {"tokenizer": expected["tokenizer"]}
    fingerprints = fingerprint_engine_files({"tokenizer": expected["tokenizer"]})
    assert fingerprints
    assert fingerprint_engine_files({"tokenizer": "~/tok"}) == fingerprints
    rollout = make_inputs_absolute(load_config(TrainConfig, {**ONLINE, "rollout.engine": paths | others})).rollout
    assert rollout is not None
    assert rollout.engine == expected


def test_a_model_of_the_hub_with_only_pickle_files_does_not_reach_vllm(hub: FakeHub, tmp_path: Path) -> None:
    hub.repository = "org/old"
    files = {"config.json": b"{}", "pytorch_model.bin": b"1"}
    converted = hub.commit({**files, "model.safetensors": b"2"})
    hub.commit({**files, "other/model.safetensors": b"2"})
    message = "org/old: contains weights in pickle format only"
    with pytest.raises(ModelError, match=message):
        plan_server(ServeConfig(model="org/old"), [Node({"CPU": 4})])
    with pytest.raises(ModelError, match=message):
        # The default max_tokens depends on the tokenizer, which this model lacks.
        raylm.generate(
            {"model": "org/old", "prompts": ["hello"], "output": str(tmp_path / "out.jsonl")},
            backend="vllm",
            max_tokens=8,
        )
    check_hub_weights("org/old", {"revision": converted})


@pytest.mark.parametrize("is_offline_mode", [True, False])
def test_a_model_that_cannot_be_checked_for_pickle_files_is_refused(
    is_offline_mode: bool, hub: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", is_offline_mode)
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", f"http://127.0.0.1:{free_port()}")
    with pytest.raises(ModelError, match="hf download org/old"):
        plan_server(ServeConfig(model="org/old"), [Node({"CPU": 4})])
