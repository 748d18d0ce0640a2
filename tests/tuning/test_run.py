"""Sweeps that are refused before they start."""

from pathlib import Path
from typing import Any

import pytest
import yaml

import raylm
from raylm.cli import main
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.errors import ConfigError, RunDirError
from raylm.tuning.run import outline_sweep, resume_sweep, run_sweep


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["tune/lora.yaml", "--retry-failed"], "retry_failed: only applies when resuming a sweep"),
        (["--resume", "x", "--dry-run"], "--dry-run: can't be combined with --resume"),
    ],
)
def test_options_that_would_be_ignored_are_rejected(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["sweep", *arguments]) == 2
    assert message in capsys.readouterr().err
    with pytest.raises(ConfigError, match="retry_failed: only applies when resuming a sweep"):
        raylm.sweep({}, retry_failed=True)


def test_a_folder_with_other_files_is_rejected(sweep: dict[str, Any], tmp_path: Path) -> None:
    config = load_config(SweepConfig, sweep)
    (tmp_path / "sweep").mkdir()
    (tmp_path / "sweep" / "sweep.yaml").write_text("method: bayes  # of another tool")
    with pytest.raises(RunDirError, match="is not empty and contains no sweep"):
        run_sweep(config)
    with pytest.raises(RunDirError, match="is not empty and contains no sweep"):
        outline_sweep(config)
    with pytest.raises(RunDirError, match="contains no sweep"):
        resume_sweep(tmp_path / "sweep")
    assert [path.name for path in (tmp_path / "sweep").iterdir()] == ["sweep.yaml"]


def test_errors_name_the_configuration_file(sweep: dict[str, Any], tmp_path: Path, capsys: Any) -> None:
    file = tmp_path / "wrong.yaml"
    file.write_text(yaml.safe_dump({**sweep, "metric": "train/los"}))
    for arguments in ([str(file)], [str(file), "--dry-run"]):
        assert main(["sweep", *arguments]) == 2
        error = f"error: {file}: metric: 'train/los' is not a known metric. Did you mean train/loss?\n"
        assert capsys.readouterr().err == error
