"""`make bench-gpu` makes the most of its time: no failure or hang costs the other cases' results."""

import json
import subprocess
import sys
import time

import psutil
import pytest

from benchmarks.gpu.__main__ import run_case, save_case
from benchmarks.gpu.bench import Bench, CommandError, Result
from benchmarks.gpu.inference import read_cpu_results
from benchmarks.gpu.training import summarize_steps
from benchmarks.rounds import ROOT


def make_bench(folder, seconds=600):
    return Bench(folder, folder / "models", time.monotonic() + seconds, is_rehearsal=True)


def test_a_failed_case_keeps_its_results_and_shows_the_commands_error(tmp_path, capsys):
    def case(bench):
        yield Result("first", {"tokens/s": 1234.5})
        assert "first: tokens/s 1,234" in capsys.readouterr().out
        bench.run([sys.executable, "-c", "exit('no ' + 'kernel')"])

    report = tmp_path / "gpu.json"
    save_case(report, "earlier", {}, [Result("kept")])
    save_case(report, "case", {"gpu": "H200"}, list(run_case("case", case, make_bench(tmp_path))))
    assert "no kernel" in capsys.readouterr().out
    saved = json.loads(report.read_text())
    assert list(saved) == ["earlier", "case"]
    assert saved["case"]["results"]["first"] == {"tokens/s": 1234.5}
    assert "exited with 1" in saved["case"]["results"]["failed"]["error"]


def test_a_command_that_outlasts_the_deadline_is_stopped_with_its_children(tmp_path):
    with make_bench(tmp_path).start(["sh", "-c", "sleep 600 & echo $!; wait"]) as process:
        while not process.stdout.read_text():
            time.sleep(0.01)
        child = psutil.Process(int(process.stdout.read_text()))
        with pytest.raises(CommandError, match="ran out of time"):
            make_bench(tmp_path, seconds=-1).wait_for(process)
    assert not child.is_running() or child.status() == psutil.STATUS_ZOMBIE


def test_speeds_leave_out_the_warm_up():
    ends = [50, 60, 61, 62, 65]
    steps = [{"time": end, "train/tokens": 100 * number, "train/loss": 9 - number} for number, end in enumerate(ends)]
    assert summarize_steps(steps) == {"tokens/s": (300 + 400) / 4, "peak GiB": 0, "first loss": 9}


def test_the_cpus_results_come_from_the_readme():
    results = read_cpu_results()
    assert results["loss"] < results["base's loss"]
    assert results["verdict"] == "better"


@pytest.mark.slow
@pytest.mark.needs_vllm
@pytest.mark.parametrize("case", ["smollm2", "zero3"])
def test_a_cpu_rehearses_a_case(case):
    command = [sys.executable, "-m", "benchmarks.gpu", "--rehearse", case]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
