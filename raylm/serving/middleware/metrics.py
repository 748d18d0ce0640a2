"""Server metrics that Ray exports from every node: requests by status, tokens by key and model, and drift.

A scrape of `/metrics` behind a load balancer reaches only one of several replicas. Ray's metrics agents export all of
them. engines/engine_hooks.py exports vLLM's own metrics in the same way.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

_FLUSH_S = 1.0


def make_request_counter() -> Callable[[Mapping[str, Any]], None]:
    """Returns a function that counts one request, finished or refused, from its fields in the access log."""
    from ray.serve.metrics import Counter  # adds the labels application, deployment and replica

    requests = Counter("raylm_requests", "Requests by status, including refused ones.", ("status", "key"))
    tokens = Counter("raylm_tokens", "Prompt tokens and generated tokens.", ("kind", "key", "model"))

    def count(request: Mapping[str, Any]) -> None:
        key = request["key"] or ""
        requests.inc(tags={"status": str(request["status"]), "key": key})
        for kind in ("prompt", "completion"):
            if num_tokens := request[f"{kind}_tokens"]:
                tokens.inc(num_tokens, tags={"kind": kind, "key": key, "model": request["model"]})

    return count


def make_drift_counter() -> Callable[[str, str], None]:
    """Returns a function that counts one request that differs from the training, from its model and the reason.

    It must be called in the event loop. It passes the sums to Ray after a second, because each call of Ray's counter
    takes longer than the comparison of a request.
    """
    from ray.serve.metrics import Counter

    requests = Counter("raylm_drift_requests", "Chat requests that differ from the training rows.", ("model", "reason"))
    pending: defaultdict[tuple[str, str], int] = defaultdict(int)

    def flush() -> None:
        while pending:
            (model, reason), num_requests = pending.popitem()
            requests.inc(num_requests, tags={"model": model, "reason": reason})

    def count(model: str, reason: str) -> None:
        if not pending:
            asyncio.get_running_loop().call_later(_FLUSH_S, flush)
        pending[model, reason] += 1

    return count
