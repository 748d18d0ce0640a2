"""A run opens its model once, and everything else sees the files as they are now."""

import json
import logging
import pickle
from pathlib import Path

import pytest

from raylm.errors import ModelError
from raylm.models.files.opened import hold_model, hold_models, list_held_models, open_model
from raylm.storage.paths import AnyPath
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.in_process import train
from tests.support.uploads import upload

URI = "s3://data/base"


@pytest.fixture
def model(tiny_model_dir: Path, bucket: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AnyPath:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    return upload(tiny_model_dir, URI)


def list_requests(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == "werkzeug"]


@pytest.mark.integration
def test_a_run_from_a_bucket_makes_few_requests(
    model: AnyPath, write_dataset: WriteDataset, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert len(list(model.glob("*"))) == 6
    settings = {"model": URI, "data": str(write_dataset(PAIRS)), "max_steps": 3, "output": str(tmp_path / "run")}
    with caplog.at_level(logging.INFO, "werkzeug"):
        train(settings)
    assert (tmp_path / "run/export/model.safetensors").is_file()
    assert 6 < len(list_requests(caplog)) <= 60, "\n".join(list_requests(caplog))


def test_a_worker_keeps_the_version_that_the_driver_saw(model: AnyPath, caplog: pytest.LogCaptureFixture) -> None:
    with hold_models():
        hold_model(URI)
        open_model(URI).check()
        assert open_model(URI).config["model_type"] == "llama"
        sent = pickle.dumps(list_held_models())
    (model / "config.json").write_bytes(json.dumps({"model_type": "other"}).encode())
    (model / "model.safetensors").write_bytes(b"other")
    with hold_models(pickle.loads(sent)):  # noqa: S301
        with caplog.at_level(logging.INFO, "werkzeug"):
            open_model(URI).check()
            assert open_model(f"{URI}/").read_json("config.json")["model_type"] == "llama"
        assert not list_requests(caplog)
        with pytest.raises(ModelError, match="was replaced"):
            open_model(URI).fetch(weights=True)
    assert open_model(URI).config["model_type"] == "other"


def test_a_held_folder_must_exist_on_each_node(tmp_path: Path) -> None:
    folder = tmp_path / "model"
    folder.mkdir()
    (folder / "config.json").write_text("{}")
    with hold_models():
        hold_model(str(folder))
        open_model(str(folder)).check(needs_weights=False)
        with pytest.raises(ModelError, match="has no weights"):
            open_model(str(folder)).check()
        folder.rename(tmp_path / "elsewhere")
        with pytest.raises(ModelError, match="no such file or folder"):
            open_model(str(folder)).check(needs_weights=False)
