"""Ray's metrics only accept ASCII labels, but models, adapters and keys may be named in any script."""

from types import SimpleNamespace

import pytest

from raylm.config.serving import ServeArgs
from raylm.engines.engine_hooks import _escape_ray_labels
from raylm.serving.middleware.metrics import make_request_counter
from raylm.serving.plan import make_deployment_name
from raylm.utils.metric_labels import escape_label


def test_only_names_outside_ascii_change() -> None:
    assert escape_label("org/base:my run@1,100%") == "org/base:my run@1,100%"
    assert escape_label(escape_label("Größe")) == "Gr%C3%B6%C3%9Fe"
    names = [make_deployment_name(ServeArgs(model="org/base", name=name)) for name in ("a/b", "客", "服")]
    assert names == ["engine-a-b", "engine--E5-AE-A2", "engine--E6-9C-8D"]


def test_requests_are_counted_in_any_script(monkeypatch: pytest.MonkeyPatch) -> None:
    labels: list[dict[str, str]] = []
    counter = SimpleNamespace(inc=lambda count=1, *, tags: labels.append(tags))
    monkeypatch.setattr("ray.serve.metrics.Counter", lambda *_: counter)
    make_request_counter()({"key": "ü", "status": 200, "model": "客", "prompt_tokens": 1, "completion_tokens": 0})
    assert labels[-1] == {"kind": "prompt", "key": "%C3%BC", "model": "%E5%AE%A2"}


def test_ray_records_an_engines_metrics_in_any_script() -> None:
    wrappers = pytest.importorskip("vllm.v1.metrics.ray_wrappers")
    _escape_ray_labels()
    gauge = wrappers.RayGaugeWrapper("raylm_test", labelnames=["model_name"])
    gauge.labels("客服").set(1)
    gauge.labels(model_name="客服").set(1)
