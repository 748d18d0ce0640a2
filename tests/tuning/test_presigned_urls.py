"""Presigned URLs in a sweep."""

from pathlib import Path

import pytest

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.errors import ConfigError
from raylm.tuning.run import run_sweep

URL = "https://host/a.jsonl?signature=s3cret"


@pytest.mark.parametrize(
    ("key", "settings"),
    [("base", {"base.data": {"train": URL}}), ("space", {"space": {"data.train": {"choice": [URL]}}})],
)
def test_presigned_urls_are_rejected_before_they_are_written_to_files(
    key: str, settings: dict[str, object], tmp_path: Path
) -> None:
    """The trials of a sweep read their settings from files."""
    sweep = {"base": {"model": {"path": "m"}}, "output": str(tmp_path / "sweep"), "search": "grid"}
    sweep["space"] = {"run.seed": {"choice": [1]}}
    with pytest.raises(ConfigError, match=f"^{key}: has a URL with a query.* Download the data") as caught:
        run_sweep(load_config(SweepConfig, sweep, settings))
    assert "s3cret" not in str(caught.value)
    assert not (tmp_path / "sweep").exists()
