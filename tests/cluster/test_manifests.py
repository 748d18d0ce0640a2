"""The files for KubeRay and `ray up`: schemas, the operator's own rules, versions, and raylm's settings in them."""

import os
import re
import runpy
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

import raylm
from raylm.cluster.placement import NODE_GROUP, Node, Placement
from raylm.cluster.ray_jobs import STOP_WAIT_VARIABLE
from raylm.cluster.waiting import ResourceWait
from raylm.config.load import load_config
from raylm.config.serving import ServeArgs, ServeConfig
from raylm.config.train import TrainConfig
from raylm.serving.plan import plan_server
from raylm.serving.proxy import make_controller_environment
from raylm.trainer.job import Resources
from raylm.training.launch.nodes import make_worker_demand, plan_resources
from tests.support.model_sizes import GIB, read_lisa_needs

ROOT = Path(__file__).parents[2]
CRDS = Path(os.environ.get("RAYLM_SHARED", "/nonexistent")) / "kuberay-crds"
"""The schemas of KubeRay 1.7.0: the files of ray-operator/config/crd/bases."""
IMAGE = f"raylm:{raylm.__version__}"
APP = "/home/raylm/app"
"""Folder of the checkout in the image."""
RAY = re.search(r"^ray==(.*)", (ROOT / "requirements/cpu.lock").read_text(), re.MULTILINE)
MACHINES = {"g6.2xlarge": (8, 32), "g6.4xlarge": (16, 64), "g2-standard-8": (8, 32), "g2-standard-16": (16, 64)}
"""Machine type with one L4 -> its CPUs and its host memory in GiB, from the providers' tables."""
RUNTIME_GIB = 3
"""Margin for the host memory of Ray's own processes, CUDA and NCCL, which the planner doesn't count."""
NODE_DISK_GB = 100 + 2 * 10
"""A machine image with NVIDIA's tools, and the container image with the GPU packages: downloaded and unpacked."""
EXPORT_GB = 8 * 6.74
"""What a node needs to export Llama 2 7B from a bucket: the base model, the fp32 weights and the export."""


def _variants() -> dict[str, Any]:
    """Returns the manifests of train.yaml and serve.yaml: as they are, with each commented option, and with the
    lines that shared_folder.yaml gives."""
    found = {}
    for name in ("train", "serve"):
        text = (ROOT / f"cluster/kuberay/{name}.yaml").read_text(encoding="utf-8")
        found[name] = yaml.safe_load(text)
        for option in re.finditer(r"^ *(# )(\w+: .*)", text, re.MULTILINE):
            with_option = text[: option.start(1)] + text[option.end(1) :]
            found[f"{name} {option[2]}"] = yaml.safe_load(with_option)
        shared = (ROOT / "cluster/kuberay/shared_folder.yaml").read_text(encoding="utf-8")
        for anchor, items in re.findall(r"(&\w+) (\[.*)", shared):
            text = text.replace(f"{anchor} []", f"{anchor} {items}")
        found[f"{name} shared"] = yaml.safe_load(text)
    return found


VARIANTS = _variants()


def _cluster(manifest: Any) -> Any:
    return manifest["spec"].get("rayClusterSpec") or manifest["spec"]["rayClusterConfig"]


def _pods(manifest: Any) -> list[Any]:
    groups = [_cluster(manifest)["headGroupSpec"], *_cluster(manifest)["workerGroupSpecs"]]
    return [group["template"]["spec"] for group in groups]


def test_the_options_are_found() -> None:
    options = [name.split()[1] for name in VARIANTS if " " in name]
    both = ["resources:", "nodeSelector:", "shared"]
    assert options == ["labels:", "labels:", *both, "gcsFaultToleranceOptions:", *both]


