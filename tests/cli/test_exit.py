"""How an interrupted command's process ends, as a shell or a container sees it."""

import shlex
import signal
import subprocess
import sys
from importlib.metadata import entry_points
from pathlib import Path

import pytest

from raylm.cli import run_and_exit

PROGRAM = """
import atexit, os, runpy, signal, sys, time
from raylm.cli import training

def run(*arguments, **options):
    training.unclosed = open("unclosed", "w")
    training.unclosed.write("flushed")
    atexit.register(print, "cleaned up")
    {ending}
    time.sleep(60)

training.start_or_resume_sweep = run
sys.argv[1:] = ["sweep", "sweep.yaml"]
runpy.run_module("raylm.cli", run_name="__main__")
"""


def make_command(ending: str) -> list[str]:
    return [sys.executable, "-c", PROGRAM.format(ending=ending)]


def run(command: list[str], folder: Path) -> subprocess.CompletedProcess[str]:
    """Runs a command as a terminal would, even if the tests run in the background, where Ctrl-C is ignored."""
    in_foreground = ["env", "--default-signal=INT", *command]
    return subprocess.run(in_foreground, cwd=folder, capture_output=True, text=True, process_group=0)


@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("signal.raise_signal(signal.SIGINT)", -signal.SIGINT),
        ("signal.raise_signal(signal.SIGTERM)", -signal.SIGTERM),
        ("sys.exit(143)", -signal.SIGTERM),  # as a server does
        ("sys.exit(2)", 2),
    ],
)
def test_a_command_dies_of_its_signal_after_cleanup_and_flushing(ending: str, status: int, tmp_path: Path) -> None:
    done = run(make_command(ending), tmp_path)
    assert done.returncode == status, done.stderr
    assert done.stdout == "cleaned up\n"
    assert (tmp_path / "unclosed").read_text() == "flushed"
    assert "Traceback" not in done.stderr


def test_a_second_ctrl_c_only_interrupts_one_part_of_the_cleanup(tmp_path: Path) -> None:
    done = run(make_command("atexit.register(signal.raise_signal, 2); signal.raise_signal(2)"), tmp_path)
    assert done.returncode == -signal.SIGINT
    assert (tmp_path / "unclosed").read_text() == "flushed"


def test_ctrl_c_stops_a_shell_loop(tmp_path: Path) -> None:
    command = shlex.join(make_command("os.killpg(0, signal.SIGINT)"))
    done = run(["bash", "-c", f"for seed in 1 2; do {command}; done"], tmp_path)
    assert done.returncode == -signal.SIGINT
    assert done.stdout == "cleaned up\n"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_pid_1_keeps_its_exit_code(number: int, tmp_path: Path) -> None:
    container = ["unshare", "--map-root-user", "--pid", "--fork"]
    if run([*container, "true"], tmp_path).returncode:
        pytest.skip("this user can't create a PID namespace")
    assert run([*container, *make_command(f"signal.raise_signal({number})")], tmp_path).returncode == 128 + number


def test_the_installed_command_ends_in_the_same_way() -> None:
    assert entry_points(group="console_scripts")["raylm"].load() is run_and_exit
