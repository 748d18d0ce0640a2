"""The checks at the start of a replica, with a real engine."""

from pathlib import Path

from tests.support.small_updates import LORA, build_bf16_model, train_and_export
from tests.support.vllm_programs import VllmPrograms

PROGRAM = """
import asyncio
import logging
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raylm.config.serving import ModelArgs
from raylm.config.shared import RopeConfig
from raylm.errors import ModelError
from raylm.models.export.probe import read_probe
from raylm.serving.engine_check import EngineCheck
from raylm.serving.replica import Replica


async def main(run):
    logging.getLogger("ray.serve").setLevel(logging.INFO)
    logging.getLogger("ray.serve").addHandler(logging.StreamHandler(sys.stdout))
    args = ModelArgs(model=str(run / "export"), kv_cache_gib=0.1, dtype="float32")
    replica = Replica.__new__(Replica)
    await replica.__init__(args, None)
    async with replica._exit_stack:
        check = EngineCheck(replica._engine, args)
        probe = read_probe(run / "export")
        of_base = replace(probe, written=probe.base)
        with pytest.raises(ModelError, match="different weights.*verify=false"):
            await check.check_model(of_base)
        rope = RopeConfig(type="ntk", factor=2)
        for settings in ({"verify": False}, {"rope": rope}, {"engine": {"kv_cache_dtype": "fp8"}}):
            await EngineCheck(replica._engine, args.model_copy(update=settings)).check_model(of_base)
        await check.check_model(replace(of_base, written=[]))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
"""
MESSAGES = (
    "agree within",
    "because verify=false",
    "rope is set",
    "engine.kv_cache_dtype is set",
    "no log-probabilities",
)


def test_a_replica_refuses_other_weights_or_says_why_it_does_not_check(vllm: VllmPrograms, tmp_path: Path) -> None:
    base = build_bf16_model(tmp_path / "base", hidden_size=128)
    run = train_and_export(base, tmp_path / "run", *LORA, "optimizer.learning_rate=1e-4")
    log = vllm.run(PROGRAM, tmp_path, str(run))
    assert [message for message in MESSAGES if message not in log] == []