@pytest.mark.parametrize("name", VARIANTS)
def test_a_manifest_follows_the_rules_of_the_operator(name: str) -> None:
    """The rules of KubeRay 1.7 that its schemas do not contain (validation.go)."""
    manifest = VARIANTS[name]
    cluster = _cluster(VARIANTS[name])
    assert re.fullmatch(r"[a-z]([a-z0-9-]{0,45}[a-z0-9])?", manifest["metadata"]["name"])
    assert cluster["authOptions"] == {"mode": "token"}  # needs rayVersion
    autoscaled = cluster.get("enableInTreeAutoscaling", False)
    assert autoscaled == ("autoscalerOptions" in cluster)
    for group in cluster["workerGroupSpecs"]:
        assert autoscaled or {"minReplicas", "maxReplicas"} <= group.keys()
        assert group.get("minReplicas", 0) <= group["maxReplicas"]
    variables = {item["name"] for pod in _pods(manifest) for item in pod["containers"][0]["env"]}
    assert not any(name.startswith(("RAY_REDIS", "REDIS", "RAY_enable_autoscaler")) for name in variables)
    assert not any("restartPolicy" in pod for pod in _pods(manifest))  # for the autoscaler v2
    if manifest["kind"] == "RayJob":
        assert manifest["spec"]["shutdownAfterJobFinishes"]  # Kueue suspends jobs
        assert not {"clusterSelector", "deletionStrategy"} & manifest["spec"].keys()


@pytest.mark.parametrize("name", ["train", "serve"])
def test_versions_equal_those_of_the_project(name: str) -> None:
    assert RAY
    assert _cluster(VARIANTS[name])["rayVersion"] == RAY[1]
    assert {container["image"] for pod in _pods(VARIANTS[name]) for container in pod["containers"]} == {IMAGE}


def test_every_pod_can_pull_a_private_image_and_every_node_a_gated_model() -> None:
    nodes = [*_pods(VARIANTS["train"]), *_pods(VARIANTS["serve"])]
    for pod in [*nodes, VARIANTS["train"]["spec"]["submitterPodTemplate"]["spec"]]:
        assert pod["containers"][0]["image"] == IMAGE
        assert pod["imagePullSecrets"] == [{"name": "raylm-registry"}]
    for pod in nodes:
        [token] = [item for item in pod["containers"][0]["env"] if item["name"] == "HF_TOKEN"]
        assert token["valueFrom"]["secretKeyRef"]["optional"]


def test_the_training_uses_valid_settings_and_a_bucket() -> None:
    manifest = VARIANTS["train"]
    command, program, *words = shlex.split(manifest["spec"]["entrypoint"].replace(APP, shlex.quote(str(ROOT))))
    args = runpy.run_path(program)["parser"].parse_args(words)
    [group] = _cluster(manifest)["workerGroupSpecs"]
    assert command == "python"
    assert Path(args.data).is_file()
    assert args.num_workers == group["maxReplicas"]
    assert args.output.startswith("s3://")
    assert args.output in VARIANTS["serve"]["spec"]["serveConfigV2"]
    settings = {"model": args.model, "data": args.data, "num_workers": args.num_workers, "use_gpu": args.use_gpu}
    assert plan_resources(load_config(TrainConfig, None, settings), [Node({}, {NODE_GROUP: "headgroup"})]).use_gpu
    for pod in _pods(manifest):
        assert {"name": STOP_WAIT_VARIABLE, "value": "600"} in pod["containers"][0]["env"]


@pytest.mark.parametrize("name", ["train", "serve"])
def test_gpu_pods_scale_from_zero_and_reach_the_bucket_by_their_service_account(name: str) -> None:
    account = yaml.safe_load((ROOT / "cluster/kuberay/service_account.yaml").read_text())
    cluster = _cluster(VARIANTS[name])
    [group] = cluster["workerGroupSpecs"]
    assert cluster["enableInTreeAutoscaling"]
    assert group["minReplicas"] == 0
    pods = _pods(VARIANTS[name])
    assert [pod["containers"][0]["resources"]["limits"].get("nvidia.com/gpu") for pod in pods] == [None, 1]
    for pod in pods:
        assert pod["serviceAccountName"] == account["metadata"]["name"]
        assert not pod["volumes"]


