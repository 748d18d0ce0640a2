"""Ray's fake autoscaler, whose nodes are processes on this machine. Their GPUs are only described.

`ray.cluster_utils.AutoscalingCluster` would do this too, but it runs `ray stop`, which ends every Ray on the machine.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from raylm.cluster import hardware
from raylm.cluster.gpus import GpuStatus
from raylm.cluster.placement import NODE_GROUP
from tests.support.ports import free_port
from tests.support.ray_head import head_node

GPUS_PER_NODE = 4
_EMPTY_LISTS = ("setup_commands", "head_setup_commands", "worker_setup_commands", "cluster_synced_files")
_PROVIDER = "ray.autoscaler._private.fake_multi_node.node_provider"


@contextmanager
def connect_to_autoscaler(folder: Path, groups: Mapping[str, int]) -> Iterator[None]:
    """Connects this process to a head without GPUs. `groups` gives each node group's maximum number of nodes."""
    import ray
    from ray._private.authentication_test_utils import reset_auth_token_state
    from ray.autoscaler._private.fake_multi_node.node_provider import FAKE_HEAD_NODE_ID

    port = free_port()
    resources = {"CPU": 8, "GPU": GPUS_PER_NODE, "object_store_memory": 10**8}
    node_types = {
        name: {"resources": resources, "labels": {NODE_GROUP: name}, "node_config": {}, "max_workers": count}
        for name, count in groups.items()
    }
    config = {
        "cluster_name": "fake",
        "provider": {
            "type": "external",  # `fake_multinode` reads a file that Ray's wheel lacks
            "module": f"{_PROVIDER}.FakeMultiNodeProvider",
            "gcs_address": f"127.0.0.1:{port}",
            "use_node_id_as_ip": True,
            "disable_node_updaters": True,
            "disable_launch_config_check": True,
        },
        "available_node_types": {"ray.head.default": {"resources": {}, "node_config": {}, "max_workers": 0}}
        | node_types,
        "head_node_type": "ray.head.default",
        "max_workers": sum(groups.values()),
        "idle_timeout_minutes": 0.1,
        "upscaling_speed": 1.0,
        **{name: [] for name in _EMPTY_LISTS},
    }
    (folder / "cluster.json").write_text(json.dumps(config))
    variables = {
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(GPUS_PER_NODE))),  # Ray refuses to declare hidden GPUs
        "RAY_FAKE_CLUSTER": "1",
        "RAY_enable_autoscaler_v2": "1",
        "RAY_CLOUD_INSTANCE_ID": FAKE_HEAD_NODE_ID,
        "RAY_OVERRIDE_NODE_ID_FOR_TESTING": FAKE_HEAD_NODE_ID,
        "RAY_enable_worker_prestart": "0",
        "RAY_prestart_worker_first_driver": "0",
        "AUTOSCALER_UPDATE_INTERVAL_S": "1",
    }
    options = [f"--autoscaling-config={folder / 'cluster.json'}", f"--labels={NODE_GROUP}=head"]
    with head_node(num_cpus=2, num_gpus=0, port=port, options=options, extra_variables=variables) as head:
        token = {name: head.environment[name] for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN")}
        try:
            with mock.patch.dict(os.environ, {**token, "RAY_ADDRESS": head.address}):
                reset_auth_token_state()
                with ray.init(runtime_env={"worker_process_setup_hook": f"{__name__}.describe_gpus"}):
                    yield
        finally:
            reset_auth_token_state()


def describe_gpus() -> None:
    """Makes a Ray worker report H100s."""
    hardware.read_visible_gpus = lambda: [GpuStatus("H100", 79 * 2**30, 79 * 2**30, (9, 0))] * GPUS_PER_NODE
