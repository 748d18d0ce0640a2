"""Paths in the temporary folder of a job. tests/e2e/test_jobs.py submits real jobs."""

import os
from pathlib import Path

import pytest

import raylm
from raylm.cli import main
from raylm.cluster.ray_jobs import (
    check_outlasts_job,
    check_shared_folder,
    make_job_paths_relative,
    warn_about_job_files,
)
from raylm.data.sources.files import fingerprint_file
from raylm.errors import RunDirError
from raylm.runs.attempts import Attempt
from tests.training.support import make_attempt, make_config

PACKAGES = "ray/session_1/runtime_resources/working_dir_files"
FOLDER = f"/tmp/{PACKAGES}/_ray_pkg_1"


def test_only_paths_in_the_folder_of_a_job_become_relative() -> None:
    others = ["/data/_ray_pkg_1/a.json", f"s3://bucket{FOLDER}/a.json", f"see {FOLDER}/a.json", 3, None]
    paths = {"paths": [f"{FOLDER}/data/*.json", f"{FOLDER}/rewards.py:f", FOLDER], "others": others}
    assert make_job_paths_relative(paths) == {"paths": ["data/*.json", "rewards.py:f", "."], "others": others}


def test_code_of_a_job_is_recorded_without_its_folder_and_resumes_in_any_other(tiny_model_dir: Path) -> None:
    def record(folder: str, function: str = "f") -> Attempt:
        code = [f"rollout.rewards=[{folder}/rewards.py:{function}]", f"rollout.environment=[{folder}/tools.py:add]"]
        config = make_config(tiny_model_dir, Path("/run"), "objective.name=grpo", "rollout.max_tokens=8", *code)
        attempt = make_attempt(config)
        assert "_ray_pkg" not in str(attempt)
        return attempt

    for folder in (f"/tmp/{PACKAGES}/_ray_pkg_2", "/home/ann"):
        assert not record(FOLDER).compare(record(folder).settings, {})
        (change,) = record(FOLDER).compare(record(folder, "g").settings, {})
        assert change == 'rollout.rewards.0.path was "rewards.py:f" and is now "rewards.py:g"'


def test_a_file_of_a_job_is_compared_by_all_its_bytes_and_not_by_its_time(tmp_path: Path) -> None:
    def fingerprint(number: int, middle: bytes) -> str:
        file = tmp_path / PACKAGES / f"_ray_pkg_{number}" / "rows.txt"
        file.parent.mkdir(parents=True)
        file.write_bytes(bytes(2**17) + middle + bytes(2**17))
        os.utime(file, (number, number))
        return fingerprint_file(str(file))

    assert fingerprint(1, b"a") == fingerprint(2, b"a") != fingerprint(3, b"b")


@pytest.fixture
def in_job_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / PACKAGES / "_ray_pkg_1"
    folder.mkdir(parents=True)
    monkeypatch.chdir(folder)


def test_a_job_in_another_folder_can_have_relative_outputs_but_no_relative_run(monkeypatch: pytest.MonkeyPatch) -> None:
    check_shared_folder("runs/a", "output")
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    check_outlasts_job("out", "output")
    with pytest.raises(RunDirError, match="runs/a is a relative path"):
        check_shared_folder("runs/a", "output")
    with pytest.raises(RunDirError, match="a is in a Ray job's temporary folder"):
        check_shared_folder(f"{FOLDER}/a", "output")


def test_an_evaluation_in_a_job_needs_no_output(
    in_job_folder: None, tiny_model_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    result = raylm.evaluate({"model": tiny_model_dir, "data": [{"text": "hello"}], "sample_completions": 0})
    assert result.results[0].rows == 1
    assert "output: runs/evals is in a Ray job's temporary folder" in caplog.text


def test_the_files_of_a_job_are_named_before_they_are_used(caplog: pytest.LogCaptureFixture) -> None:
    warn_about_job_files(["/shared/a.json", "s3://bucket/a.json", "data/eval.json"])
    (message,) = caplog.messages
    assert message.endswith(f"Using {Path.cwd()}/data/eval.json.")


@pytest.mark.parametrize(
    "command",
    [
        "generate m data=rows.json",
        "score m data=rows.json",
        "evaluate m data=rows.json output=evals",
        "judge old.jsonl new.jsonl model=m output=verdicts.jsonl",
        "adapter merge a --output merged",
        "data convert rows.json rows.jsonl",
    ],
)
def test_a_job_refuses_an_output_in_its_folder(
    command: str, in_job_folder: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(command.split()) == 2
    assert "is in a Ray job's temporary folder" in capsys.readouterr().err
