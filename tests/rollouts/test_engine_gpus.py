"""Where engines run, on a Ray node that declares GPUs without having them."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, ray
from raylm.cluster.placement import locate_own_gpu
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.rollouts import pool

class Process:
    def __init__(self, *args, **kwargs):
        pass
    def locate(self):
        return locate_own_gpu()
    async def read_devices(self):  # for a synchronous actor, Ray would start max_concurrency threads
        return os.environ["CUDA_VISIBLE_DEVICES"]

ray.init("local", num_cpus=1, num_gpus=3, include_dashboard=False, object_store_memory=10**8)
pool.RolloutEngine = Process
workers = [ray.remote(num_cpus=0, num_gpus=1)(Process).remote() for _ in range(2)]
gpus = ray.get([worker.locate.remote() for worker in workers])
first, second = ray.get([worker.read_devices.remote() for worker in workers])
for count, shared, expected in [("auto", gpus, [first, second]), (1, gpus[::-1], [second]), ("auto", [], ["2"])]:
    settings = ["model=m", "data=d", "objective=grpo", "rewards=r.py:f", f"num_engines={count}"]
    config = load_config(TrainConfig, None, settings)
    engines = pool.start_engines(config, use_gpu=True, gpu_fraction=1, send=print, worker_gpus=shared)
    assert ray.get([actor.read_devices.remote() for actor in engines]) == expected
"""


@pytest.mark.slow
def test_each_engine_sees_only_its_workers_gpu_or_else_a_spare_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=120)
