"""Checks that every node in a Ray cluster is ready to train: storage, disks, versions, network, shared memory and GPUs.

ray job submit --working-dir . -- python -m cluster.check output=s3://bucket/runs

Prints a node table, the gloo and NCCL all-reduce bandwidth, and a fix for each problem. Exits with 1 if a problem
would break a run, or 2 if the check itself can't run. Without a cluster, it checks this machine. It's safe to run on a
busy cluster, because its tasks reserve no CPUs and only use free GPUs. If the workers have scaled to zero, submit it
with `--entrypoint-num-cpus 1`, which makes the autoscaler start one.
"""

import os
import platform
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any

from packaging.requirements import Requirement

from raylm.cluster.connection import connect_to_ray
from raylm.cluster.placement import Node, can_grow, list_nodes, sum_resource
from raylm.cluster.ray_internals import read_free_resources
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import RaylmError, RunDirError, first_line, join_names, last_line
from raylm.runs.run_dir import locate_run
from raylm.storage.filesystem import get_scheme
from raylm.storage.probe import describe_missing_variables, open_probe, use_probe
from raylm.storage.urls import redact_secrets
from raylm.training.launch.nodes import choose_interface
from raylm.utils.formatting import align_columns, format_count

if TYPE_CHECKING:
    import torch
    from torch.distributed import Store

Report = dict[str, Any]
"""A node's measurements. If the node can't run tasks, the only key is `error`."""
GIB = 2**30
REPLY_S = 300
"""Seconds to wait for a node's reply, including the time to copy the working directory there."""
COLLECTIVE_S = 60
"""Seconds to wait for the rendezvous, and for each all-reduce."""
MESSAGE_BYTES = {"gloo": 16 * 2**20, "nccl": 256 * 2**20}
"""All-reduce size, large enough to measure bandwidth rather than latency."""
NUM_ROUNDS = 5
SLOW_GB_PER_SECOND = 5.0
"""The check warns if NCCL's inter-node bus bandwidth is below this. A 100 Gbit/s link carries up to 12.5 GB/s."""
HEADER = ("node", "CPUs", "GPUs", "output", "free", "/dev/shm", "network", "Python", "Ray", "PyTorch")


@dataclass(frozen=True, slots=True)
class Group:
    """The process group for an all-reduce. host, port: its store's address. node_ids: each rank's node."""

    backend: str
    host: str
    port: int
    node_ids: list[str]


@dataclass(frozen=True, slots=True)
class AllReduce:
    """The result of an all-reduce.

    Attributes:
        errors: Maps a node's name to an error from one of its ranks.
        gb_per_second: Bus bandwidth of the slowest rank, or None after an error.
        network: NCCL's name for its transport between nodes, such as IB or Socket.
    """

    backend: str
    num_ranks: int
    num_nodes: int
    errors: dict[str, str]
    gb_per_second: float | None = None
    network: str | None = None

    def __str__(self) -> str:
        ranks = f"{format_count(self.num_ranks, 'rank')} on {format_count(self.num_nodes, 'node')}"
        if self.gb_per_second is None:
            return f"{self.backend} all-reduce, {ranks}: {'failed' if self.errors else 'skipped, needs 2 ranks'}"
        network = f" over {self.network}" if self.network and self.num_nodes > 1 else ""
        return f"{self.backend} all-reduce, {ranks}: {self.gb_per_second:.2f} GB/s bus bandwidth{network}"


def main(settings: Sequence[str]) -> int:
    """Checks all nodes and returns the exit code. settings: the training run's `output` and `run.storage_path`."""
    config = load_config(TrainConfig, {"model": {"path": "any"}, "data": {"train": "any"}}, settings)
    run = locate_run(config)
    folder = run.uri or str(run.path)
    with connect_to_ray(None) as ray:
        nodes = sorted((node for node in ray.nodes() if node["Alive"]), key=lambda node: node["NodeManagerAddress"])
        faults = list(find_unchecked_workers(list_nodes()))
        reports = inspect_nodes(ray, nodes, folder)
        ranks = place_ranks(nodes, reports, read_free_resources())
        all_reduces = [run_all_reduce(ray, backend, rank_nodes) for backend, rank_nodes in ranks.items()]
    print("\n".join(align_columns([HEADER, *map(table_row, nodes, reports)])))
    print("", *all_reduces, sep="\n")
    expected = versions_of(dependencies())
    faults += [fault for pair in zip(nodes, reports, strict=True) for fault in find_faults(*pair, expected)]
    faults += [fault for all_reduce in all_reduces for fault in find_network_faults(all_reduce)]
    for is_serious, text in faults:
        print(f"\n{'fault' if is_serious else 'warning'}: {text}")
    serious = sum(is_serious for is_serious, _ in faults)
    print(f"\n{format_count(len(nodes), 'node')}, {format_count(serious, 'fault')} that would break a run.")
    return 1 if serious else 0


