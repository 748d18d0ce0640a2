"""Errors and warnings before a server starts."""

import json
import logging
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
from safetensors.torch import save_file

from raylm.cluster.placement import Node
from raylm.config.load import load_config
from raylm.config.serving import ServeArgs, ServeConfig
from raylm.errors import ClusterError, ConfigError, ModelError, RaylmError, ServingError
from raylm.serving.application import _make_model_deployment, make_replica_environment, plan_for_serve
from raylm.serving.checks import check_port
from raylm.serving.engine_args import build_vllm_argv
from raylm.serving.gateway.forward import EngineReplica
from raylm.serving.plan import ServePlan, plan_server
from raylm.serving.processes import _wait_for_exit, clean_up_processes
from raylm.serving.proxy import choose_proxy, make_controller_environment, make_private, start_proxy
from raylm.serving.startup import extract_failure_reason
from tests.support.ports import free_port
from tests.support.processes import is_running

TWO_CORES = [Node({"CPU": 2.0})]
TWO_TEAMS = [
    Node({"CPU": 8, "GPU": 1}, {"team": "a"}),
    Node({"CPU": 8, "GPU": 2, "accelerator_type:L4": 1, "disk": 1}, {"team": "b"}),
]
SPANNING = {"tensor_parallel_size": 2, "distributed_executor_backend": "ray"}


def plan(nodes: list[Node] = TWO_CORES, **settings: Any) -> ServePlan:
    return plan_server(ServeConfig.model_validate(settings), nodes)


