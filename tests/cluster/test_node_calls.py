"""Calling functions on a cluster's nodes."""

import time

import pytest
import ray

from raylm.cluster.node_calls import call_on_nodes


@pytest.mark.usefixtures("ray_cluster")
def test_a_slow_node_is_awaited_and_a_lost_one_is_skipped(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.cluster.node_calls._WAIT_NOTICE_S", 0.01)
    caplog.set_level("INFO", "raylm")
    [node] = ray.nodes()
    lost = ray.NodeID.from_random().hex()
    assert call_on_nodes([node["NodeID"], lost], lambda: time.sleep(0.5)) == {node["NodeID"]: None}
    assert f"waiting for node {node['NodeManagerHostname']}" in caplog.text
    assert f"Skipping node {lost}" in caplog.text
