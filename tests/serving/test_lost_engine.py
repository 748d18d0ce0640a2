"""A replica whose engine is dead exits, so that Serve replaces it. tests/serving/test_chaos.py kills real engines."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.serving.replica import ReplicaProcess


def test_the_first_request_that_finds_the_engine_dead_ends_the_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM's error handler calls its HTTP server object, which raylm replaces."""
    from vllm.entrypoints.serve.exception_handling.handlers.vllm_error import vllm_error_handler
    from vllm.v1.engine.exceptions import EngineDeadError

    ended: list[int] = []
    monkeypatch.setattr("os._exit", ended.append)
    for is_dead in (False, True):
        engine = SimpleNamespace(errored=is_dead, is_running=not is_dead, should_keep_api_server_alive=False)
        args = SimpleNamespace(log_error_stack=False)
        state = SimpleNamespace(args=args, server=ReplicaProcess(), engine_client=engine)
        request: Any = SimpleNamespace(app=SimpleNamespace(state=state))
        asyncio.run(vllm_error_handler(request, EngineDeadError()))
        assert ended == [1] * is_dead