@pytest.mark.parametrize("name", ["train shared", "serve shared"])
def test_every_pod_can_mount_the_shared_folder_instead(name: str) -> None:
    claim = yaml.safe_load((ROOT / "cluster/kuberay/shared_folder.yaml").read_text())
    assert claim["spec"]["accessModes"] == ["ReadWriteMany"]
    for pod in _pods(VARIANTS[name]):
        [volume] = pod["volumes"]
        assert volume["persistentVolumeClaim"]["claimName"] == claim["metadata"]["name"]
        assert pod["containers"][0]["volumeMounts"] == [{"name": volume["name"], "mountPath": "/shared"}]


@pytest.mark.parametrize("name", [name for name in VARIANTS if name.startswith("serve")])
def test_the_server_uses_valid_settings_and_fits_into_a_pod_also_during_an_upgrade(name: str) -> None:
    from ray.serve.schema import ServeDeploySchema

    manifest = VARIANTS[name]
    config = ServeDeploySchema.model_validate(yaml.safe_load(manifest["spec"]["serveConfigV2"]))
    [application] = config.applications
    assert application.import_path == "raylm.serving:build_app"
    args = load_config(ServeArgs, application.args)
    [group] = _cluster(manifest)["workerGroupSpecs"]
    limits = group["template"]["spec"]["containers"][0]["resources"]["limits"]
    assert args.num_cpus <= limits["cpu"]
    assert args.num_gpus == limits["nvidia.com/gpu"]
    assert args.max_replicas < group["maxReplicas"]


def test_the_production_server_asks_for_gpus_on_a_cluster_scaled_to_zero(served_model_dir: Path) -> None:
    [application] = yaml.safe_load((ROOT / "serve/production.yaml").read_text())["applications"]
    tiny = {"model": str(served_model_dir), "max_model_len": None, "api_key_file": None}
    config = load_config(ServeConfig, application["args"], tiny)
    assert plan_server(config, [Node({"CPU": 4}, {NODE_GROUP: "head"})]).models[0].num_gpus == 2


def test_every_serving_pod_has_the_variables_that_raylm_sets_itself() -> None:
    """A pod doesn't share its ports or folders, so it keeps Ray's defaults for them."""
    own = make_controller_environment("haproxy", "/private", port=8000, drains=True, chat_affinity=False)
    expected = {name: value for name, value in own.items() if not name.endswith("_PORT") and "/private" not in value}
    for pod in _pods(VARIANTS["serve"]):
        variables = pod["containers"][0]["env"]
        assert {item["name"]: item["value"] for item in variables if item["name"].startswith("RAY_SERVE_")} == expected


@pytest.mark.parametrize("name", ["aws", "gcp", "onprem"])
def test_ray_accepts_the_files_of_ray_up(name: str) -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = yaml.safe_load((ROOT / f"cluster/ray_up/{name}.yaml").read_text(encoding="utf-8"))
    validate_config(prepare_config(config))
    assert config["docker"]["image"] == IMAGE
    assert f"--env={STOP_WAIT_VARIABLE}=600" in config["docker"]["run_options"]
    assert "--env=NVIDIA_VISIBLE_DEVICES=all" in config["docker"]["run_options"]


@pytest.mark.parametrize("name", ["aws", "gcp", "onprem"])
def test_secrets_are_read_where_ray_up_puts_them(name: str) -> None:
    from ray.autoscaler.sdk import get_docker_host_mount_location

    text = (ROOT / f"cluster/ray_up/{name}.yaml").read_text(encoding="utf-8")
    config = yaml.safe_load(re.sub(r"# (?=.*registry_password$)", "", text, flags=re.MULTILINE))
    folder = get_docker_host_mount_location(config["cluster_name"])
    _, variables, password = config["file_mounts"]
    assert f"--env-file={folder}/{variables}" in config["docker"]["run_options"]
    assert config["initialization_commands"][-1].endswith(f"--password-stdin < {folder}/{password}")


