"""`raylm export`, merges and GGUF conversions, which keep the weights off a cluster's head node.

They run on the worker node with the most memory (launch/export_task.py), or in this process if there's no cluster or
the workers can't see their files. A run's stored `cluster` section is ignored, since it may describe another cluster.
"""

import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

from raylm.cluster.connection import connect_to_ray, uses_cluster
from raylm.cluster.node_calls import call_on_nodes, list_other_nodes
from raylm.config.load import load_config
from raylm.config.shared import ClusterConfig
from raylm.config.trainer import ExportConfig
from raylm.console.progress import watch_export
from raylm.console.worker_log import WorkerLog, log_to_events
from raylm.errors import ON_EVERY_NODE, RaylmError, join_names
from raylm.exporting.checkpoint import ExportResult, read_export_source, warn_about_unsaved_best
from raylm.exporting.save import check_output_folder
from raylm.reports.run_report import update_run_report
from raylm.runs.checkpoints.layout import read_meta
from raylm.runs.events import Event, Message
from raylm.runs.resolve import find_exported_step, resolve_model
from raylm.runs.run_dir import RunDir
from raylm.runs.trackers.results import send_model
from raylm.storage.absolute_paths import make_path_absolute
from raylm.storage.filesystem import as_data_error
from raylm.storage.paths import AnyPath, to_location
from raylm.storage.probe import open_probe, use_probe
from raylm.training.checks.cluster import find_missing
from raylm.training.launch.export_task import call_on_worker, run_export, wait_for_output, wait_for_worker_nodes

logger = logging.getLogger(__name__)

T = TypeVar("T")


def export_run(
    run: RunDir,
    step: int | str | None = None,
    *,
    output: AnyPath | None = None,
    trust_remote_code: bool = False,
    dtype: str | None = None,
    address: str | None = None,
) -> ExportResult:
    """Exports one of a run's checkpoints. See `raylm.export` for the settings."""
    if output:
        output = output.resolve()  # other nodes need an absolute path
        check_output_folder(output)
    if step is None:
        step = find_exported_step(run.store)
    config, checkpoint = read_export_source(run, step, trust_remote_code=trust_remote_code)
    if step == "best":
        warn_about_unsaved_best(config, run, read_meta(checkpoint))
    if dtype is not None:
        export = load_config(ExportConfig, {**dict(config.export), "dtype": dtype})
        config = config.replace({"export": export})
    config = config.replace({"cluster": ClusterConfig()})
    inputs = [config.model.path, config.lora.adapter, config.data.template, to_location(checkpoint)]
    folder = output.parent if output else run.store
    with _connect_to_workers(inputs, folder, address) as has_workers, watch_export(run.path):
        result = run_export(config, run, checkpoint, output, stays_here=not has_workers)
    if not output:
        try:
            update_run_report(run.store)
        except Exception as error:  # the report is optional, so not even a bug in it may fail the export
            logger.warning("The model was exported, but the run's report couldn't be updated: %s", error)
        send_model(run, result.step)
    return result


def run_conversion(convert: Callable[..., T], output: AnyPath, **models: str | os.PathLike[str] | None) -> T:
    """Calls `convert(output=output, **models)`, on a worker node if it can."""
    names = {key: os.fspath(model) if model else None for key, model in models.items()}
    resolved = map(resolve_model, filter(None, names.values()))  # lazily, since only a cluster needs them
    inputs = (path for model in resolved for path in (make_path_absolute(model.name), model.adapter and model.base))
    with _connect_to_workers(inputs, output.parent) as has_workers:
        if not has_workers:
            return convert(output=output, **names)
        absolute = {key: name and make_path_absolute(name) for key, name in names.items()}
        work = partial(convert, output=output.resolve(), **absolute)
        remedy = "Run the command again once the cluster has a node with more memory."
        result, events = call_on_worker(partial(_collect_log, work), ClusterConfig(), _show, remedy)
    for event in events:
        _show(event)
    wait_for_output(output)
    return result


@contextmanager
def _connect_to_workers(inputs: Iterable[str | None], folder: AnyPath, address: str | None = None) -> Iterator[bool]:
    """Yields whether there are other worker nodes, and they can read the `inputs` and write to the `folder`."""
    if not uses_cluster(address):
        yield False
        return
    files = [path for path in inputs if path and os.path.exists(path)]  # others are URIs or Hub IDs
    with connect_to_ray(address):
        workers = {node.id for node in wait_for_worker_nodes(ClusterConfig())}
        hosts = {
            node["NodeID"]: node["NodeManagerHostname"] for node in list_other_nodes() if node["NodeID"] in workers
        }
        unusable = list(find_missing(files, hosts))
        with as_data_error(folder, "written"), open_probe(folder) as probe:
            if not all(call_on_nodes(hosts, _can_use, probe).values()):
                unusable.append(str(folder))
        if unusable:
            remedy = f"Use a shared folder, or a URI with credentials for all nodes. {ON_EVERY_NODE}."
            logger.warning(
                "Working on this machine, because the workers can't use %s. %s", join_names(unusable), remedy
            )
        yield bool(hosts) and not unusable


def _can_use(probe: str) -> bool:
    try:
        use_probe(probe)
    except (RaylmError, OSError):
        return False
    return True


def _show(event: Event) -> None:
    if isinstance(event, Message):
        WorkerLog().show(event)


def _collect_log(convert: Callable[[], T]) -> tuple[T, list[Event]]:
    events: list[Event] = []
    with log_to_events(events.append, rank=0, is_driver=False):
        return convert(), events
