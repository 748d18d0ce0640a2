"""An upgrade removes nothing from a running server that its command does not drop."""

import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
import yaml
from packaging.version import Version

from raylm.cluster.placement import Node
from raylm.cluster.ray_internals import describe_deployment
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.errors import ServingError
from raylm.serving.application import build_application, make_surge_options
from raylm.serving.plan import ServePlan, plan_server
from raylm.serving.running_plan import _add_key_from_environment
from raylm.serving.stored_plan import dump_plan, parse_plan
from raylm.serving.upgrade import check_upgrade
from tests.serving.lora.support import build_adapter

EVERYTHING = (
    "api_key_file=key adapters=root aliases=[c] limits.max_concurrent=2 limits.max_queue=3 limits.max_request_mib=1 "
    "speculation.method=ngram num_replicas=[1,2] max_model_len=64 engine.seed=1 access_log=false "
    "'label_selector={ray.io/market-type: spot}'"
)


@pytest.fixture(scope="module", autouse=True)
def folder(served_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """A working directory with the runs a and b."""
    folder = tmp_path_factory.mktemp("upgrades")
    for run in "ab":
        (folder / run).mkdir()
        (folder / run / "export").symlink_to(served_model_dir)
    build_adapter(folder / "root" / "polite", served_model_dir, seed=1)
    (folder / "key").write_text("s3cret")
    with pytest.MonkeyPatch.context() as patched:
        patched.chdir(folder)
        yield


def config_of(command: str | dict[str, Any]) -> ServeConfig:
    if isinstance(command, dict):
        return load_config(ServeConfig, command)
    model, *overrides = shlex.split(command)
    return load_config(ServeConfig, model, overrides)


def plan_of(command: str | dict[str, Any]) -> ServePlan:
    return plan_server(config_of(command), [Node({"CPU": 8}, {"ray.io/market-type": "spot"})])


def upgrade(running: ServePlan, command: str | dict[str, Any]) -> None:
    check_upgrade(running, plan_of(command))


def refuse(running: ServePlan, command: str) -> str:
    with pytest.raises(ServingError) as refusal:
        upgrade(running, command)
    return str(refusal.value)


def read_advice(message: str, verb: str) -> str:
    return message.partition(f"To {verb} all of them, add: ")[2].partition("\n")[0]


@pytest.mark.parametrize(
    ("running", "command", "lost"),
    [
        ("a api_key_file=key", "b name=a", "its API keys"),
        ("a api_key_file=key", "b name=a api_key_file=null", "its API keys"),
        ("a", "b", "the model name a"),
        ("a", "b name=tools", "the model name a"),
        ("a aliases=[c,d]", "a aliases=[d]", "the aliases c"),
        ("a aliases=[c]", "b drop_names=c", "the model name a"),
        ("a adapters=root", "a adapter=root/polite", "adapters, which conflicts"),
        ("a adapter=root/polite", "a", "adapter"),
        ("a limits.tokens_per_minute=9", "a limits.max_concurrent=1", "limits.tokens_per_minute"),
        ("a limits.tokens_per_minute=9 num_replicas=2", "a num_replicas=2", "limits.tokens_per_minute"),
        ("a speculation.method=ngram", "a", "speculation"),
        (
            "a speculation.method=ngram speculation.off_above=null",
            "a speculation.method=ngram",
            "speculation.off_above",
        ),
        ("a speculation.method=draft_model speculation.model=b", "a speculation.method=ngram", "speculation.model, "),
        ("a engine.seed=1 engine.max_num_seqs=4", "a engine.seed=2", "engine.max_num_seqs"),
        ("a rope.type=yarn rope.factor=2", "a", "rope"),
        ("a 'template=Q: {input_text} A:'", "a", "template"),
        ("a template=chatml", "a engine.chat_template=chat.jinja", "template, which conflicts"),
        ("a allowed_hosts=llm.example", "a", "allowed_hosts"),
        ("a 'engine.hf_overrides={a: {b: 1, c: 0}}'", "a 'engine.hf_overrides={a: {b: 2}}'", "engine.hf_overrides"),
        ("a engine.seed=1 log_prompts=true gateway=always", "a drop_settings=engine", "log_prompts"),
        ({"models": [{"model": "a"}, {"model": "b", "adapters": "root"}]}, "b name=a", "the model b"),
    ],
)
def test_a_loss_stops_the_upgrade_and_the_advice_works(running: Any, command: str, lost: str) -> None:
    plan = plan_of(running)
    message = refuse(plan, command)
    assert f"would lose:\n  {lost}" in message
    assert message.count("\n  ") == 1
    for advice in filter(None, (read_advice(message, "keep"), read_advice(message, "drop"))):
        upgrade(plan, f"{command} {advice}")
        assert plan_of(f"{command} {advice}").has_gateway == plan.has_gateway


def test_keeping_everything_gives_the_same_server() -> None:
    running = plan_of(f"a {EVERYTHING}")
    message = refuse(running, "b")
    assert "s3cret" not in message
    kept = plan_of(f"b {read_advice(message, 'keep')}")
    check_upgrade(running, kept)
    model = kept.models[0].replace({"deployed_at": running.models[0].deployed_at})
    assert ((model,), kept.admission) == (running.models, running.admission)  # both runs have the same export
    upgrade(running, f"b {read_advice(message, 'drop')}")


def test_an_explicit_value_replaces_the_running_one() -> None:
    running = plan_of("a adapters=root limits.max_concurrent=2 num_replicas=2 speculation.method=ngram")
    upgrade(running, "a adapters=none limits=none num_replicas=1 speculation=null")


@pytest.mark.parametrize(
    ("file", "overrides", "num_gpus"),
    [("production", ["api_key_file=key"], 2), ("speculative", ["speculation.model=b"], 1)],
)
def test_the_shipped_files_build_an_application(file: str, overrides: list[str], num_gpus: int) -> None:
    [application] = yaml.safe_load((Path(__file__).parents[2] / f"serve/{file}.yaml").read_text())["applications"]
    config = load_config(ServeConfig, application["args"], ["model=a", "max_model_len=64", *overrides])
    plan = plan_server(config, [Node({"CPU": 8, "GPU": 8})])
    assert plan.models[0].num_gpus == num_gpus
    build_application(plan)


def test_a_key_in_the_environment_replaces_no_key_unasked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_API_KEY", "first")
    with pytest.raises(ServingError, match="its API keys"):
        upgrade(plan_of("a api_key_file=key"), "a")
    running = plan_of("a")
    upgrade(running, "a")
    monkeypatch.setenv("VLLM_API_KEY", "second")
    with pytest.raises(ServingError, match=r"its API key\..*api_key_file=null"):
        upgrade(running, "a")
    upgrade(running, "a api_key_file=null")
    upgrade(running, "a api_key_file=key")
    monkeypatch.delenv("VLLM_API_KEY")
    with pytest.raises(ServingError, match="To keep: set VLLM_API_KEY or api_key_file"):
        upgrade(running, "a")


def deployed_by_serve(plan: ServePlan, overrides: dict[str, Any]) -> Any:
    """Returns Serve's record of the only deployment after `serve deploy`. overrides: its entry in `deployments`."""
    from ray.serve._private.application_state import override_deployment_info
    from ray.serve._private.deployment_info import DeploymentInfo
    from ray.serve.schema import ServeApplicationSchema

    built = build_application(plan)._bound_deployment
    info = DeploymentInfo(built._deployment_config, built._replica_config, 0, "job", version="of the YAML file")
    schema = ServeApplicationSchema.model_validate(
        {
            "import_path": "raylm.serving:build_app",
            "runtime_env": {"env_vars": {"HF_TOKEN": "token"}},
            "deployments": [{"name": built.name, **overrides}],
        }
    )
    return override_deployment_info({built.name: info}, schema)[built.name]


@pytest.mark.parametrize(
    "overrides",
    [
        {},
        {"num_replicas": 3, "max_replicas_per_node": 1},
        {"num_replicas": "auto", "ray_actor_options": {"num_cpus": 3}},
    ],
)
def test_restoring_an_application_of_serve_deploy_restarts_no_replica(overrides: dict[str, Any]) -> None:
    plan = plan_of("a")
    info = deployed_by_serve(plan, overrides)
    restored = build_application(plan, options={"engine": describe_deployment(info).options})._bound_deployment
    assert restored._version == info.version
    assert restored.ray_actor_options == info.replica_config.ray_actor_options
    assert restored._replica_config.max_replicas_per_node == info.replica_config.max_replicas_per_node
    assert restored._deployment_config.autoscaling_config == info.deployment_config.autoscaling_config
    assert restored.num_replicas == overrides.get("num_replicas", 1) or overrides["num_replicas"] == "auto"


def test_a_key_in_the_environment_of_a_deployment_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = plan_of("a")
    info = deployed_by_serve(plan, {"ray_actor_options": {"runtime_env": {"env_vars": {"VLLM_API_KEY": "first"}}}})
    running = _add_key_from_environment(plan, describe_deployment(info))
    with pytest.raises(ServingError, match="its API key"):
        upgrade(running, "a")
    monkeypatch.setenv("VLLM_API_KEY", "first")
    upgrade(running, "a")


def test_each_model_behind_a_gateway_keeps_its_own_adapters() -> None:
    with_adapters = {"model": "b", "adapters": "root"}
    running = plan_of({"models": [{"model": "a"}, with_adapters]})
    upgrade(running, {"models": [with_adapters, {"model": "b", "name": "a"}]})
    with pytest.raises(ServingError, match=r"add {.adapters.: .* to the b entry in models"):
        upgrade(running, {"models": [{"model": "a", "adapters": None}, {"model": "b"}]})
    upgrade(running, {"models": [{"model": "a"}, {"model": "b", "adapters": "none"}]})


def test_new_replicas_start_first_on_every_ray_that_supports_it() -> None:
    assert bool(make_surge_options()) == (Version(ray.__version__) >= Version("2.60"))


def test_keeping_a_nested_setting_does_not_undo_a_change_next_to_it() -> None:
    running = plan_of("a 'engine.limit_mm_per_prompt={image: 1, video: 0}'")
    command = "a 'engine.limit_mm_per_prompt={image: 2}'"
    kept = plan_of(f"{command} {read_advice(refuse(running, command), 'keep')}")
    assert kept.config.engine["limit_mm_per_prompt"] == {"image": 2, "video": 0}
    upgrade(running, "a 'engine.limit_mm_per_prompt={image: 2, video: 1, audio: 0}'")


def test_the_running_plan_reads_back_whole() -> None:
    plan = plan_of(f"a {EVERYTHING}")
    assert parse_plan(dump_plan(plan)) == plan
