"""Paths in the temporary folder of a job. tests/e2e/test_jobs.py submits real jobs."""

import os
from pathlib import Path

import pytest

from raylm.cli import main
from raylm.data.sources.files import fingerprint_file
from raylm.errors import CheckpointError, RunDirError
from raylm.runs.checkpoints.layout import CheckpointMeta, check_fingerprint
from raylm.runs.run_dir import dump_stored_settings
from raylm.training.fingerprint import compute_settings_fingerprint
from raylm.utils.ray_jobs import check_outlasts_job, make_job_paths_relative
from tests.training.support import make_config

PACKAGES = "ray/session_1/runtime_resources/working_dir_files"
FOLDER = f"/tmp/{PACKAGES}/_ray_pkg_1"


def test_only_paths_in_the_folder_of_a_job_become_relative() -> None:
    others = ["/data/_ray_pkg_1/a.json", f"s3://bucket{FOLDER}/a.json", f"see {FOLDER}/a.json", 3, None]
    paths = {"paths": [f"{FOLDER}/data/*.json", f"{FOLDER}/rewards.py:f", FOLDER], "others": others}
    assert make_job_paths_relative(paths) == {"paths": ["data/*.json", "rewards.py:f", "."], "others": others}


def test_code_of_a_job_is_recorded_without_its_folder_and_resumes_in_any_other(tiny_model_dir: Path) -> None:
    def record(folder: str, function: str = "f") -> CheckpointMeta:
        code = [f"rollout.rewards=[{folder}/rewards.py:{function}]", f"rollout.environment=[{folder}/tools.py:add]"]
        config = make_config(tiny_model_dir, Path("/run"), "objective.name=grpo", "rollout.max_tokens=8", *code)
        fingerprint = compute_settings_fingerprint(config)
        assert "_ray_pkg" not in str([fingerprint, dump_stored_settings(config)])
        return CheckpointMeta(1, fingerprint)

    for folder in (f"/tmp/{PACKAGES}/_ray_pkg_2", "/home/ann"):
        check_fingerprint(Path("c"), record(FOLDER), record(folder).fingerprint)
        with pytest.raises(CheckpointError, match=r"rewards\.py:g"):
            check_fingerprint(Path("c"), record(FOLDER), record(folder, "g").fingerprint)


def test_a_file_of_a_job_is_compared_by_all_its_bytes_and_not_by_its_time(tmp_path: Path) -> None:
    def fingerprint(number: int, middle: bytes) -> str:
        file = tmp_path / PACKAGES / f"_ray_pkg_{number}" / "rows.txt"
        file.parent.mkdir(parents=True)
        file.write_bytes(bytes(2**17) + middle + bytes(2**17))
        os.utime(file, (number, number))
        return fingerprint_file(str(file))

    assert fingerprint(1, b"a") == fingerprint(2, b"a") != fingerprint(3, b"b")


def test_only_a_job_refuses_outputs_in_its_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    check_outlasts_job("out", "output")
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    check_outlasts_job("/shared/out", "output")
    with pytest.raises(RunDirError, match="output: out is in the temporary folder of a Ray job"):
        check_outlasts_job(f"{FOLDER}/out", "output")


@pytest.mark.parametrize(
    "command",
    [
        "generate m hello",
        "score m data=rows.json",
        "evaluate m data=rows.json",
        "adapter merge a --output merged",
        "data convert rows.json rows.jsonl",
    ],
)
def test_a_job_refuses_a_relative_output(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    assert main(command.split()) == 2
    assert "is a relative path, but a Ray job runs in a temporary folder" in capsys.readouterr().err
