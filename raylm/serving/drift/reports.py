"""The counts of `GET /v1/drift`, and the warnings that `raylm serve` repeats in its terminal.

Ray does not send the logs of replicas to the driver (utils/cluster.py), so each replica also appends its warnings to a
file among Serve's logs. The driver sees those of the replicas on its own node.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel

from raylm.serving.middleware.access_log import encode_json_line
from raylm.utils.ray_internals import find_serve_logs

DRIFT_ROUTE = "/v1/drift"


class DriftCount(BaseModel):
    """The requests to a model or adapter that differ for one reason. message: describes the first of them."""

    model: str
    reason: str
    count: int
    message: str


class DriftListing(BaseModel):
    """The response of `GET /v1/drift`."""

    data: list[DriftCount]


def sum_counts(counts: Iterable[DriftCount]) -> DriftListing:
    """Returns the sums over several replicas, by model and reason."""
    sums: dict[tuple[str, str], DriftCount] = {}
    for entry in counts:
        total = sums.setdefault((entry.model, entry.reason), entry.model_copy(update={"count": 0}))
        total.count += entry.count
    return DriftListing(data=[sums[key] for key in sorted(sums)])


def find_warnings_file(app_name: str) -> Path:
    """Returns the file with the warnings of an application's replicas on this node. Ray must be connected."""
    return find_serve_logs() / f"drift_{app_name}.jsonl"


def find_replica_warnings_file() -> Path | None:
    """Returns the file for the warnings of this replica, or None outside of Ray Serve."""
    from ray import serve
    from ray.serve.exceptions import RayServeException

    try:
        return find_warnings_file(serve.get_replica_context().app_name)
    except RayServeException:
        return None


def append_warning(file: Path, warning: str) -> None:
    """Appends a warning to the file, if that is possible. The replica's log has it too."""
    with suppress(OSError), file.open("ab") as stream:
        stream.write(encode_json_line({"warning": warning}))
