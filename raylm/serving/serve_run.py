"""Makes Ray's `serve run IMPORT_PATH` choose its cluster as raylm's commands do, and spare existing applications."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager

import click

from raylm.cluster.connection import connect_to_ray, is_connected
from raylm.cluster.discovery import ADDRESS_VARIABLE, LOCAL, LOCAL_REMEDY, find_cluster
from raylm.errors import ServingError
from raylm.serving.other_applications import describe_application
from raylm.serving.status import list_applications

logger = logging.getLogger(__name__)


@contextmanager
def connect_for_serve_run() -> Iterator[None]:
    """Connects to the cluster that `serve run` is about to deploy to. Does nothing outside of `serve run`.

    Raises:
        ClusterError: The cluster can't be reached.
        ServingError: The cluster already has applications. As of Ray 2.61, `serve run` deletes them all on Ctrl-C and
            on any error.
    """
    context = click.get_current_context(silent=True)
    # With --reload, the application is built again while it's running.
    if context is None or context.command_path != "serve run" or is_connected():
        yield
        return
    address = context.params["address"]
    cluster = find_cluster(address)
    if cluster is None:
        os.environ[ADDRESS_VARIABLE] = LOCAL  # keeps the command's own `ray.init` from using a stale address
        yield
        return
    with connect_to_ray(address):
        os.environ[ADDRESS_VARIABLE] = cluster
        if names := list(list_applications()):
            problem = f"would delete the {describe_application(names[0])} when it stops."
            remedy = f"Use raylm serve or raylm deploy, which can share a cluster. {LOCAL_REMEDY}"
            raise ServingError("serve run", problem, remedy)
        logger.warning(
            "When serve run stops, it also deletes any application deployed to this cluster in the meantime. "
            "On a shared cluster, use raylm serve or raylm deploy."
        )
        yield
