"""What a run starts and imports ahead of time."""

import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil
import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.training.launch import startup
from raylm.training.launch.controller import keep_controller_ready, take_controller
from tests.support.processes import command_line
from tests.support.waiting import wait_until


def test_runs_in_two_threads_leave_the_garbage_collector_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    """As with a slow import, the second thread arrives during the first one's, and returns after it."""
    config = load_config(TrainConfig, {"model.path": "m", "data.train": "d"})
    before = gc.get_threshold()
    first_began, second_began = threading.Event(), threading.Event()

    def import_slowly(name: str) -> None:
        if first_began.is_set():
            second_began.set()
            first.result()
        else:
            first_began.set()
            second_began.wait(0.2)

    monkeypatch.setattr(startup, "import_module", import_slowly)
    with ThreadPoolExecutor(1) as thread:
        first = thread.submit(startup.import_model_code, config, owns_process=False)
        first_began.wait()
        startup.import_model_code(config, owns_process=False)
    after = gc.get_threshold()
    gc.set_threshold(*before)
    assert after == before


@pytest.mark.slow
def test_a_controller_that_is_lost_while_it_waits_is_replaced(ray_cluster: Any) -> None:
    def find_controllers() -> set[psutil.Process]:
        processes = psutil.Process().children(recursive=True)
        return {process for process in processes if command_line(process).startswith("ray::TrainController")}

    earlier = find_controllers()
    with keep_controller_ready():
        [waiting] = wait_until(lambda: find_controllers() - earlier, "the controller has started")
        waiting.kill()
        controller = take_controller()
    assert ray_cluster.get(controller.__ray_ready__.remote())
