"""Server metrics that Ray exports from every node: requests by status, and tokens by key and model.

A scrape of `/metrics` behind a load balancer reaches only one of several replicas. Ray's metrics agents export all of
them. engines/engine_hooks.py exports vLLM's own metrics in the same way.
"""

from collections.abc import Callable, Mapping
from typing import Any

from raylm.utils.metric_labels import escape_label


def make_request_counter() -> Callable[[Mapping[str, Any]], None]:
    """Returns a function that counts one request, finished or refused, from its fields in the access log."""
    from ray.serve.metrics import Counter  # adds the labels application, deployment and replica

    requests = Counter("raylm_requests", "Requests by status, including refused ones.", ("status", "key"))
    tokens = Counter("raylm_tokens", "Prompt tokens and generated tokens.", ("kind", "key", "model"))

    def count(request: Mapping[str, Any]) -> None:
        key = escape_label(request["key"] or "")
        requests.inc(tags={"status": str(request["status"]), "key": key})
        for kind in ("prompt", "completion"):
            if num_tokens := request[f"{kind}_tokens"]:
                tokens.inc(num_tokens, tags={"kind": kind, "key": key, "model": escape_label(request["model"])})

    return count
