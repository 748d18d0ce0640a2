"""The saved rollouts are the ones that the model learned from."""

from pathlib import Path

import pyarrow as pa
from pyarrow import feather

from raylm.rollouts.records import save_rollouts, set_rollouts_aside


def test_each_resume_moves_the_rollouts_after_its_checkpoint_to_a_new_folder(tmp_path: Path) -> None:
    folder = tmp_path / "rollouts"
    for step in range(3):
        save_rollouts(folder, step, pa.table({"step": [step]}))
    for first_step in (3, 2, 1):
        set_rollouts_aside(folder, first_step)
    steps = {file.parent.name: feather.read_table(file)["step"].to_pylist() for file in folder.rglob("*.feather")}
    assert steps == {"rollouts": [0], "stale-1": [2], "stale-2": [1]}
