"""Checks that the workers' nodes have the right devices, packages and files."""

import os
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from importlib import metadata
from itertools import chain
from pathlib import Path

from raylm.cluster.connection import is_connected
from raylm.cluster.node_calls import call_on_nodes, list_other_nodes
from raylm.cluster.placement import (
    list_nodes,
)
from raylm.config.base import Mark
from raylm.config.names import read_marked
from raylm.config.train import TrainConfig
from raylm.data.files.readers import find_readable_files
from raylm.errors import ClusterError, RaylmError, join_names
from raylm.runs.run_dir import RunDir, locate_run
from raylm.storage.filesystem import ARROW_SCHEMES, get_scheme
from raylm.storage.probe import describe_missing_variables, open_probe, use_probe
from raylm.trainer.job import Resources
from raylm.training.launch.nodes import list_rollout_demands, make_unshared_error
from raylm.training.resume.fingerprint import list_code_files


def check_cluster(config: TrainConfig, run: RunDir, resources: Resources) -> None:
    """Raises RaylmError if a worker would fail on one of the nodes that it may be placed on."""
    check_device(config, on_gpu=resources.use_gpu)
    if not is_connected():
        return
    hosts = _find_hosts(config, resources)
    check_nodes(config, hosts)
    # Nodes that join later are checked by their workers.
    if not run.uri:
        unshared = find_missing([str(run.attempt_marker)], hosts, os.W_OK)
        if unshared:
            raise make_unshared_error(run, unshared[str(run.attempt_marker)])
    _check_files(list_worker_inputs(config), hosts)


def check_trial_nodes(configs: Sequence[TrainConfig], resources: Resources, scratch: Path) -> None:
    """Like `check_cluster`, but for a sweep's trials. In a folder, they also read small datasets on their own nodes.

    Args:
        scratch: A new folder in the sweep's `output`.
    """
    is_stored = bool(locate_run(configs[0]).uri)
    files = []
    for config in configs:
        check_device(config, on_gpu=resources.use_gpu)
        sources = () if is_stored else (*config.data.train, *config.data.eval)
        files += [*list_worker_inputs(config), *(source.path for source in sources if os.path.exists(source.path))]
    hosts = _find_hosts(configs[0], resources)
    check_nodes(configs[0], hosts)
    for hostnames in find_missing([] if is_stored else [str(scratch)], hosts, os.W_OK).values():
        problem = f"{scratch.parent} is not the same folder on {join_names(hostnames)}, or is read-only there."
        raise ClusterError(
            "output", problem, "Set it to a folder that all nodes share, or to a URI such as s3://bucket/sweep."
        )
    _check_files(files, hosts)


def _find_hosts(config: TrainConfig, resources: Resources) -> dict[str, str]:
    """Returns the host names, by node id, of the other nodes that may run this run's processes."""
    nodes = list_nodes()
    used = {node.id for node in config.cluster.placement.select(nodes) if node.count_slots(resources.per_worker)}
    for demand in list_rollout_demands(config, resources):
        if demand.placement.selects_nodes:
            used |= {node.id for node in demand.placement.select(nodes) if node.count_slots(demand.resources)}
    return {node["NodeID"]: node["NodeManagerHostname"] for node in list_other_nodes() if node["NodeID"] in used}


def _check_files(files: Sequence[str], hosts: Mapping[str, str]) -> None:
    for file, hostnames in find_missing(files, hosts).items():
        remedy = "Copy it to a folder that all nodes share."
        raise ClusterError(file, f"does not exist on {join_names(hostnames)}, or cannot be read there.", remedy)


def check_device(config: TrainConfig, *, on_gpu: bool) -> None:
    """Raises RaylmError if the workers' devices don't support a setting."""
    from raylm.models.attention.packed import check_attention
    from raylm.utils.device import check_fp16

    check_attention(config.model.attention, on_gpu=on_gpu)
    if config.training.precision == "fp16":
        check_fp16(on_gpu=on_gpu)


def check_nodes(config: TrainConfig, hosts: Mapping[str, str]) -> None:
    """Raises ClusterError if a node's versions differ from the driver's, or it can't use the run's object storage."""
    uri = locate_run(config).uri
    sources = (*config.data.train, *config.data.eval)
    urls = [source.path for source in sources if get_scheme(source.path) in ARROW_SCHEMES]
    variables = list(os.environ)

    def list_versions() -> set[str]:  # a nested function, because Ray sends its code, even to nodes without raylm
        packages = ((package.name, package.version.partition("+")[0]) for package in metadata.distributions())
        return {f"{name} {version}" for name, version in packages if name in ("raylm", "torch", "ray")}

    def describe_storage_problem(probe: str | None) -> str:
        try:
            if probe:
                use_probe(probe)
            for url in urls:
                find_readable_files(url, "data.train")
        except RaylmError as error:
            return f"{error.where}: {error.problem} {describe_missing_variables(variables)}"
        return ""

    driver_versions = list_versions()
    nodes = call_on_nodes(hosts, list_versions).items()
    mismatches = [
        f"{hosts[node]} has {join_names(sorted(node_versions))}"
        for node, node_versions in nodes
        if node_versions - driver_versions
    ]
    if mismatches:
        problem = f"the driver has {join_names(sorted(driver_versions))}."
        raise ClusterError("; ".join(mismatches), problem, "Use the same versions.")
    if not uri and not urls:
        return
    with open_probe(uri) if uri and hosts else nullcontext() as probe:
        problems = call_on_nodes(hosts, describe_storage_problem, probe)
    for node, problem in problems.items():
        if problem:
            raise ClusterError(hosts[node], problem, "Set the credentials on each node before starting Ray.")


def find_missing(files: Sequence[str], hosts: Mapping[str, str], mode: int = os.R_OK) -> dict[str, list[str]]:
    """Returns the files that some nodes can't read, each with those nodes' host names.

    Args:
        hosts: Host names by node id.
        mode: Pass os.W_OK to check write access instead.
    """
    missing = call_on_nodes(hosts, lambda: [file for file in files if not os.access(file, mode)])
    names = {file: sorted(hosts[node] for node, absent in missing.items() if file in absent) for file in files}
    return {file: hostnames for file, hostnames in names.items() if hostnames}


def list_worker_inputs(config: TrainConfig) -> list[str]:
    """Returns the local files and folders that every node must be able to read. The driver reads small datasets."""
    sources = []
    for datasets in (config.data.train, config.data.eval):
        paths = [source.path for source in datasets]
        is_small = all(map(os.path.isfile, paths)) and sum(map(os.path.getsize, paths)) <= config.data.piece_bytes
        if not is_small:
            sources += paths
    inputs = chain(*read_marked(config, Mark.MODEL | Mark.PATH | Mark.CHECKPOINT).values())
    code = map(str, list_code_files(config))
    yaml_files = filter(os.path.isfile, chain(*read_marked(config, Mark.YAML).values()))
    paths = [os.path.abspath(os.path.expanduser(name)) for name in (*inputs, *sources, *code, *yaml_files)]
    return [path for path in paths if os.path.exists(path)]  # others are URLs, Hub IDs or patterns
