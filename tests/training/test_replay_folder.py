"""Where a replay writes, which matters on a cluster with several hosts."""

from pathlib import Path

import pytest

from raylm.cluster.discovery import LOCAL_REMEDY
from raylm.errors import ClusterError
from raylm.runs.metrics import EVENTS_FILE
from raylm.runs.reports.listing import _find_runs
from raylm.runs.run_dir import CONFIG_FILE, RunDir
from raylm.training.launch.nodes import make_unshared_error
from raylm.training.replay import _open_work_folder


def test_a_replay_works_next_to_the_run_and_leaves_nothing(tmp_path: Path) -> None:
    with _open_work_folder(RunDir(tmp_path / "run")) as folder:
        assert folder.parent == tmp_path
        (folder / CONFIG_FILE).touch()
        (folder / EVENTS_FILE).touch()
        assert _find_runs(folder) == [folder]
        assert not _find_runs(tmp_path)
    assert not list(tmp_path.iterdir())


def test_an_unshared_folder_gets_advice_that_a_replay_accepts(tmp_path: Path) -> None:
    with pytest.raises(ClusterError) as caught, _open_work_folder(RunDir(tmp_path, uri="s3://bucket/run")) as folder:
        raise make_unshared_error(RunDir(folder), ["h2"])
    assert caught.value.where == "s3://bucket/run"
    assert LOCAL_REMEDY in caught.value.remedy
