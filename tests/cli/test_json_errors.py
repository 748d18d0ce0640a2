"""With --json, errors are data on stdout."""

import errno
import json
import pickle
from unittest.mock import Mock

import pytest
from ray.exceptions import RayTaskError

from raylm.cli import main
from raylm.cli.entry import _build_parser
from raylm.console.error_reports import report_error
from raylm.errors import ConfigError, SettingFault
from tests.cli.commands import iter_commands


@pytest.mark.parametrize("command", [command.prog for command in iter_commands(_build_parser())])
def test_every_command_reports_a_wrong_option(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        raise SystemExit(main([*command.split()[1:], "--json", "-Z"]))
    printed = capsys.readouterr()
    error = json.loads(printed.out)["error"]
    assert error["kind"] in ("UsageError", "ConfigError")
    assert error["problem"] in printed.err


@pytest.mark.parametrize("option", ["--json", "json=true"])
def test_each_invalid_setting_is_a_fault(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "show", "m", "data=d.jsonl", "lora.rnak=4", "training.max_steps=x", option]) == 2
    unknown, invalid = json.loads(capsys.readouterr().out)["error"]["faults"]
    assert (unknown["where"], invalid["where"]) == ("lora.rnak", "training.max_steps")
    assert "rank?" in unknown["remedy"]


def test_without_the_option_stdout_stays_empty(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "show", "m", "--", "--json"]) == 2
    assert capsys.readouterr().out == ""


def test_a_bug_keeps_its_traceback_and_prints_no_secret(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hunter2a")
    bug = ValueError("hunter2a fails at https://me:hunter2b@host/a?sig=hunter2c")
    monkeypatch.setattr("raylm.cli.training.locate_schema", Mock(side_effect=bug))
    with pytest.raises(ValueError, match="fails at"):
        main(["config", "schema", "train", "--json"])
    error = json.loads(capsys.readouterr().out)["error"]
    assert error["kind"] == "Bug"
    assert error["problem"].startswith("ValueError: *** fails at https://host/a")
    assert "hunter2" not in str(error)


def test_a_full_disk_is_no_bug(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("raylm.cli.training.locate_schema", Mock(side_effect=OSError(errno.ENOSPC, "Full", "a")))
    assert main(["config", "schema", "train", "--json"]) == 2
    assert json.loads(capsys.readouterr().out)["error"]["kind"] == "DiskFull"


@pytest.mark.parametrize(
    "error", [ValueError("no luck"), ConfigError("a.yaml", "is bad.", faults=[SettingFault("seed", "is missing.")])]
)
def test_an_error_in_a_ray_task_is_reported_like_a_local_one(error: Exception) -> None:
    cause = pickle.loads(pickle.dumps(error))  # noqa: S301
    remote = RayTaskError("task", f"Traceback (most recent call last):\n{error!r}", cause, "ray::task", 1, "127.0.0.1")
    assert report_error(remote.as_instanceof_cause()) == report_error(error)
