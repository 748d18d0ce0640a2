"""Tiny SFT and DPO runs that build on each other."""

from pathlib import Path
from typing import Any

from raylm.runs.control import STOP_FILE
from raylm.training.callbacks import Callback, Run
from tests.data.support import chat, write_rows
from tests.support.conversations import PAIRS

_QUICK = {
    "training": {"max_steps": 2, "global_batch_size": 6, "check_gradients": False},
    "optimizer.learning_rate": 0.01,
    "metrics.report_to": [],
}


def configure_sft(model: Path, output: Path) -> dict[str, Any]:
    """Returns the settings of a LoRA run that trains on all 12 rows of chats.jsonl, next to its output."""
    file = output.with_name("chats.jsonl")
    if not file.exists():
        write_rows(file, [chat(question, answer) for question, answer in PAIRS[:12]])
    return {**_QUICK, "model.path": str(model), "data.train": str(file), "run.output": str(output)}


def configure_dpo(model: Path, output: Path) -> dict[str, Any]:
    """Returns the settings of a DPO run that shares no row with `configure_sft`."""
    file = output.with_name("pairs.jsonl")
    if not file.exists():
        write_rows(file, [{"prompt": f"Pick color {number}", "chosen": "red", "rejected": "no"} for number in range(6)])
    return {**configure_sft(model, output), "data.train": str(file), "objective.name": "dpo"}


class StopAtStepThree(Callback):
    """Asks the run to stop the way a signal does, so it saves a checkpoint and exports nothing."""

    def before_step(self, run: Run) -> None:
        if run.step == 2:
            (run.job.run_dir.path / STOP_FILE).touch()
