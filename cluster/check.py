"""Checks whether a run can use all nodes of a Ray cluster: storage, disks, versions, network, shared memory and GPUs.

ray job submit --working-dir . -- python -m cluster.check run.dir=/shared/runs

Prints a table of the nodes, and what to do for each fault. Exit code 1 if a fault would break a run, 2 if the check
itself cannot run. Without a cluster, it checks this machine. Its tasks reserve no CPU, so it works on a busy cluster.
"""

import os
import platform
import shutil
import subprocess
import sys
import tempfile
import tomllib
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from importlib import metadata
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import RaylmError, RunDirError, first_line, last_line
from raylm.runs.run_dir import locate_run_dir
from raylm.utils.cluster import connect_to_ray
from raylm.utils.filesystem import resolve_filesystem
from raylm.utils.formatting import align_columns, format_count, join_names

Report = dict[str, Any]
"""What a node has measured. It has only the key `error` if the node runs no tasks."""
GIB = 2**30
REPLY_S = 300
"""Maximum time in seconds for the reply of a node. Its first task waits for a copy of the working directory."""
CONNECT_S = 60
HEADER = ("node", "CPUs", "GPUs", "run.dir", "free", "/dev/shm", "network", "Python", "Ray", "PyTorch")


def main(settings: Sequence[str]) -> int:
    """Checks all nodes and returns the exit code. settings: `run.dir` and `run.storage_path`, as for a training."""
    config = load_config(TrainConfig, {"model": {"path": "any"}, "data": {"train": "any"}}, settings)
    folder = str(locate_run_dir(config))
    with connect_to_ray(None, num_cpus=os.cpu_count() or 1) as ray:
        nodes = sorted((node for node in ray.nodes() if node["Alive"]), key=lambda node: node["NodeManagerAddress"])
        with token_file(folder) as token:
            reports = run_on_nodes(ray, nodes, inspect_node, [(folder, token, dependencies())] * len(nodes))
        check_network(ray, nodes, reports)
    print("\n".join(align_columns([HEADER, *map(table_row, nodes, reports)])))
    expected = versions_of(dependencies())
    faults = [fault for pair in zip(nodes, reports, strict=True) for fault in find_faults(*pair, expected)]
    for is_serious, text in faults:
        print(f"\n{'fault' if is_serious else 'warning'}: {text}")
    serious = sum(is_serious for is_serious, _ in faults)
    print(f"\n{format_count(len(nodes), 'node')}, {format_count(serious, 'fault')} that would break a run.")
    return 1 if serious else 0


def run_on_nodes(
    ray: Any, nodes: Sequence[Any], function: Callable[..., Report], arguments: Sequence[Any]
) -> list[Report]:
    """Runs a function on each node at the same time."""
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    task = ray.remote(num_cpus=0, max_retries=0)(function)
    places = [NodeAffinitySchedulingStrategy(node["NodeID"], soft=False) for node in nodes]
    replies = [
        task.options(scheduling_strategy=place).remote(*each) for place, each in zip(places, arguments, strict=True)
    ]
    ready, _ = ray.wait(replies, num_returns=len(replies), timeout=REPLY_S)
    reports = []
    for reply in replies:
        try:
            reports.append(ray.get(reply) if reply in ready else {"error": f"no reply within {REPLY_S} s"})
        except ray.exceptions.RayError as error:
            reports.append({"error": last_line(error)})
    return reports


@contextmanager
def token_file(folder: str) -> Iterator[str]:
    """Writes a file with a random name into the run directory, which the nodes must find. Deletes it at the end."""
    token = f".check-{uuid.uuid4().hex}"
    try:
        system, path = resolve_filesystem(folder)
        system.create_dir(path, recursive=True)
        system.open_output_stream(f"{path}/{token}").close()
    except OSError as error:
        raise RunDirError(folder, f"cannot be written: {first_line(error)}.", "Choose another run.dir.") from None
    yield token
    system.delete_file(f"{path}/{token}")


def inspect_node(folder: str, token: str, packages: Sequence[str]) -> Report:
    """Measures a node. Runs on it."""
    import psutil
    import ray

    address = ray.util.get_node_ip_address()
    interfaces = psutil.net_if_addrs().items()
    temporary = shutil.disk_usage(tempfile.gettempdir())
    return {
        "storage": storage_problem(folder, token),
        "free": shutil.disk_usage(folder).free if Path(folder).is_dir() else None,
        "tmp_used": 1 - temporary.free / temporary.total,
        "shm": shutil.disk_usage("/dev/shm").total,
        "network": None,
        "interface": next(
            (name for name, addresses in interfaces if address in [item.address for item in addresses]), None
        ),
        "versions": versions_of(packages),
        **inspect_gpus(),
    }


def storage_problem(folder: str, token: str) -> str | None:
    """Returns why this node cannot use the run directory."""
    from pyarrow import fs

    try:
        system, path = resolve_filesystem(folder)
        if system.get_file_info(f"{path}/{token}").type == fs.FileType.NotFound:
            return "is not the folder that the driver has"
        own = f"{path}/{token}-{uuid.uuid4().hex}"
        with system.open_output_stream(own) as file:
            file.write(bytes(2**20))
        system.delete_file(own)
    except (OSError, RaylmError) as error:
        return f"cannot be used: {first_line(error)}"
    return None