def _compute_worker_gib(memory_gib: float, object_store_gib: float) -> float:
    """Returns the host memory that's left beside a full object store, before Ray kills workers at 95% of the memory."""
    return 0.95 * memory_gib - object_store_gib - RUNTIME_GIB


@pytest.mark.parametrize("name", ["aws", "gcp"])
def test_a_cloud_node_fits_lisa_7b(name: str) -> None:
    """`ray up` makes /dev/shm as large as the object store. Checkpoints go straight to the bucket."""
    from ray._private.ray_constants import DEFAULT_OBJECT_STORE_MEMORY_PROPORTION

    config = yaml.safe_load((ROOT / f"cluster/ray_up/{name}.yaml").read_text(encoding="utf-8"))
    node_type = config["available_node_types"]["gpu"]
    node = node_type["node_config"]
    if name == "aws":
        num_cpus, memory_gib = MACHINES[node["InstanceType"]]
        disk_gb = node["BlockDeviceMappings"][0]["Ebs"]["VolumeSize"]
    else:
        num_cpus, memory_gib = MACHINES[node["machineType"]]
        disk_gb = node["disks"][0]["initializeParams"]["diskSizeGb"]
    object_store_gib = DEFAULT_OBJECT_STORE_MEMORY_PROPORTION * memory_gib
    assert node_type["resources"].items() >= {"CPU": num_cpus, "GPU": 1}.items()
    assert _compute_worker_gib(memory_gib, object_store_gib) >= read_lisa_needs().host_gib
    assert disk_gb >= NODE_DISK_GB + EXPORT_GB


@pytest.mark.parametrize(("name", "identity"), [("aws", "IamInstanceProfile"), ("gcp", "serviceAccounts")])
def test_cloud_workers_scale_from_zero_and_reach_the_bucket_by_their_role(name: str, identity: str) -> None:
    """Ray only gives the head a role by default."""
    config = yaml.safe_load((ROOT / f"cluster/ray_up/{name}.yaml").read_text(encoding="utf-8"))
    workers = config["available_node_types"]["gpu"]
    assert workers["min_workers"] == 0
    assert workers["node_config"][identity]
    assert "/shared" not in str(config)


