"""A run from its settings to its result, which launcher it gets, and when it starts Ray."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raylm.errors import CheckpointError
from raylm.runs.attempts import read_attempts
from raylm.runs.control import REQUESTED
from raylm.runs.metrics import read_metrics
from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir
from raylm.training.callbacks import Callback, Run
from raylm.training.launch.in_process import fits_in_process
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.in_process import train
from tests.trainer.support import make_config, read_stop_reason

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


@pytest.mark.slow
@pytest.mark.usefixtures("ray_dir")
def test_the_command_starts_ray_only_for_data_that_needs_it_and_exits_cleanly(
    tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path
) -> None:
    command = [sys.executable, "-m", "raylm.cli", "train", str(TINY), f"model.path={tiny_model_dir}"]
    command += [f"data.train={write_dataset(PAIRS * 4)}", "data.cache=false"]
    environment = {name: value for name, value in os.environ.items() if name != "RAYLM_OWN_RAY"}
    (tmp_path / "unclosed.py").write_text(UNCLOSED_LOG)
    losses = []
    for piece_bytes, starts_ray, callback in [(2**21, False, f"{tmp_path}/unclosed.py:Log"), (512, True, "")]:
        run_dir = tmp_path / str(piece_bytes)
        settings = [f"data.piece_bytes={piece_bytes}", f"output={run_dir}", f"training.callbacks=[{callback}]"]
        done = subprocess.run([*command, *settings], env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert ("starting a local Ray" in done.stderr) == starts_ray
        assert "leaked" not in done.stderr
        losses.append([line["train/loss"] for line in read_metrics(run_dir)])
    assert losses[0] == losses[1] != []
    assert (tmp_path / "unclosed.py.log").read_text() == "started"


class Interrupts(Callback):
    def before_step(self, run: Run) -> None:
        if run.step == 1:
            assert signal.getsignal(signal.SIGINT) is not signal.default_int_handler, "it would end pytest"
            signal.raise_signal(signal.SIGINT)


def test_an_interrupted_run_continues_to_its_export_and_is_then_finished(
    tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path
) -> None:
    run_dir = tmp_path / "run"
    data = [f"data.train={write_dataset(PAIRS[:8])}", f"data.eval={write_dataset(PAIRS[8:10], 'eval.json')}"]
    settings = ["num_epochs=1", "global_batch_size=2", "schedule=linear", "export.enabled=true", "resume=auto"]
    config = make_config(tiny_model_dir, run_dir, *data, *settings)

    first = train(config, callbacks=[Interrupts()])
    assert (first.steps, first.stopped, first.signal, first.export_dir) == (2, REQUESTED, signal.SIGINT, None)
    with pytest.raises(CheckpointError, match=r"run\.seed"):
        train(config, ["run.seed=1"])

    second = train(config, ["learning_rate=0.1"])
    assert (second.steps, second.stopped, second.exported_step) == (4, None, 4)
    assert second.export_dir == str(run_dir / "export")
    assert "eval/loss" in second.metrics
    rates = [line["train/learning_rate"] for line in read_metrics(run_dir) if "train/loss" in line]
    assert rates == pytest.approx([0.01, 0.0075, 0.05, 0.025])
    trained = read_trained_rows(RunDir(run_dir))
    assert trained["step"].tolist() == [1, 1, 2, 2, 3, 3, 4, 4]
    assert sorted(trained["row"]["index"]) == list(range(8))
    assert list(run_dir.rglob("events.out.tfevents.*"))
    assert read_stop_reason(run_dir) is None

    assert train(config, ["learning_rate=0.1"]).metrics == second.metrics
    with pytest.raises(CheckpointError, match=r"optimizer\.learning_rate"):
        train(config, ["learning_rate=0.2"])
    assert [attempt.first_step for attempt in read_attempts(run_dir)] == [0, 2]
