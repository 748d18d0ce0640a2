"""The command line. Commands that need heavy packages run in the test process, which has already imported them."""

import dataclasses
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raylm.cli import main
from raylm.errors import RaylmError
from raylm.tuning.results import SweepResult

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]


def raylm(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raylm.cli", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=300, cwd=ROOT)


Run = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def run_here(capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs a command like `raylm`, but in this process."""

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        capsys.readouterr()
        try:
            code = main(arguments)
        except SystemExit as end:  # --help, or a usage error
            code = end.code
        return subprocess.CompletedProcess(arguments, code, *capsys.readouterr())

    return run


@pytest.fixture
def config(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> Path:
    data = write_dataset([("hello", "yes"), ("who are you?", "the answer")])
    path = tmp_path / "c.yaml"
    path.write_text(f"model: {{path: {tiny_model_dir}}}\ndata: {{train: {data}, max_seq_len: 64}}\n")
    return path


def test_version_and_help(run_here: Run) -> None:
    assert raylm("--version").stdout == "raylm 0.11.0\n"
    for command in (
        [],
        ["train"],
        ["plan"],
        ["sweep"],
        ["serve"],
        ["chat"],
        ["generate"],
        ["evaluate"],
        ["data", "preview"],
        ["config", "show"],
        ["vocab", "extend"],
        ["adapter", "merge"],
        ["runs"],
        ["report"],
    ):
        done = run_here(*command, "--help")
        assert done.returncode == 0
        assert done.stdout.startswith("example: raylm")
    assert re.search(r"common settings.* judge ", run_here("evaluate", "--help").stdout, re.DOTALL)


def test_config_show_resolves_and_is_json_on_request(config: Path, run_here: Run) -> None:
    done = run_here("config", "show", str(config), "training.num_epochs=3", "--json")
    assert json.loads(done.stdout)["training"]["num_epochs"] == 3
    assert "learning_rate: auto" in run_here("config", "show", str(config)).stdout


def test_a_users_fault_is_one_line_and_exit_code_2(config: Path, run_here: Run, tmp_path: Path) -> None:
    done = raylm("train", str(config), "optimizer.learnin_rate=1")
    assert done.returncode == 2
    assert done.stderr == (
        f"error: {config}: unknown key optimizer.learnin_rate. Did you mean optimizer.learning_rate?\n"
    )
    assert run_here("train").returncode == 2
    assert "unknown value 'trian'. Did you mean train?" in run_here("trian", str(config)).stderr
    assert "unknown value 'checkpoints'" in run_here("checkpoints", "runs/a").stderr
    assert "bogus: is not a setting of raylm config show." in run_here("config", "show", str(config), "--bogus").stderr
    nested = run_here("config", "show", str(config), "--json", "data.train=[{path: a.json, wieght: 2}]")
    assert nested.stderr == f"error: {config}: unknown key data.train.0.wieght. Did you mean weight?\n"
    absent = run_here("train", str(config), "data.train=absent.json", f"output={tmp_path}/run")
    assert absent.returncode == 2
    assert absent.stderr.splitlines()[-1].startswith("error: absent.json: there is no such file or folder.")


def test_the_worker_in_the_driver_has_the_variables_of_other_workers(
    config: Path, run_here: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def report(*_: object, **__: object) -> None:
        raise RaylmError("OMP_WAIT_POLICY", os.environ["OMP_WAIT_POLICY"])

    monkeypatch.delenv("OMP_WAIT_POLICY")
    monkeypatch.setattr("raylm.training.run.run_training", report)
    assert run_here("train", str(config)).stderr == "error: OMP_WAIT_POLICY: PASSIVE\n"


def test_a_full_disk_is_no_bug(config: Path, run_here: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.training.run.run_training", lambda *_, **__: Path("/dev/full").write_text("metrics"))
    done = run_here("train", str(config))
    assert done.returncode == 2
    assert done.stderr == "error: No space left on device. Free up disk space and rerun the command.\n"


def test_a_reader_that_ends_first_is_no_bug() -> None:
    """As in `raylm optim list | head -1`."""
    command = [sys.executable, "-m", "raylm.cli", "optim", "list"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout
        assert process.stderr
        process.stdout.close()
        assert process.stderr.read() == ""
    assert process.returncode == 128 + signal.SIGPIPE


def test_a_wrong_step_gets_a_message_about_steps(run_here: Run) -> None:
    assert run_here("export", "runs/a", "--step", "foo").stderr.endswith(
        "--step: 'foo' is not a number, best or last.\n"
    )


def test_a_sweep_without_a_result_is_no_success(run_here: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    values = {field.name: None for field in dataclasses.fields(SweepResult)}
    result = SweepResult(**{**values, "results": "results.csv", "states": {"failed": 2}})
    monkeypatch.setattr("raylm.cli.training.start_or_resume_sweep", lambda *_, **__: result)
    for output in ([], ["--json"]):
        done = run_here("sweep", "s.yaml", *output)
        assert done.returncode == 2
        assert "error: all trials failed. See results.csv for details." in done.stderr


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"signal": 2}, 130),
        ({"signal": 15, "states": {"failed": 1, "unfinished": 1}}, 143),
        ({"export_failed": True}, 3),
        ({"is_cut_short": True}, 3),
        ({}, 0),
    ],
)
def test_an_incomplete_sweep_is_no_success(
    changes: dict[str, Any], code: int, run_here: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = SweepResult("sweep", "eval/loss", "min", {"finished": 2}, "results.csv", interrupted=False)
    monkeypatch.setattr(
        "raylm.cli.training.start_or_resume_sweep", lambda *_, **__: dataclasses.replace(result, **changes)
    )
    assert run_here("sweep", "s.yaml").returncode == code


def test_a_model_and_a_file_lead_to_a_chat_and_to_further_training(
    tiny_model_dir: Path, run_here: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("chats.csv").write_text("prompt,response\n" + "hello,yes\n" * 8)
    settings = ["data=chats.csv", "--method", "full", "--learning-rate", "1e-2", "--max-steps"]
    *_, command = run_here("train", str(tiny_model_dir), *settings, "30").stdout.splitlines()
    (run,) = Path("runs").iterdir()
    assert command.split()[-3:] == ["raylm", "chat", str(run)]
    assert run_here("chat", str(run), "hello", "temperature=0").stdout == "yes\n"
    assert "To continue this run instead" in run_here("train", str(run), "resume=auto").stderr
    further = json.loads(run_here("train", str(run), *settings, "1", "--json").stdout)
    assert further["run_dir"] == f"{run.resolve()}-chats"
    assert further["metrics"]["train/loss"] < 0.5


def test_preview_marks_what_carries_loss(config: Path, run_here: Run) -> None:
    (first, _) = json.loads(run_here("data", "preview", str(config), "--json").stdout)
    assert "".join(text for _, text, loss in first["tokens"] if loss) == "yes<|im_end|>"
    assert "yes<|im_end|>" in run_here("data", "preview", str(config)).stdout


@pytest.mark.parametrize("command", ["preview", "stats"])
def test_data_commands_need_no_absolute_run_dir_in_a_job(
    command: str, config: Path, run_here: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    done = run_here("data", command, str(config))
    assert done.returncode == 0, done.stderr


def test_reports_of_a_run_directory(tmp_path: Path, run_here: Run) -> None:
    run = tmp_path / "one"
    run.mkdir()
    (run / ".raylm-run").touch()
    (run / "config.yaml").write_text("model: {path: m}\ndata: {train: d}\n")
    (run / "events.jsonl").write_text('{"phase": "done", "time": 1.0}\n')
    (run / "metrics.jsonl").write_text('{"step": 1, "time": 1.0, "train/loss": 2.0}\n')
    written = json.loads(run_here("report", str(run), "--json").stdout)
    assert written == {"html": str(run / "report.html")}
    assert (run / "report.html").is_file()
    refused = run_here("runs", str(tmp_path), "--sort", "eval_los")
    assert refused.returncode == 2
    assert refused.stderr == "error: --sort: eval_los is not a --json field. Did you mean eval_loss?\n"
    nothing = run_here("report", str(tmp_path))
    assert nothing.stderr.startswith(f"error: {tmp_path}: contains no run.")


def test_generate_needs_prompts(tiny_model_dir: Path, run_here: Run) -> None:
    done = run_here("generate", str(tiny_model_dir))
    assert done.returncode == 2
    assert "set prompts or data" in done.stderr


def test_a_sweep_takes_settings_of_its_trials(config: Path, run_here: Run, tmp_path: Path) -> None:
    sweep = tmp_path / "sweep.yaml"
    sweep.write_text(f"base: {config}\nspace: {{optimizer.learning_rate: {{choice: [0.1, 0.2]}}}}\nsearch: grid\n")
    done = run_here("sweep", str(sweep), "--dry-run", "training.max_steps=0")
    assert done.returncode == 2
    assert "training.max_steps" in done.stderr
    assert run_here("sweep", str(sweep), "--dry-run", "training.max_steps=3").returncode == 0


def test_plan_prints_a_table_or_json_and_refuses_what_training_would(config: Path, run_here: Run) -> None:
    done = run_here("plan", str(config), "--tokens-per-second", "100", "training.global_batch_size=1")
    assert done.returncode == 0, done.stderr[-3000:]
    assert "* single" in done.stdout
    assert "learning_rate=0.00093" in done.stdout
    found = json.loads(run_here("plan", str(config), "--tokens-per-second", "100", "--json").stdout)
    assert found["fits"]
    assert [row["name"] for row in found["memory"] if row["chosen"]] == ["single"]
    tight = run_here("plan", str(config), "--tokens-per-second", "100", "--memory-gib", "0.1")
    assert (tight.returncode, tight.stdout.splitlines()[-1]) == (3, "single does not fit.")
    absent = run_here("plan", str(config), "data.train=absent.json")
    assert absent.returncode == 2
    assert absent.stderr.splitlines()[-1].startswith("error: absent.json: there is no such file or folder.")