def _read_gpu_node_type(name: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Returns a template's GPU node type as Ray's autoscaler sees it."""
    if name in ("train", "serve"):
        from ray.autoscaler._private.kuberay.autoscaling_config import _node_type_from_group_spec

        [manifest] = [item for key, item in VARIANTS.items() if key.startswith(f"{name} resources:")]
        return _node_type_from_group_spec(_cluster(manifest)["workerGroupSpecs"][0], is_head=False)
    config = yaml.safe_load((ROOT / f"cluster/ray_up/{name}.yaml").read_text(encoding="utf-8"))
    if name == "aws":
        from ray.autoscaler._private.aws import node_provider as provider

        size = {"VCpuInfo": {"DefaultVCpus": 16}, "MemoryInfo": {"SizeInMiB": 2**16}}
        catalog = [
            {"InstanceType": "m7i.xlarge", **size},
            {"InstanceType": "g6.4xlarge", "GpuInfo": {"Gpus": [{"Name": "L4", "Count": 1}]}, **size},
        ]
        monkeypatch.setattr(provider, "list_ec2_instances", lambda *_: catalog)
        config = provider.AWSNodeProvider.fillout_available_node_types_resources(config)
    return config["available_node_types"]["gpu"]


@pytest.mark.parametrize("name", ["aws", "gcp", "train", "serve"])
@pytest.mark.parametrize(("accelerator_type", "num_nodes"), [(None, 2), ("L4", 2), ("H100", 0)])
def test_rays_scheduler_starts_the_nodes_that_workers_ask_for(
    name: str, accelerator_type: str | None, num_nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ray.autoscaler.v2.instance_manager.config import NodeTypeConfig
    from ray.autoscaler.v2.scheduler import ResourceDemandScheduler, SchedulingRequest
    from ray.autoscaler.v2.utils import ResourceRequestUtil
    from ray.core.generated.autoscaler_pb2 import GangResourceRequest

    node = _read_gpu_node_type(name, monkeypatch)
    worker = ResourceRequestUtil.make({"CPU": 1, "GPU": 1, **Placement(accelerator_type).bundle})
    request = SchedulingRequest(
        disable_launch_config_check=True,
        node_type_configs={"gpu": NodeTypeConfig("gpu", 0, node["max_workers"], resources=node["resources"])},
        gang_resource_requests=[GangResourceRequest(requests=[worker, worker])],
    )
    assert sum(launch.count for launch in ResourceDemandScheduler().schedule(request).to_launch) == num_nodes


def test_a_wait_for_an_undeclared_accelerator_names_the_cause() -> None:
    cluster = load_config(TrainConfig, {"model": "m", "data": "rows.jsonl", "accelerator_type": "H100"}).cluster
    error = ResourceWait(1).make_error(make_worker_demand(cluster, Resources(1, 1, True)))
    assert "declare the resource accelerator_type:H100" in str(error)


def test_a_training_pod_and_the_shared_volume_fit_lisa_7b() -> None:
    """KubeRay mounts /dev/shm itself. The object store in it counts toward the pod's memory limit."""
    needs = read_lisa_needs()
    [group] = _cluster(VARIANTS["train"])["workerGroupSpecs"]
    resources = group["template"]["spec"]["containers"][0]["resources"]
    memory_gib = int(resources["limits"]["memory"].removesuffix("Gi"))
    assert int(resources["requests"]["ephemeral-storage"].removesuffix("Gi")) * GIB >= EXPORT_GB * 1e9
    object_store_gib = int(group["rayStartParams"]["object-store-memory"]) / GIB
    assert _compute_worker_gib(memory_gib, object_store_gib) >= needs.host_gib
    storage = yaml.safe_load((ROOT / "cluster/kuberay/shared_folder.yaml").read_text())
    assert int(storage["spec"]["resources"]["requests"]["storage"].removesuffix("Gi")) >= needs.disk_gib


def _strict(schema: Any) -> Any:
    """Returns the schema of a CRD as a JSON Schema that refuses unknown keys. An API server ignores them."""
    if isinstance(schema, list):
        return [_strict(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    if schema.get("x-kubernetes-int-or-string"):
        return {"type": ["integer", "string"]}
    strict = {key: _strict(value) for key, value in schema.items() if key != "properties"}
    if "properties" in schema:
        strict["properties"] = {key: _strict(value) for key, value in schema["properties"].items()}
        strict.setdefault("additionalProperties", False)
    return strict


@pytest.mark.skipif(
    not CRDS.is_dir(), reason="set RAYLM_SHARED to a folder with kuberay-crds (CONTRIBUTING.md#real-data)"
)
@pytest.mark.parametrize("kind", ["RayJob", "RayService"])
def test_manifests_follow_the_schemas_of_kuberay(kind: str) -> None:
    import jsonschema

    crd = yaml.load((CRDS / f"ray.io_{kind.lower()}s.yaml").read_text(), yaml.CSafeLoader)
    [version] = [item for item in crd["spec"]["versions"] if item["name"] == "v1"]
    schema = _strict(version["schema"]["openAPIV3Schema"])
    schema["properties"]["metadata"] = {"type": "object"}
    validator = jsonschema.Draft202012Validator(schema)
    for name, manifest in VARIANTS.items():
        if manifest["kind"] == kind:
            assert [error.message for error in validator.iter_errors(manifest)] == [], name
