"""How the engine's thread starts. test_generate_stage_engine.py runs it with an engine."""

import threading
from queue import SimpleQueue

import pytest

from raylm.errors import ModelError
from raylm.inference.backends.vllm_loop import EngineLoop


def test_the_thread_that_loads_the_engine_also_runs_it() -> None:
    threads: SimpleQueue[threading.Thread] = SimpleQueue()

    def record_thread() -> None:
        threads.put(threading.current_thread())

    EngineLoop(record_thread)._commands.put(record_thread)
    loading = threads.get_nowait()
    assert threads.get() is loading


@pytest.mark.parametrize("error", [ModelError("model", "can't be loaded."), SystemExit(1)])
def test_an_error_while_loading_reaches_the_caller(error: BaseException) -> None:
    def load() -> None:
        raise error

    with pytest.raises(type(error)) as raised:
        EngineLoop(load)
    assert raised.value is error
