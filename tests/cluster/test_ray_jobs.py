"""Paths in the temporary folder of a job. tests/e2e/test_jobs.py submits real jobs."""

import os
import zipfile
from pathlib import Path

import pytest

import raylm
from raylm.cli import main
from raylm.cluster.ray_jobs import (
    IGNORE_FILE,
    check_outlasts_job,
    check_shared_folder,
    exclude_from_uploads,
    make_job_paths_relative,
    warn_about_job_files,
)
from raylm.errors import RunDirError
from raylm.exporting.save import check_output_folder
from raylm.runs.attempts import Attempt
from raylm.runs.opening import open_run_dir
from raylm.storage.cache import Cache
from raylm.storage.locations import parse_location
from raylm.storage.locks import work_folder
from tests.trainer.support import make_attempt, make_config

pytestmark = pytest.mark.integration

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
        return parse_location(str(file)).read_version()

    assert fingerprint(1, b"a") == fingerprint(2, b"a") != fingerprint(3, b"b")


@pytest.fixture
def in_job_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / PACKAGES / "_ray_pkg_1"
    folder.mkdir(parents=True)
    monkeypatch.chdir(folder)


def test_a_job_in_another_folder_can_have_relative_outputs_but_no_relative_run(monkeypatch: pytest.MonkeyPatch) -> None:
    check_shared_folder("runs/a", "Use an absolute path.")
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    check_outlasts_job("out", "output")
    with pytest.raises(RunDirError, match="runs/a is a relative path"):
        check_shared_folder("runs/a", "Use an absolute path.")
    with pytest.raises(RunDirError, match="a is in a Ray job's temporary folder"):
        check_shared_folder(f"{FOLDER}/a", "Use an absolute path.")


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
        "adapter merge a --output merged",
        "data convert rows.json rows.jsonl",
    ],
)
def test_a_job_refuses_an_output_in_its_folder(
    command: str, in_job_folder: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(command.split()) == 2
    assert "is in a Ray job's temporary folder" in capsys.readouterr().err


def test_ray_uploads_a_project_without_its_outputs(tiny_model_dir: Path, tmp_path: Path) -> None:
    from ray._private.runtime_env.packaging import create_package

    project = tmp_path / "project"
    with open_run_dir(make_config(tiny_model_dir, project / "runs/a")) as run:
        run.saved_step.write_text("1")
    raylm.extend_vocabulary(tiny_model_dir, special=["<|act|>"], output=project / "extended")
    Cache(str(project), "tokens").create()
    (project / "tokens/piece").touch()
    own_files = {"rows.jsonl", "runs/notes.md"}
    for name in own_files:
        (project / name).touch()
    with work_folder(project / "unfinished"):
        create_package(str(project), tmp_path / "package.zip", include_gitignore=True)
    with zipfile.ZipFile(tmp_path / "package.zip") as package:
        assert set(package.namelist()) == own_files


def test_an_edited_ignore_file_is_kept_and_its_folder_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / IGNORE_FILE).write_text("checkpoints")
    exclude_from_uploads(tmp_path)
    assert (tmp_path / IGNORE_FILE).read_text() == "checkpoints"
    check_output_folder(tmp_path)


@pytest.mark.parametrize(
    ("command", "has_hint"),
    [
        ("plan missing.yaml", True),
        ("plan runs/a data=rows.jsonl", True),
        ("plan ./merged data=rows.jsonl", True),
        ("plan merged data=rows.jsonl", True),
        ("plan MODEL data=data/rows.jsonl", True),
        ("plan MODEL data=rows.jsonl lora.adapter=runs/a/adapter", True),
        ("plan MODEL data=/missing/rows.jsonl", False),
    ],
)
@pytest.mark.usefixtures("in_job_folder")
def test_a_file_missing_from_a_job_may_have_been_ignored(
    command: str, has_hint: bool, tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("rows.jsonl").write_text('{"text": "hello"}')
    words = [str(tiny_model_dir) if word == "MODEL" else word for word in command.split()]
    assert main([*words, f"output={tmp_path}/run"]) == 2
    assert (".gitignore" in capsys.readouterr().err) == has_hint
