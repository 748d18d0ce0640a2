"""An engine that cannot start. test_upgrades.py checks how `raylm deploy` reports it."""

from pathlib import Path

from raylm.config.serving import ModelArgs
from raylm.serving.application import make_replica_environment
from tests.support.vllm_programs import VllmPrograms

REPLICA = """
import asyncio, sys
from raylm.config.serving import ServeConfig
from raylm.serving.plan import plan_server
from raylm.serving.replica import Replica
from raylm.errors import ServingError

[model] = plan_server(ServeConfig(model=sys.argv[1], kv_cache_gib=1e-6)).models
try:
    asyncio.run(Replica.__new__(Replica).start(model, None))
except ServingError as error:
    print("REASON", error)
"""


def test_a_replica_says_why_its_engine_does_not_start(
    vllm: VllmPrograms, served_model_dir: Path, tmp_path: Path
) -> None:
    """The reason is in the log of the engine's process."""
    variables = make_replica_environment(ModelArgs(model="m"), on_cpu=True)
    output = vllm.run(REPLICA, tmp_path, str(served_model_dir), **variables)
    assert f"REASON {served_model_dir}: the engine did not start: ValueError: Cannot auto-fit" in output
