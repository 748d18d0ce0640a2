"""raylm refuses to run once per GPU. tests/cluster/test_slurm.py checks the same with a real srun."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import raylm
from raylm.cli import main
from raylm.errors import ClusterError

TWO_TASKS = {"SLURM_NTASKS": "2", "SLURM_STEP_NUM_TASKS": "2"}


@pytest.mark.parametrize(
    ("variables", "launcher"),
    [
        ({"TORCHELASTIC_RUN_ID": "none"}, "torchrun"),
        ({"TORCHELASTIC_RUN_ID": "none", "ACCELERATE_DYNAMO_USE_FULLGRAPH": "False"}, "accelerate launch"),
        ({"CROSS_RANK": "0"}, "deepspeed"),
        (TWO_TASKS, "srun"),
        pytest.param({"SLURM_NTASKS": "8"}, None, id="batch script"),
        pytest.param({"SLURM_NTASKS": "8", "SLURM_STEP_NUM_TASKS": "1"}, None, id="one task"),
        pytest.param({**TWO_TASKS, "SLURM_PTY_PORT": "4000"}, None, id="interactive shell"),
        pytest.param({**TWO_TASKS, "RAY_RAYLET_PID": "7"}, None, id="job or trial on a node that srun started"),
        pytest.param({"RANK": "0", "WORLD_SIZE": "2", "ACCELERATE_USE_CPU": "1"}, None, id="platform"),
    ],
)
def test_a_command_is_refused_only_under_a_launcher(
    variables: dict[str, str], launcher: str | None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert main(["config", "explain", "seed"]) == (2 if launcher else 0)
    if launcher:
        assert capsys.readouterr().err.startswith(f"error: {launcher}: ")


def test_a_script_is_refused_before_it_writes_anything(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ClusterError, match=r"^torchrun: "):
        raylm.train("org/model", data=[{"text": "hello"}])
    with pytest.raises(ClusterError, match=r"^torchrun: "):
        raylm.sweep("org/model", data=[{"text": "hello"}], space={"learning_rate": [1e-4, 1e-3]})
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "module"), [("torchrun", "torch.distributed.run"), ("accelerate launch", "accelerate.commands.launch")]
)
def test_the_real_launchers_are_recognized(launcher: str, module: str) -> None:
    command = [sys.executable, "-m", module, "--module", "raylm.cli", "train", "org/model", "--json"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode
    assert json.loads(done.stdout)["error"]["where"] == launcher
