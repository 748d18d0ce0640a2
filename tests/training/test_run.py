"""Which launcher a run gets, and when it starts Ray."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raylm.runs.metrics import read_metrics
from raylm.training.launch.in_process import fits_in_process
from tests.support.conversations import PAIRS, WriteDataset
from tests.training.support import make_config

TINY = Path(__file__).parents[2] / "examples/tiny.yaml"
UNCLOSED_LOG = """
import raylm

class Log(raylm.Callback):
    file = open(__file__ + ".log", "a")

    def start(self, run):
        self.file.write("started")
"""


@pytest.mark.parametrize(
    ("setting", "num_gpus", "fits"),
    [
        ("training.method=lisa", 0, True),
        ("training.method=lisa", 1, False),
        ("cluster.use_gpu=false", 1, True),
        ("cluster.use_gpu=true", 0, False),
        ("cluster.num_workers=2", 0, False),
        ("training.strategy=deepspeed", 0, False),
        ("cluster.address=local", 0, True),
        ("cluster.address=head:6379", 0, False),
        ("cluster.label_selector={zone: a}", 0, False),
    ],
)
def test_only_a_single_local_cpu_worker_is_a_plain_call(
    setting: str, num_gpus: int, fits: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAYLM_OWN_RAY", raising=False)
    monkeypatch.setattr("raylm.cluster.connection.is_connected", lambda: False)
    monkeypatch.setattr("raylm.cluster.nodes.count_usable_gpus", lambda: num_gpus)
    assert fits_in_process(make_config(tmp_path, tmp_path, setting)) == fits


@pytest.mark.integration
@pytest.mark.usefixtures("ray_dir")
def test_the_command_starts_ray_only_for_data_that_needs_it_and_exits_cleanly(
    tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path
) -> None:
    command = [sys.executable, "-m", "raylm.cli", "train", str(TINY), f"model.path={tiny_model_dir}"]
    command += [f"data.train={write_dataset(PAIRS * 4)}", "data.cache=false"]
    environment = {name: value for name, value in os.environ.items() if name != "RAYLM_OWN_RAY"}
    (tmp_path / "unclosed.py").write_text(UNCLOSED_LOG)
    losses = []
    for piece_bytes, starts_ray, callback in [(2**21, False, f"{tmp_path}/unclosed.py:Log"), (2048, True, "")]:
        run_dir = tmp_path / str(piece_bytes)
        settings = [f"data.piece_bytes={piece_bytes}", f"output={run_dir}", f"training.callbacks=[{callback}]"]
        done = subprocess.run([*command, *settings], env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert ("starting a local Ray" in done.stderr) == starts_ray
        assert "leaked" not in done.stderr
        losses.append([line["train/loss"] for line in read_metrics(run_dir)])
    assert losses[0] == losses[1] != []
    assert (tmp_path / "unclosed.py.log").read_text() == "started"
