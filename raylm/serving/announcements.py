"""What a starting replica tells the command that waits for it, through the cluster's key-value store."""

import logging

from raylm.cluster.ray_internals import read_from_cluster, write_to_cluster
from raylm.config.serving import ModelArgs
from raylm.engines.defaults import log_context_length
from raylm.engines.precision import SHORT_NAMES
from raylm.serving.engine_args import get_served_name
from raylm.serving.plan import ServePlan

logger = logging.getLogger(__name__)


def announce_activity(plan: ServePlan, text: str) -> None:
    """Reports a starting replica's progress to `wait_for_application`, which then restarts its timeout."""
    write_to_cluster(_make_activity_key(plan), text.encode())


def read_activity(plan: ServePlan) -> str:
    """Returns the latest text from `announce_activity`."""
    return (read_from_cluster(_make_activity_key(plan)) or b"").decode()


def _make_activity_key(plan: ServePlan) -> bytes:
    return f"activity/{plan.config.app_name}".encode()


def announce_choices(plan: ServePlan, args: ModelArgs, *, max_model_len: int, dtype: str) -> None:
    """Stores a replica's context length and its dtype, such as `float32`, for `log_choices`.

    Asking the replica would take a Serve handle, whose polling prints errors in the driver when Serve shuts down.
    """
    write_to_cluster(_make_choice_key("context-lengths", plan, args), str(max_model_len).encode())
    write_to_cluster(_make_choice_key("precisions", plan, args), SHORT_NAMES[dtype].encode())


def log_choices(plan: ServePlan) -> None:
    """Logs each engine's precision, and each context length that an engine chose automatically."""
    for model in plan.models:
        if precision := read_from_cluster(_make_choice_key("precisions", plan, model.args)):
            logger.info("%s runs in %s", model.names[0], precision.decode())
        length = read_from_cluster(_make_choice_key("context-lengths", plan, model.args))
        if length and model.args.max_model_len is None:
            log_context_length(model.names[0], int(length))


def _make_choice_key(kind: str, plan: ServePlan, args: ModelArgs) -> bytes:
    return f"{kind}/{plan.config.app_name}/{get_served_name(args)}".encode()