def run_on_nodes(
    ray: Any, nodes: Sequence[Any], function: Callable[..., Report], arguments: Sequence[Any], *, num_gpus: int = 0
) -> list[Report]:
    """Runs a function on each node at the same time. Each call gets a new process, because CUDA and NCCL read their
    environment variables only once."""
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    task = ray.remote(num_cpus=0, num_gpus=num_gpus, max_retries=0, max_calls=1)(function)
    places = [NodeAffinitySchedulingStrategy(node["NodeID"], soft=False) for node in nodes]
    replies = [
        task.options(scheduling_strategy=place).remote(*each) for place, each in zip(places, arguments, strict=True)
    ]
    ready, late = ray.wait(replies, num_returns=len(replies), timeout=REPLY_S)
    for reply in late:
        ray.cancel(reply, force=True)
    reports = []
    for reply in replies:
        try:
            reports.append(ray.get(reply) if reply in ready else {"error": f"no reply within {REPLY_S} s"})
        except ray.exceptions.RayError as error:
            reports.append({"error": last_line(error)})
    return reports


def inspect_nodes(ray: Any, nodes: Sequence[Any], folder: str) -> list[Report]:
    """Returns each node's measurements. Raises RaylmError if the driver itself can't use the folder or bucket."""
    packages = dependencies()
    try:
        with open_probe(folder) as probe:
            return run_on_nodes(ray, nodes, inspect_node, [(probe, list(os.environ), packages)] * len(nodes))
    except OSError as error:
        raise RunDirError(folder, f"cannot be written: {first_line(error)}.", "Choose another output.") from None


def inspect_node(probe: str, driver_variables: Sequence[str], packages: Sequence[str]) -> Report:
    """Returns measurements for the node it runs on."""
    import psutil
    import ray

    address = ray.util.get_node_ip_address()
    interfaces = psutil.net_if_addrs().items()
    temporary = shutil.disk_usage(tempfile.gettempdir())
    return {
        "storage": describe_storage_problem(probe, driver_variables),
        "free": shutil.disk_usage(probe).free if os.path.isdir(probe) else None,
        "tmp_used": 1 - temporary.free / temporary.total,
        "shm": shutil.disk_usage("/dev/shm").total,
        "interface": next(
            (name for name, addresses in interfaces if address in [item.address for item in addresses]), None
        ),
        "versions": versions_of(packages),
        **inspect_gpus(),
    }


def describe_storage_problem(probe: str, driver_variables: Sequence[str]) -> str | None:
    """Returns why this node can't use the output folder or bucket, and how to fix it."""
    try:
        use_probe(probe)
    except RaylmError as error:
        problem = f"output {error.problem}"
    except OSError as error:
        problem = f"output cannot be used: {first_line(error)}."
    else:
        return None
    if not get_scheme(probe):
        return f"{problem} Mount the same file system there on all nodes, with write access, or use a bucket."
    remedy = "Give this node a role or service account that can list, read, write and delete the bucket's objects."
    return redact_secrets(f"{problem} {describe_missing_variables(driver_variables)} {remedy}")


def inspect_gpus() -> Report:
    """Returns the GPU names and driver versions, and whether PyTorch can use the GPUs."""
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)  # Ray hides the GPUs from tasks that reserve none
    query = ["nvidia-smi", "--query-gpu=name,driver_version", "--format=csv,noheader"]
    addresses = subprocess.run(query, capture_output=True, text=True) if shutil.which(query[0]) else None
    names = addresses.stdout.splitlines() if addresses and addresses.returncode == 0 else []
    try:
        import torch

        works = torch.cuda.is_available() and torch.cuda.get_device_capability() >= (7, 5)  # CUDA 13's minimum
        return {"gpus": names, "cuda": torch.version.cuda, "cuda_works": works}
    except ImportError:
        return {"gpus": names, "cuda": None, "cuda_works": False}


def place_ranks(
    nodes: Sequence[Any], reports: Sequence[Report], free: dict[str, dict[str, float]]
) -> dict[str, list[Any]]:
    """Returns each rank's node, by backend. gloo gets one rank per node, and NCCL one per free GPU.

    Args:
        free: The free resources by node id.
    """
    ranks: dict[str, list[Any]] = {"gloo": []}
    for node, report in zip(nodes, reports, strict=True):
        if "error" in report:
            continue
        ranks["gloo"].append(node)
        if report["cuda_works"]:
            num_free = int(free.get(node["NodeID"], {}).get("GPU", 0))
            ranks.setdefault("nccl", []).extend([node] * num_free)
    return ranks