def write_model(folder: Path, *, template: bool = True, **config: object) -> str:
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps({"max_position_embeddings": 256, **config}))
    save_file({}, folder / "model.safetensors")
    (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": "x"} if template else {}))
    return str(folder)


def test_a_length_above_the_limit_is_refused(tmp_path: Path) -> None:
    model = write_model(tmp_path / "m")
    plan(model=model, max_model_len=256)
    plan(model=model, max_model_len=1024, engine={"hf_overrides": {"max_position_embeddings": 1024}})
    with pytest.raises(ConfigError, match="257 is above the model's limit of 256 tokens"):
        plan(model=model, max_model_len=257)


@pytest.mark.parametrize(
    ("config", "limit"),
    [
        ({"rope_scaling": {"type": "linear", "factor": 4.0}}, 1024),
        ({"rope_parameters": {"rope_type": "yarn", "factor": 4.0}}, 256),  # the limit includes the factor
        ({"max_position_embeddings": None, "n_positions": 512}, 512),
        ({"text_config": {"max_position_embeddings": 512}}, 512),
    ],
)
def test_the_limit_of_a_model_is_that_of_vllm(tmp_path: Path, config: dict[str, Any], limit: int) -> None:
    model = write_model(tmp_path / "m", **config)
    plan(model=model, max_model_len=limit)
    with pytest.raises(RaylmError, match=f"{limit + 1} is above the model's limit of {limit} tokens"):
        plan(model=model, max_model_len=limit + 1)


def test_surprising_settings_log_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Python code of the model runs only if it is enabled."""
    model = write_model(tmp_path / "m")
    mute = write_model(tmp_path / "mute", template=False)
    (tmp_path / "t.jinja").write_text("{{ messages }}")
    given = {"chat_template": str(tmp_path / "t.jinja")}
    for path, engine, warning in (
        (model, {}, ""),
        (mute, {}, "has no chat template"),
        (mute, given, ""),
        (model, {"trust_remote_code": False}, ""),
        (model, {"trust_remote_code": True}, "engine.trust_remote_code is set"),
    ):
        caplog.clear()
        with caplog.at_level(logging.WARNING):
            plan(model=path, engine=engine)
        assert warning in caplog.text
        assert bool(warning) == bool(caplog.text)
    words = build_vllm_argv(ServeArgs(model="m"), "m", on_cpu=True, native_bf16=True)
    assert "--trust-remote-code" not in words  # vLLM's default is off


def test_an_adapter_or_a_missing_folder_is_not_a_model(tmp_path: Path) -> None:
    (tmp_path / "adapter_config.json").write_text("{}")
    (tmp_path / "adapter_model.safetensors").write_bytes(b"")
    with pytest.raises(ModelError, match="adapter"):
        plan(model=str(tmp_path))
    with pytest.raises(ModelError, match="absent: there is no such file or folder"):
        plan(model=str(tmp_path / "absent"))


def test_a_relative_folder_is_made_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = write_model(tmp_path / "m")
    monkeypatch.chdir(tmp_path)
    found = plan(model="./m")
    assert found.models[0].args.model == model


def test_a_port_in_use_is_refused() -> None:
    port = free_port()
    with (
        socket.create_server(("127.0.0.1", port)),
        pytest.raises(ServingError, match=f"127.0.0.1:{port}: cannot listen on this address: Address already in use"),
    ):
        check_port("127.0.0.1", port)
    check_port("127.0.0.1", port)


@pytest.mark.parametrize(
    ("settings", "nodes", "message"),
    [
        ({"num_replicas": 2}, TWO_CORES, None),
        ({"num_replicas": 3}, TWO_CORES, "3 replicas need 3 CPUs, but the cluster has 2"),
        ({"num_gpus": 1}, TWO_CORES, "1 replica needs 1 GPU, but the cluster has 0"),
        ({"num_replicas": [0, 8]}, TWO_CORES, None),
        ({"engine": {"tensor_parallel_size": 8}}, [Node({"CPU": 8, "GPU": 4}), Node({"CPU": 2, "GPU": 8})], None),
        (
            {"engine": {"tensor_parallel_size": 6, "pipeline_parallel_size": 2}},
            [Node({"CPU": 8, "GPU": 4}), Node({"CPU": 2, "GPU": 8})],
            r"no room for 1 replica with 1 CPU and 12 GPUs each.*backend=ray",
        ),
        ({"num_replicas": 3}, TWO_TEAMS, None),
        ({"num_replicas": 2, "label_selector": {"team": "b"}}, TWO_TEAMS, None),
        ({"num_replicas": 3, "label_selector": {"team": "b"}}, TWO_TEAMS, "3 GPUs, but the nodes with .* have 2"),
        ({"accelerator_type": "H100"}, TWO_TEAMS, "replicas: no node matches accelerator_type=H100"),
        ({"engine": SPANNING, "placement_group_strategy": "STRICT_SPREAD"}, TWO_TEAMS, None),
        (
            {"engine": SPANNING, "num_replicas": 2, "placement_group_strategy": "STRICT_SPREAD"},
            [*TWO_TEAMS[:1], Node({"CPU": 8, "GPU": 3})],
            "4 ranks",
        ),
    ],
)
def test_replicas_must_fit_the_cluster(settings: dict[str, Any], nodes: list[Any], message: str | None) -> None:
    if message is None:
        plan(nodes, model="org/m", **settings)
        return
    with pytest.raises(ClusterError, match=message):
        plan(nodes, model="org/m", **settings)


def test_serve_can_deploy_before_the_nodes_of_the_replicas_exist(ray_cluster: Any) -> None:
    found = plan_for_serve(ServeArgs(model="org/m", num_cpus=99, num_gpus=1))
    assert found.models[0].num_gpus == 1


def test_ranks_that_are_actors_may_be_on_several_nodes() -> None:
    wide = {"tensor_parallel_size": 6, "pipeline_parallel_size": 2, "distributed_executor_backend": "ray"}
    [model] = plan(
        [Node({"CPU": 8, "GPU": 4}), Node({"CPU": 2, "GPU": 8})], model="org/m", num_cpus=3, engine=wide
    ).models
    options = _make_model_deployment(EngineReplica, model)._replica_config
    assert options.placement_group_bundles == [{"CPU": 3, "GPU": 1}, *[{"GPU": 1}] * 11]
    assert options.placement_group_strategy == "PACK"
    assert options.ray_actor_options["num_gpus"] == 0  # the ranks have them


def test_all_ranks_of_a_replica_get_its_placement() -> None:
    placement: dict[str, Any] = {"accelerator_type": "L4", "label_selector": {"team": "b"}, "resources": {"disk": 1}}
    [model] = plan(TWO_TEAMS, model="org/m", engine=SPANNING, placement_group_strategy="SPREAD", **placement).models
    options = _make_model_deployment(EngineReplica, model)._replica_config
    rank = {"GPU": 1, "accelerator_type:L4": 0.001}
    assert options.placement_group_bundles == [{"CPU": 1, "disk": 1, **rank}, rank]
    assert options.placement_group_bundle_label_selector == [{"team": "b"}] * 2
    assert options.placement_group_strategy == "SPREAD"
    assert placement.items() <= options.ray_actor_options.items()
    with pytest.raises(ConfigError, match="placement_group_strategy: applies only to replicas on GPUs with"):
        plan(TWO_TEAMS, model="org/m", placement_group_strategy="SPREAD")


@pytest.mark.parametrize(
    ("settings", "gpus"),
    [
        ({}, 1),
        ({"num_gpus": 0.5}, 0.5),
        ({"engine": {"tensor_parallel_size": 4}}, 4),
        ({"engine": {"tensor_parallel_size": 2, "pipeline_parallel_size": 3}}, 6),
        ({"engine": {"tensor_parallel_size": 2, "data_parallel_size": 4}}, 8),
        ({"engine": {"tensor_parallel_size": 2, "prefill_context_parallel_size": 2}}, 4),
    ],
)
def test_a_replica_has_a_gpu_for_each_rank_of_its_engine(settings: dict[str, Any], gpus: float) -> None:
    assert plan([Node({"CPU": 2, "GPU": 8})], model="org/m", **settings).models[0].num_gpus == gpus


def test_several_replicas_do_not_bind_to_the_same_cores() -> None:
    private = {"VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1", "VLLM_MAX_COMPLETION_PROMPTS": "2048"}
    private |= {"VLLM_MAX_N_SEQUENCES": "128", "VLLM_MEDIA_URL_ALLOW_REDIRECTS": "0"}
    assert make_replica_environment(ServeArgs(model="m"), on_cpu=False) == private
    several = make_replica_environment(ServeArgs(model="m", num_replicas=2, num_cpus=4), on_cpu=True)
    assert several["OMP_NUM_THREADS"] == "4"
    assert several["VLLM_CPU_OMP_THREADS_BIND"] == "nobind"


@pytest.mark.parametrize(
    ("gpus", "settings", "expected"),
    [
        (0, {"model": "org/m"}, True),
        (1, {"model": "org/m"}, False),
        (0, {"model": "org/m", "num_replicas": [1, 2]}, False),
        (0, {"models": [{"model": "org/m"}, {"model": "org/n"}]}, False),
    ],
)
def test_only_a_lone_cpu_replica_uses_all_cores(gpus: int, settings: dict[str, object], expected: bool) -> None:
    assert plan([Node({"CPU": 8, "GPU": gpus})], **settings).models[0].uses_all_cores is expected


def test_scaling_restarts_a_replica_only_if_its_thread_count_changes() -> None:
    nodes = [Node({"CPU": 8})]
    one, two, three = (plan(nodes, model="org/m", num_replicas=count).models[0].version for count in (1, 2, 3))
    assert one != two
    assert two == three


def test_an_engine_on_a_cpu_compiles_nothing_unless_asked_to() -> None:
    """Otherwise, vLLM compiles a function at the first request with log-probabilities, even with enforce_eager."""
    compiles = ServeArgs(model="m", engine={"enforce_eager": False})
    found = [make_replica_environment(args, on_cpu=True) for args in (ServeArgs(model="m"), compiles)]
    assert [environment.get("TORCH_COMPILE_DISABLE") for environment in found] == ["1", None]
    assert "TORCH_COMPILE_DISABLE" not in make_replica_environment(compiles, on_cpu=False)


@pytest.mark.integration
@pytest.mark.needs_vllm
def test_ngram_speculation_leaves_a_cpu_engines_thread_count_alone() -> None:
    """vLLM's n-gram proposer starts Numba's threads."""
    code = "import numba, torch; torch.get_num_threads(); numba.get_num_threads(); print(torch.get_num_threads())"
    environment = os.environ | make_replica_environment(ServeArgs(model="m"), on_cpu=True)
    assert subprocess.check_output([sys.executable, "-c", code], env=environment, text=True).strip() == "1"


@pytest.mark.parametrize(
    ("proxy", "host", "num_nodes", "expected"),
    [
        ("auto", "127.0.0.1", 1, "haproxy"),
        ("auto", "127.0.0.1", 2, "python"),
        ("auto", "0.0.0.0", 2, "haproxy"),
        ("python", "127.0.0.1", 1, "python"),
    ],
)
def test_haproxy_is_chosen_if_it_can_reach_the_replicas(proxy: str, host: str, num_nodes: int, expected: str) -> None:
    config = ServeConfig.model_validate({"model": "m", "proxy": proxy, "host": host})
    assert choose_proxy(config, num_nodes=num_nodes) == expected


@pytest.mark.slow
def test_a_proxy_that_starts_too_late_is_named(ray_cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    import ray.serve._private.api as api

    monkeypatch.setattr(api, "HTTP_PROXY_TIMEOUT", 0.001)
    with pytest.raises(ServingError, match=r"port \d+: Ray Serve's proxy did not start in time\. Free up CPUs"):
        start_proxy(ServeConfig(model="m", port=free_port()), detached=False)


def test_https_is_served_by_the_python_proxy() -> None:
    tls = {"tls_cert_file": "c", "tls_key_file": "k"}
    assert choose_proxy(ServeConfig.model_validate({"model": "m", **tls}), num_nodes=1) == "python"
    with pytest.raises(ConfigError, match="tls_cert_file needs tls_key_file, and vice versa"):
        load_config(ServeConfig, {"model": "m", "tls_cert_file": "c"})
    with pytest.raises(ConfigError, match="proxy=haproxy does not support HTTPS"):
        load_config(ServeConfig, {"model": "m", "proxy": "haproxy", **tls})


def internal_ports(environment: dict[str, str]) -> set[int]:
    return {int(value) for name, value in environment.items() if name.endswith("_PORT")}


def test_each_haproxy_has_its_own_folder_and_ports() -> None:
    """With Ray's default port for the fallback proxy, one server would respond for the other. Neither an outgoing
    connection nor a worker or replica of Ray can take these."""
    one, other = (make_controller_environment("haproxy", scratch, port=8000) for scratch in ("/tmp/a", "/tmp/b"))
    assert one["RAY_SERVE_HAPROXY_SOCKET_PATH"] == "/tmp/a/admin.sock"
    ports = internal_ports(one) | internal_ports(other)
    assert len(ports) == 8
    assert all(20000 <= port < 30000 for port in ports)
    without_haproxy = make_controller_environment("python", "/tmp/a", port=8000)
    assert "RAY_SERVE_ENABLE_HA_PROXY" not in without_haproxy
    assert not internal_ports(without_haproxy)


@pytest.mark.parametrize("chat_affinity", [True, False])
def test_chat_affinity_can_be_turned_off_without_losing_the_other_rules(chat_affinity: bool) -> None:
    rules = "".join(make_controller_environment("haproxy", "/tmp/a", port=8000, chat_affinity=chat_affinity).values())
    assert ("balance hash" in rules) == ("wait-for-body" in rules) == chat_affinity
    assert "path_end /health" in rules
    assert "no option splice-request" in rules


def test_haproxy_has_no_file_in_the_folder_that_all_users_share() -> None:
    from ray.serve._private import constants

    shared = {name for name, value in vars(constants).items() if str(value).startswith("/tmp/haproxy-serve")}
    environment = make_controller_environment("haproxy", "/tmp/a", port=8000)
    assert shared - environment.keys() == {"RAY_SERVE_HAPROXY_METRICS_SOCKET_PATH"}  # these metrics are turned off


def test_haproxy_gets_neither_a_port_in_use_nor_that_of_its_server(monkeypatch: pytest.MonkeyPatch) -> None:
    taken, own, *free = (free_port() for _ in range(6))
    with socket.create_server(("127.0.0.1", taken)):
        monkeypatch.setattr("raylm.serving.proxy._INTERNAL_PORTS", [taken, own, *free])
        assert internal_ports(make_controller_environment("haproxy", "/tmp/a", port=own)) == set(free)
        monkeypatch.setattr("raylm.serving.proxy._INTERNAL_PORTS", [taken, own, *free[:3]])
        with pytest.raises(ServingError, match="needs 4 free ports"):
            make_controller_environment("haproxy", "/tmp/a", port=own)


def test_only_the_owner_can_open_the_folder_of_the_admin_socket(tmp_path: Path) -> None:
    (tmp_path / "from-ray").mkdir(mode=0o755)
    for name in ("from-ray", "new"):
        make_private(str(tmp_path / name))
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (
            "The deployment failed to start 1 times in a row.\nTraceback\nraylm.errors.ServingError: "
            "/m: the engine did not start: ValueError: no memory\n",
            "the engine did not start: ValueError: no memory",
        ),
        ("Traceback (most recent call last):\n  File x\nImportError: no vllm\n\n", "ImportError: no vllm"),
        ("raylm.errors.ServingError: /other: any wording.\nRetrying.", "/other: any wording."),
        ("", "the deployment failed."),
    ],
)
def test_one_line_says_why_the_engine_failed(message: str, expected: str) -> None:
    assert extract_failure_reason(message, "/m") == expected


@pytest.mark.integration
def test_a_process_that_outlives_its_parent_is_ended_by_its_id() -> None:
    command = "import subprocess, sys; print(subprocess.Popen(['sleep', '60']).pid, flush=True); sys.stdin.read()"
    with clean_up_processes() as children:
        parent = subprocess.Popen(
            [sys.executable, "-c", command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert parent.stdout is not None
        orphan = psutil.Process(int(parent.stdout.readline()))
        children.record()
    assert orphan.is_running()  # its parent is still there: it is none of ours to end
    with clean_up_processes() as children:
        other = subprocess.Popen(
            [sys.executable, "-c", command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert other.stdout is not None
        late = psutil.Process(int(other.stdout.readline()))
        children.record()
        other.kill()
        other.wait()
    assert not is_running(late)
    assert orphan.is_running()
    orphan.kill()
    parent.communicate()
    other.communicate()


def test_a_draft_is_checked_and_made_absolute_before_anything_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, head = (write_model(tmp_path / name, hidden_size=8, vocab_size=5) for name in ("m", "d"))
    settings = {"model": model, "speculation": {"method": "draft_model", "model": "./d"}}
    monkeypatch.chdir(tmp_path)
    [found] = plan(**settings).models
    assert found.args.speculation is not None
    assert found.args.speculation.model == head
    (tmp_path / "d" / "config.json").write_text(json.dumps({"vocab_size": 6}))
    with pytest.raises(ModelError, match="has 6 token ids and"):
        plan(**settings)


def test_what_a_killed_process_has_started_ends_with_it() -> None:
    """For a replica and its engine."""
    command = "import subprocess, sys; from raylm.serving.processes import kill_group_at_exit; kill_group_at_exit();"
    command += "print(subprocess.Popen(['sleep', '60']).pid, flush=True); sys.stdin.read()"
    with subprocess.Popen(
        [sys.executable, "-c", command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as replica:
        assert replica.stdout is not None
        engine = psutil.Process(int(replica.stdout.readline()))
        assert engine.is_running()
        replica.kill()
    assert _wait_for_exit([engine]) == []
