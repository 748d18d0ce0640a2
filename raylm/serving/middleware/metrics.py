"""Server metrics that Ray exports from every node: requests by status, tokens by key and model, and vLLM's metrics.

A scrape of `/metrics` behind a load balancer reaches only one of several replicas. Ray's metrics agents export all of
them.
"""

from collections.abc import Callable, Mapping
from typing import Any


def request_counters() -> Callable[[Mapping[str, Any]], None]:
    """Returns a function that counts one request, finished or refused, from its fields in the access log."""
    from ray.util.metrics import Counter

    requests = Counter("raylm_requests", "Requests by status, including refused ones.", ("status", "key"))
    tokens = Counter("raylm_tokens", "Prompt tokens and generated tokens.", ("kind", "key", "model"))

    def count(request: Mapping[str, Any]) -> None:
        key = request["key"] or ""
        requests.inc(tags={"status": str(request["status"]), "key": key})
        for kind in ("prompt", "completion"):
            if number := request[f"{kind}_tokens"]:
                tokens.inc(number, tags={"kind": kind, "key": key, "model": request["model"]})

    return count


def export_engine_metrics(engine: Any) -> None:
    """Exports the metrics of an AsyncLLM through Ray, in addition to vLLM's own `/metrics` page.

    Must be called before the first request. In vLLM 0.32, creating a logger of either kind removes the metrics from the
    page, so the page's logger is created again, last.
    """
    from vllm.v1.metrics.loggers import PrometheusStatLogger
    from vllm.v1.metrics.ray_wrappers import RayPrometheusStatLogger

    manager = engine.logger_manager
    if manager is None:  # engine.disable_log_stats
        return
    others = [logger for logger in manager.stat_loggers if not isinstance(logger, PrometheusStatLogger)]
    kinds = (RayPrometheusStatLogger, PrometheusStatLogger)
    manager.stat_loggers = [*others, *(kind(engine.vllm_config, manager.engine_indexes) for kind in kinds)]
    manager.log_engine_initialized()
