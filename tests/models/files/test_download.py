"""Models and adapters in object storage."""

import logging
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raylm.errors import ModelError, RaylmError, StorageError
from raylm.models.files import download
from raylm.models.files.opened import locate_model, open_model, resolve_local_model
from raylm.runs.fingerprint import Model, fingerprint_content, fingerprint_model
from raylm.runs.resolve import resolve_model
from raylm.storage.paths import AnyPath, copy_file
from tests.support.uploads import upload

URI = "s3://data/base"
WEIGHTS = "model.safetensors"


@pytest.fixture
def model(tiny_model_dir: Path, bucket: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AnyPath:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    return upload(tiny_model_dir, URI)


def test_only_model_files_are_downloaded(model: AnyPath, tiny_model_dir: Path, tmp_path: Path) -> None:
    import boto3

    unwanted = ("bad.bin", "checkpoints/step-1/bad.safetensors", "../bad.json", "1_Pooling/../../../bad.json")
    client = boto3.client("s3")
    for name in (*unwanted, "1_Pooling/config.json"):
        client.put_object(Bucket="data", Key=f"base/{name}", Body=b"{}")
    folder = open_model(URI).fetch(weights=True)
    assert (folder / WEIGHTS).read_bytes() == (tiny_model_dir / WEIGHTS).read_bytes()
    assert (folder / "1_Pooling/config.json").is_file()
    assert not list(tmp_path.rglob("bad.*"))


def test_fingerprint_matches_the_folder_without_a_download(
    model: AnyPath, tiny_model_dir: Path, tmp_path: Path
) -> None:
    assert fingerprint_model(URI) == fingerprint_model(str(tiny_model_dir))
    assert not list(tmp_path.rglob(WEIGHTS))


def test_replaced_objects_are_a_new_version(model: AnyPath) -> None:
    weights = (model / WEIGHTS).read_bytes()
    version = fingerprint_content(Model(URI))
    old = open_model(URI).fetch(weights=True)
    (model / WEIGHTS).write_bytes(weights)
    assert fingerprint_content(Model(URI)) == version
    (model / WEIGHTS).write_bytes(weights[:-4] + b"1234")
    assert fingerprint_content(Model(URI)) != version
    assert Path(open_model(URI).fetch(weights=True), WEIGHTS).read_bytes().endswith(b"1234")
    assert Path(old, WEIGHTS).read_bytes() == weights


def test_concurrent_callers_download_once(model: AnyPath, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "werkzeug"), ThreadPoolExecutor() as pool:
        assert len(set(pool.map(resolve_local_model, [URI] * 3))) == 1
    assert caplog.text.count(f"GET /data/base/{WEIGHTS}") == 1


def test_object_replaced_during_its_download_is_discarded(model: AnyPath, monkeypatch: pytest.MonkeyPatch) -> None:
    def replace_and_copy(source: AnyPath, target: AnyPath) -> None:
        source.write_bytes(b"other")
        copy_file(source, target)

    folder = open_model(URI).fetch()
    monkeypatch.setattr(download, "copy_file", replace_and_copy)
    with pytest.raises(ModelError, match="was replaced while it was in use"):
        open_model(URI).fetch(weights=True)
    assert not Path(folder, WEIGHTS).exists()


def test_errors_name_the_real_problem(model: AnyPath, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("old/config.json", "old/pytorch_model.bin", "run/checkpoints/step-1/checkpoint.json"):
        (model.parent / name).write_bytes(b"{}")
    (model / WEIGHTS).write_bytes((model / WEIGHTS).read_bytes()[:-4])
    with pytest.raises(ModelError, match="incomplete or damaged"):
        resolve_local_model(URI)
    (model / f"{WEIGHTS}.index.json").write_bytes(b'{"weight_map": {"a": "second.safetensors"}}')
    problems = {
        URI: "has no second.safetensors",
        "s3://data/bas": "there are no objects",
        "s3://data/old": "pickle",
        "s3://data/run": "raylm export s3://data/run",
        "s3://data/a.gguf?sig=SECRET": "is a GGUF file",
        "hf://org/name": "a Hub ID such as",
        "s3://key:SECRET@data/base": "credentials come from the environment",
        "abfs://data/base?sig=SECRET": "credentials come from the environment",
    }
    for uri, problem in problems.items():
        with pytest.raises(RaylmError, match=problem) as caught:
            locate_model(resolve_model(uri).require_weights())
        assert "SECRET" not in str(caught.value)
    monkeypatch.setattr("moto.settings.INITIAL_NO_AUTH_ACTION_COUNT", 0)
    with pytest.raises(StorageError, match="credentials"):
        locate_model(URI)
