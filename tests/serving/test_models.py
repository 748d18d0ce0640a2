"""Several models in one configuration: names, defaults, and when a gateway is needed."""

import importlib.metadata
import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import yaml
from safetensors.torch import save_file

from raylm.cli import main
from raylm.cluster.placement import Node
from raylm.config.load import load_config
from raylm.config.serving import ModelArgs, ServeArgs, ServeConfig
from raylm.errors import ConfigError, ModelError
from raylm.serving.application import GRPC_ENVIRONMENT, build_application
from raylm.serving.engine_args import build_vllm_argv
from raylm.serving.plan import compute_replica_version, make_deployment_name, plan_server, split_models


def args(*models: dict[str, Any], **shared: Any) -> ServeConfig:
    return ServeConfig.model_validate({"models": list(models), **shared})


def test_one_model_is_a_list_of_itself_under_its_name() -> None:
    [model] = split_models(ServeConfig(model="org/m", port=1, kv_cache_gib=2))
    assert (type(model), model.name, model.kv_cache_gib) == (ModelArgs, "m", 2)


def test_a_run_is_served_as_its_exported_model_under_the_name_of_the_run(tiny_model_dir: Path, tmp_path: Path) -> None:
    run = tmp_path / "support"
    shutil.copytree(tiny_model_dir, run / "export")
    for path in (run, run / "export"):
        [model] = split_models(ServeConfig(model=str(path)))
        assert (model.model, model.name) == (str(run / "export"), "support")


def test_the_file_of_a_chat_template_gets_an_absolute_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The workers of a running cluster have another working directory."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "chat.jinja").write_text("{{ messages }}")
    text = "{{ messages }}" * 1000
    inline = {"model": "b", "engine": {"chat_template": text}}
    models = split_models(args({"model": "a"}, inline, engine={"chat_template": "chat.jinja"}))
    assert [model.engine["chat_template"] for model in models] == [str(tmp_path / "chat.jinja"), text]


def test_keys_next_to_the_list_are_defaults_of_its_entries() -> None:
    own = {"model": "b", "kv_cache_gib": 3, "engine": {"seed": 2}}
    shared: dict[str, Any] = {"kv_cache_gib": 2, "engine": {"seed": 1, "stream_interval": 4}}
    first, second = split_models(args({"model": "a"}, own, **shared))
    assert (first.kv_cache_gib, first.engine) == (2, {"seed": 1, "stream_interval": 4})
    assert (second.kv_cache_gib, second.engine) == (3, {"seed": 2, "stream_interval": 4})


def test_an_entrys_own_adapters_replace_the_shared_ones() -> None:
    first, second = split_models(args({"model": "a", "adapter": "/x"}, {"model": "b"}, adapters="/all"))
    assert (first.adapter, first.adapters) == ("/x", None)
    assert (second.adapter, second.adapters) == (None, "/all")


def test_an_entry_that_does_not_fit_to_its_defaults_is_named() -> None:
    entries = [{"model": "a"}, {"model": "b", "tool_call_parser": "hermes"}]
    with pytest.raises(
        ConfigError, match=r"models.1 .*tool_call_parser can't be combined with engine.tool_call_parser"
    ):
        split_models(args(*entries, engine={"tool_call_parser": "llama3_json"}))


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "model is missing"),
        ({"model": "a", "models": [{"model": "b"}]}, "model can't be combined with models"),
        ({"models": [{"model": "a"}], "name": "x"}, "are for a single model"),
        ({"models": [{"name": "a"}]}, "models.0.model is missing"),
        ({"models": [{"model": "a", "port": 1}]}, "unknown key models.0.port"),
        ({"models": [{"model": "a", "api_key_file": "f"}]}, "unknown key models.0.api_key_file"),
        ({"model": "a", "num_replicas": [3, 1]}, "must be .min, max."),
        ({"model": "a", "num_replicas": [0, 0]}, "num_replicas"),
        ({"model": "a", "routing": "prefix"}, "unknown key routing"),
    ],
)
def test_what_does_not_fit_together_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_config(ServeConfig, config)