def run_all_reduce(ray: Any, backend: str, nodes: Sequence[Any]) -> AllReduce:
    """Runs and times an all-reduce, connected like the workers of a training run. nodes: the node of each rank."""
    node_ids = [node["NodeID"] for node in nodes]
    num_nodes = len(set(node_ids))
    if len(nodes) < 2:
        return AllReduce(backend, len(nodes), num_nodes, {})
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # silences a warning on nodes with no DNS name
    from torch.distributed import TCPStore

    host = ray.util.get_node_ip_address()
    store = TCPStore(host, 0, is_master=True, wait_for_workers=False)
    group = Group(backend, host, store.port, node_ids)
    arguments = [(group, rank) for rank in range(len(nodes))]
    replies = run_on_nodes(ray, nodes, join_group, arguments, num_gpus=1 if backend == "nccl" else 0)
    names = [node["NodeManagerHostname"] for node in nodes]
    errors = {name: reply["error"] for name, reply in zip(names, replies, strict=True) if "error" in reply}
    if errors:
        return AllReduce(backend, len(nodes), num_nodes, errors)
    gb_per_second = compute_bus_bandwidth(MESSAGE_BYTES[backend], len(nodes), max(each["seconds"] for each in replies))
    return AllReduce(backend, len(nodes), num_nodes, {}, gb_per_second, replies[0]["network"])


def compute_bus_bandwidth(num_bytes: int, world_size: int, seconds: float) -> float:
    """Returns the GB/s that each rank sends in a ring all-reduce, like `busbw` in NVIDIA's nccl-tests. Unlike the size
    divided by the time, it can be compared with the speed of a link."""
    return 2 * (world_size - 1) / world_size * num_bytes / seconds / 1e9


def join_group(group: Group, rank: int) -> Report:
    """Runs one rank of the all-reduce. Returns its time and NCCL's transport, or an error."""
    import torch
    import torch.distributed as dist

    choose_interface()
    limit = timedelta(seconds=COLLECTIVE_S)
    with tempfile.NamedTemporaryFile("r") as log:
        os.environ.update(NCCL_DEBUG="INFO", NCCL_DEBUG_FILE=log.name)  # only its log names the transport
        try:
            store = dist.TCPStore(group.host, group.port, is_master=False, timeout=limit)
            device = torch.device("cpu")
            if group.backend == "nccl":
                device = torch.device("cuda", share_gpus(store, group.node_ids, rank))
                torch.cuda.set_device(device)
            dist.init_process_group(
                group.backend, store=store, rank=rank, world_size=len(group.node_ids), timeout=limit
            )
            seconds = time_all_reduce(MESSAGE_BYTES[group.backend], device)
            dist.destroy_process_group()
        except RuntimeError as error:
            return {"error": " ".join(str(error).split())[:500].rstrip(".")}  # NCCL gives the cause on a later line
        network = re.search(r"Using network (.+)", log.read())
    return {"seconds": seconds, "network": network and network[1]}


def share_gpus(store: "Store", node_ids: Sequence[str], rank: int) -> int:
    """Makes the GPUs of all ranks on this node visible, as Ray Train does, so that NCCL can connect them directly.
    Returns the index of this rank's GPU."""
    store.set(f"gpu-{rank}", os.environ["CUDA_VISIBLE_DEVICES"])
    local_ranks = [other for other, node_id in enumerate(node_ids) if node_id == node_ids[rank]]
    os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(store.get(f"gpu-{other}").decode() for other in local_ranks)
    return local_ranks.index(rank)


