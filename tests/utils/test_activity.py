"""Slow work on a model reports its progress."""

from pathlib import Path

import pytest

from raylm.models.files.download import watch_hub_download
from raylm.utils.activity import listen_to_activity
from tests.support.waiting import wait_until
from tests.trainer.support import Rows, make_config, run_in_process


def test_a_download_is_reported_only_when_it_grows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from huggingface_hub.file_download import repo_folder_name

    monkeypatch.setattr("raylm.utils.activity.POLL_S", 0.001)
    blobs = tmp_path / repo_folder_name(repo_id="org/model", repo_type="model") / "blobs"
    blobs.mkdir(parents=True)
    reports: list[str] = []
    with listen_to_activity(reports.append), watch_hub_download("org/model", str(tmp_path)):
        with (blobs / "a.incomplete").open("wb") as file:
            file.truncate(2**28)
        wait_until(lambda: bool(reports), "the download is reported")
    assert reports == ["downloading org/model: 0.25 GiB", ""]


@pytest.mark.integration
def test_a_worker_reports_loading_and_quantizing(tiny_model_dir: Path, tmp_path: Path) -> None:
    reports: list[str] = []
    with listen_to_activity(reports.append):
        run_in_process(make_config(tiny_model_dir, tmp_path, "training.method=qlora", "training.max_steps=1"), Rows())
    assert reports.index("loading weights 0%") < reports.index("quantizing 0%")