@pytest.mark.parametrize(
    ("models", "message"),
    [
        ([{"model": "x/a"}, {"model": "y/a"}], r"models.1 \(a\): 'a': is also the name of models.0"),
        ([{"model": "a"}, {"model": "b", "aliases": ["a"]}], r"models.1 \(b\): 'a': is also the name of models.0"),
        ([{"model": "a", "aliases": ["c", "c"]}], r"models.0 \(a\): 'c': is also the name of models.0"),
        (
            [{"model": "a", "name": "a/b"}, {"model": "b", "name": "a-b"}],
            r"'a-b': is also the name of models.0, or too similar",
        ),
    ],
)
def test_a_name_that_is_there_twice_is_refused(models: list[dict[str, Any]], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        split_models(args(*models))


def test_an_alias_like_the_name_is_refused() -> None:
    with pytest.raises(ConfigError, match="'m': is also the name of"):
        split_models(ServeArgs(model="org/m", aliases=["m"]))


def test_the_faulty_entry_is_named(served_model_dir: Path, tmp_path: Path) -> None:
    good = {"model": str(served_model_dir), "name": "good"}
    adapter = tmp_path / "adapter"
    adapter.mkdir()
    (adapter / "adapter_config.json").write_text("{}")
    (adapter / "adapter_model.safetensors").write_bytes(b"")
    with pytest.raises(ModelError, match=r"models.1 \(adapter\): .*an adapter"):
        plan_server(args(good, {"model": str(adapter)}))
    with pytest.raises(ModelError, match=r"models.1 \(missing\): .*no such file"):
        plan_server(args(good, {"model": str(tmp_path / "missing")}))
    with pytest.raises(ConfigError, match=r"models.0 \(good\): engine.api-key"):
        plan_server(args({**good, "engine": {"api-key": "x"}}))


@pytest.mark.parametrize(
    ("config", "needed"),
    [
        ({"model": "a"}, False),
        ({"model": "a", "aliases": ["b"], "num_replicas": 2}, False),
        ({"models": [{"model": "a"}]}, False),
        ({"model": "a", "gateway": "always"}, True),
        ({"model": "a", "num_replicas": [0, 2]}, False),
        ({"models": [{"model": "a"}, {"model": "b"}]}, True),
    ],
)
def test_a_gateway_is_there_when_it_is_needed(config: dict[str, Any], needed: bool) -> None:
    assert plan_server(ServeConfig.model_validate(config), [Node({"CPU": 2})]).has_gateway is needed


@pytest.mark.parametrize(
    ("num_replicas", "gateway", "warns"), [(2, "auto", True), (1, "auto", False), (2, "always", False)]
)
def test_limits_do_not_add_a_gateway_silently(
    num_replicas: int, gateway: str, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    config = {"model": "a", "num_replicas": num_replicas, "gateway": gateway, "limits": {"requests_per_minute": 9}}
    plan_server(ServeConfig.model_validate(config), [Node({"CPU": 2})])
    assert ("limits across several replicas need a gateway" in caplog.text) == warns


def test_the_gateway_and_its_engines_get_the_grpc_variables() -> None:
    """test_proxy.py shows what they do."""
    gateway = build_application(plan_server(ServeConfig(model="a", gateway="always"), [Node({"CPU": 2})]))
    [engine] = gateway._bound_deployment.init_args[1].values()
    for application in (gateway, engine):
        variables = application._bound_deployment.ray_actor_options["runtime_env"]["env_vars"]
        assert GRPC_ENVIRONMENT.items() <= variables.items()


def test_aliases_are_served_names_of_the_engine() -> None:
    [model] = split_models(ServeArgs(model="org/m", aliases=["n", "o/p"]))
    assert [model.name, *model.aliases] == ["m", "n", "o/p"]
    words = build_vllm_argv(model, "m", on_cpu=False, native_bf16=False)
    assert words[words.index("--served-model-name") :][:4] == ["--served-model-name", "m", "n", "o/p"]


def test_a_deployment_is_named_after_its_model() -> None:
    assert make_deployment_name(ServeArgs(model="m", name="org/m:1.5 b")) == "engine-org-m-1.5-b"


def test_a_version_follows_from_settings_and_files(tmp_path: Path) -> None:
    folder = tmp_path / "m"
    folder.mkdir()
    (folder / "config.json").write_text("{}")
    weights = folder / "model.safetensors"
    save_file({}, weights)
    first = compute_replica_version(ServeArgs(model=str(folder)))
    assert compute_replica_version(ServeArgs(model=str(folder), num_replicas=2)) == first
    assert compute_replica_version(ServeArgs(model=str(folder), max_model_len=64)) != first
    save_file({}, weights, {"format": "pt"})
    assert compute_replica_version(ServeArgs(model=str(folder))) != first


def test_a_template_in_the_settings_is_not_a_path() -> None:
    compute_replica_version(ServeArgs(model="m", engine={"chat_template": "{{ messages }}" * 1000}))


def test_the_shipped_yaml_of_two_models_is_valid() -> None:
    from ray.serve.schema import ServeDeploySchema

    text = (Path(__file__).parents[2] / "serve" / "models.yaml").read_text()
    [application] = ServeDeploySchema.model_validate(yaml.safe_load(text)).applications
    assert application.import_path == "raylm.serving:build_app"
    models = split_models(ServeArgs.model_validate(application.args))
    assert len(models) == 2
    assert any(model.aliases for model in models)


def test_a_checkout_that_is_not_installed_can_be_served(monkeypatch: pytest.MonkeyPatch) -> None:
    def not_installed(name: str) -> str:
        raise importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(importlib.metadata, "version", not_installed)
    assert compute_replica_version(ServeArgs(model="org/m")) != compute_replica_version(ServeArgs(model="org/n"))


def test_a_dry_run_prints_the_plan_and_starts_nothing(
    served_model_dir: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.cluster.connection.start_local_ray", pytest.fail)
    options = ["aliases=[a]", "max_model_len=64", "port=8123"]
    assert main(["serve", str(served_model_dir), "--dry-run", "--json", *options]) == 0
    found = json.loads(capsys.readouterr().out)
    [model] = found["models"]
    assert (found["port"], found["gateway"]) == (8123, False)
    assert (model["model"], model["names"], model["replicas"]) == (str(served_model_dir), ["tiny-llama", "a"], 1)
    assert "--max-model-len 64" in model["vllm"]
    assert main(["serve", str(served_model_dir), "--dry-run", "max_model_len=1024"]) == 2
    assert "above the model's limit" in capsys.readouterr().err