def time_all_reduce(num_bytes: int, device: "torch.device") -> float:
    """Returns the median time of an all-reduce in seconds. Raises RuntimeError if a sum is wrong."""
    import torch
    import torch.distributed as dist

    world_size = dist.get_world_size()
    pattern = (torch.arange(num_bytes // 4, dtype=torch.int32, device=device) % 251).float()  # sums stay exact
    expected = world_size * pattern + sum(range(world_size))
    times = []
    for _ in range(NUM_ROUNDS):
        values = pattern + dist.get_rank()
        dist.barrier()
        start = time.perf_counter()
        dist.all_reduce(values)
        values[0].item()  # waits for the GPU
        times.append(time.perf_counter() - start)
        if not torch.equal(values, expected):
            raise RuntimeError("the sum is wrong")
    return statistics.median(times)


def dependencies() -> list[str]:
    """Returns the names of raylm's dependencies."""
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    return [Requirement(text).name for text in project["dependencies"]]


def versions_of(packages: Sequence[str]) -> dict[str, str]:
    """Returns this process's Python and package versions."""
    distributions = reversed(list(metadata.distributions()))  # as for an import, the first on the path wins
    installed = {item.name.lower().replace("_", "-"): item.version for item in distributions}
    return {"python": platform.python_version(), **{name: installed.get(name, "missing") for name in packages}}


def find_unchecked_workers(nodes: Sequence[Node]) -> Iterator[tuple[bool, str]]:
    """Yields a warning if the workers have scaled to zero, since they may not have the head's credentials."""
    if can_grow(nodes) and not sum_resource(nodes, "CPU"):
        remedy = "To start one, submit this check with `ray job submit --entrypoint-num-cpus 1`."
        yield False, f"no worker is running, so only the head was checked. {remedy}"


def find_faults(node: Any, report: Report, expected: dict[str, str]) -> Iterator[tuple[bool, str]]:
    """Yields a node's problems: whether each would break a run, and how to fix it."""
    name = node["NodeManagerHostname"]
    if "error" in report:
        yield True, f"{name} can't run tasks: {report['error']}. Submit this check as a Ray job, or restart Ray there."
        return
    if report["storage"]:
        yield True, f"{name}: {report['storage']}"
    if report["free"] is not None and report["free"] < GIB:
        yield True, f"{name}: output has less than 1 GiB free. Delete old runs, or use a larger volume."
    if report["tmp_used"] > 0.95:
        yield True, f"{name}: {tempfile.gettempdir()} is almost full, so Ray can't store data. Delete files there."
    different = [
        f"{key} {value} (driver: {expected[key]})"
        for key, value in report["versions"].items()
        if value != expected[key]
    ]
    if different:
        remedy = "Use one image for all nodes, or install requirements/*.lock on each."
        yield True, f"{name} has different versions: {join_names(different)}. {remedy}"
    if node["Resources"].get("GPU") and not report["cuda_works"]:
        remedy = "Install requirements/gpu.lock and a driver that supports its CUDA version. Use a T4 or newer GPU."
        yield True, f"{name}: PyTorch (CUDA: {report['cuda']}) cannot use the GPUs {report['gpus']}. {remedy}"
    if report["shm"] < node["Resources"].get("object_store_memory", 0):
        is_serious = node["Resources"].get("GPU", 0) > 1 and report["shm"] < GIB
        reason = "NCCL needs more for multi-GPU runs" if is_serious else "Ray will store objects on disk, which is slow"
        yield is_serious, f"{name}: /dev/shm is small; {reason}. Start the container with a larger --shm-size."


def find_network_faults(result: AllReduce) -> Iterator[tuple[bool, str]]:
    """Yields an all-reduce's problems: whether each would break a run, and how to fix it."""
    variable = f"{result.backend.upper()}_SOCKET_IFNAME"
    for name, error in result.errors.items():
        remedy = f"Allow all TCP ports between the nodes. Set {variable} if the interface in the table is wrong."
        if result.backend == "nccl":
            remedy += (
                " If gloo works, try NCCL_IB_DISABLE=1 or NCCL_P2P_DISABLE=1 on all nodes to find the faulty link."
            )
        yield True, f"{name}: the {result.backend} all-reduce failed: {error}. {remedy}"
    is_slow = result.gb_per_second is not None and result.gb_per_second < SLOW_GB_PER_SECOND
    if is_slow and result.backend == "nccl" and result.num_nodes > 1:
        if result.network == "Socket":
            remedy = (
                "It uses TCP. If the nodes have InfiniBand or RoCE, the containers need libibverbs and /dev/infiniband"
            )
        else:
            remedy = "Check the rate of each link with ibstat, and select the fast adapters with NCCL_IB_HCA"
        yield False, f"NCCL is slow between nodes, so FSDP and ZeRO will be too. {remedy} (docs/cluster.md#infiniband)."


def table_row(node: Any, report: Report) -> tuple[str, ...]:
    """Returns a node's table cells, in HEADER order."""
    resources = node["Resources"]
    cells = [node["NodeManagerHostname"], f"{resources.get('CPU', 0):g}"]
    if "error" in report:
        return (*cells, *["?"] * (len(HEADER) - len(cells)))
    versions = report["versions"]
    gpus = f"{len(report['gpus'])} x {report['gpus'][0]}" if report["gpus"] else "0"
    free = "-" if report["free"] is None else f"{report['free'] / GIB:.0f} GiB"
    states = ["fault" if report["storage"] else "ok", free, f"{report['shm'] / GIB:.1f} GiB"]
    return (*cells, gpus, *states, str(report["interface"]), versions["python"], versions["ray"], versions["torch"])


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except RaylmError as error:
        print(redact_secrets(f"error: {error}"), file=sys.stderr)
        sys.exit(2)
