"""Runs trainings with the gradient check turned on."""

from pathlib import Path

from raylm.config.train import TrainConfig
from raylm.errors import ModelError
from raylm.training.planning.advice import list_overrides
from raylm.training.planning.hardware import Machines
from raylm.training.planning.plain_settings import find_plain_settings
from tests.support.gradient_faults import plant_fault, record_messages
from tests.support.machines import describe_workload
from tests.support.ranks import train_rank
from tests.trainer.support import PairRows, Rows, make_config, run_in_process

CHECK = "training.check_gradients=true"
LISA = ["training.method=lisa", "lisa.num_active_layers=1", "lisa.interval_steps=1"]
CHECKPOINTING = "training.gradient_checkpointing=true"
ZERO3 = ["training.strategy=deepspeed", "deepspeed.stage=3"]
SHARDED = {
    "fsdp": ["training.strategy=fsdp"],
    "zero3": ZERO3,
    "sequence": ["training.strategy=fsdp", "training.sequence_parallel_size=2", "model.attention=segments"],
}


def run_check(model: Path, folder: Path, *settings: str) -> list[str]:
    """Starts a run, and ends it before its first step. Returns the messages of the check."""
    rows = PairRows(4) if any("objective" in setting for setting in settings) else Rows()
    with record_messages() as messages:
        run_in_process(make_config(model, folder, *settings), rows, stop_after=0)
    return messages


def advise(model: Path, folder: Path, *settings: str) -> list[str]:
    """Returns the overrides that the driver adds to a failed check's error."""
    config = make_config(model, folder, *settings)
    workload = describe_workload(make_config(model, folder), longest=64)
    return list_overrides(find_plain_settings(config, workload, Machines(None, (), (), 2**36, use_gpu=False), config))


def train_checked(
    rank: int, world_size: int, config: TrainConfig, fault: str = "", start_from: Path | None = None
) -> list[str]:
    """Returns the messages of the check, or its error."""
    start = 1 if start_from else 0
    with plant_fault(fault, "segments"), record_messages() as messages:
        try:
            train_rank(rank, world_size, config, Rows(), start, start_from)
        except ModelError as error:
            return [str(error)]
    return messages