def inspect_gpus() -> Report:
    """Returns the names and drivers of the GPUs, and whether PyTorch can use them."""
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)  # Ray hides the GPUs from tasks that reserve none
    query = ["nvidia-smi", "--query-gpu=name,driver_version", "--format=csv,noheader"]
    addresses = subprocess.run(query, capture_output=True, text=True) if shutil.which(query[0]) else None
    names = addresses.stdout.splitlines() if addresses and addresses.returncode == 0 else []
    try:
        import torch

        return {"gpus": names, "cuda": torch.version.cuda, "cuda_works": torch.cuda.is_available()}
    except ImportError:
        return {"gpus": names, "cuda": None, "cuda_works": False}


def check_network(ray: Any, nodes: Sequence[Any], reports: Sequence[Report]) -> None:
    """Lets all nodes add a number with gloo, as the workers of a training do. Stores errors as `network`."""
    able = [(node, report) for node, report in zip(nodes, reports, strict=True) if "error" not in report]
    if len(able) < 2:
        return
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # hides a warning for nodes without a name in DNS
    from torch.distributed import TCPStore

    host = ray.util.get_node_ip_address()
    store = TCPStore(host, 0, is_master=True, wait_for_workers=False)
    arguments = [(host, store.port, rank, len(able), report["interface"]) for rank, (_, report) in enumerate(able)]
    replies = run_on_nodes(ray, [node for node, _ in able], join_group, arguments)
    for (_, report), reply in zip(able, replies, strict=True):
        report["network"] = reply.get("error")


def join_group(host: str, port: int, rank: int, world_size: int, interface: str | None) -> Report:
    """Connects this node to all others."""
    import torch
    import torch.distributed as dist

    if interface:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
    limit = timedelta(seconds=CONNECT_S)
    try:
        store = dist.TCPStore(host, port, is_master=False, timeout=limit)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=world_size, timeout=limit)
        dist.all_reduce(torch.ones(1))
        dist.destroy_process_group()
    except RuntimeError as error:
        return {"error": first_line(error)}
    return {}


def dependencies() -> list[str]:
    """Returns the names of raylm's dependencies."""
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    return [Requirement(text).name for text in project["dependencies"]]


def versions_of(packages: Sequence[str]) -> dict[str, str]:
    """Returns the versions of Python and of the packages in this process."""
    installed = {item.name.lower().replace("_", "-"): item.version for item in metadata.distributions()}
    return {"python": platform.python_version(), **{name: installed.get(name, "missing") for name in packages}}


def find_faults(node: Any, report: Report, expected: dict[str, str]) -> Iterator[tuple[bool, str]]:
    """Yields the faults of a node: whether it would break a run, and what to do."""
    name = node["NodeManagerHostname"]
    if "error" in report:
        yield True, f"{name} runs no tasks: {report['error']}. Submit this check as a Ray job, or restart Ray there."
        return
    if report["storage"]:
        remedy = "Mount the same file system there on all nodes, with write access."
        yield True, f"{name}: run.dir {report['storage']}. {remedy}"
    if report["free"] is not None and report["free"] < GIB:
        yield True, f"{name}: run.dir has less than 1 GiB free. Delete old runs, or use a larger volume."
    if report["tmp_used"] > 0.95:
        yield True, f"{name}: {tempfile.gettempdir()} is almost full, so Ray stores no data. Delete files there."
    different = [
        f"{key} {value} (driver: {expected[key]})"
        for key, value in report["versions"].items()
        if value != expected[key]
    ]
    if different:
        remedy = "Use one image for all nodes, or install requirements/*.lock on each."
        yield True, f"{name} has other versions: {join_names(different)}. {remedy}"
    if report["network"]:
        remedy = "Allow all TCP ports between the nodes. Set GLOO_SOCKET_IFNAME if the interface is wrong."
        yield True, f"{name} cannot reach the others over {report['interface']}: {report['network']}. {remedy}"
    if node["Resources"].get("GPU") and not report["cuda_works"]:
        remedy = "Install requirements/gpu.lock and a driver that supports this version of CUDA."
        yield True, f"{name}: PyTorch (CUDA: {report['cuda']}) cannot use the GPUs {report['gpus']}. {remedy}"
    if report["shm"] < node["Resources"].get("object_store_memory", 0):
        is_serious = node["Resources"].get("GPU", 0) > 1 and report["shm"] < GIB
        reason = (
            "NCCL needs more for several GPUs" if is_serious else "Ray then stores objects on the disk, which is slow"
        )
        yield is_serious, f"{name}: /dev/shm is small; {reason}. Start the container with a larger --shm-size."


def table_row(node: Any, report: Report) -> tuple[str, ...]:
    """Returns the cells of a node, in the order of HEADER."""
    resources = node["Resources"]
    cells = [node["NodeManagerHostname"], f"{resources.get('CPU', 0):g}"]
    if "error" in report:
        return (*cells, *["?"] * (len(HEADER) - len(cells)))
    versions = report["versions"]
    gpus = f"{len(report['gpus'])} x {report['gpus'][0]}" if report["gpus"] else "0"
    free = "-" if report["free"] is None else f"{report['free'] / GIB:.0f} GiB"
    states = ["fault" if report["storage"] else "ok", free, f"{report['shm'] / GIB:.1f} GiB"]
    network = f"{report['interface']}{': fault' if report['network'] else ''}"
    return (*cells, gpus, *states, network, versions["python"], versions["ray"], versions["torch"])


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except RaylmError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
