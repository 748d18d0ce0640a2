"""A replica that starts long after the deployment still serves the planned files, or none."""

import shutil
from pathlib import Path

import pytest

from raylm.errors import ServingError
from raylm.models.files.opened import open_model
from raylm.serving.planned_files import fetch_planned_files
from raylm.serving.stored_plan import dump_plan, parse_plan
from tests.serving.in_process import make_plan, serve_in_process


@pytest.fixture
def folder(served_model_dir, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "node"))
    return shutil.copytree(served_model_dir, tmp_path / "model")


@pytest.fixture
def in_bucket(bucket, folder):
    """The plan of a bucket model that has a card."""
    (folder / "README.md").write_text("not evaluated")
    for file in folder.iterdir():
        bucket.upload_file(str(file), f"model/{file.name}")
    return parse_plan(dump_plan(make_plan({"model": "s3://data/model"})))


def read_weights(plan):
    return Path(fetch_planned_files(plan.models[0], weights=True).model, "model.safetensors").read_bytes()


@pytest.mark.parametrize(
    ("file", "setting"), [("model/model.safetensors", "its model "), ("chat.jinja", "its engine.chat_template")]
)
def test_a_replica_refuses_local_files_that_have_changed(folder, file, setting):
    template = folder.parent / "chat.jinja"
    template.write_text("{{ messages }}")
    plan = make_plan({"model": str(folder), "engine.chat_template": str(template)})
    changed = folder.parent / file
    planned = changed.read_bytes()
    changed.write_bytes(planned[:-1] + b"!")
    with pytest.raises(ServingError, match=setting):
        read_weights(plan)
    changed.write_bytes(planned)
    (folder / "notes.txt").write_text("not part of the model")
    assert read_weights(plan) == (folder / "model.safetensors").read_bytes()
    shutil.rmtree(folder)
    with pytest.raises(ServingError, match="no such file or folder"):
        read_weights(plan)


def test_a_replica_accepts_a_module_that_the_driver_found_in_its_own_folder(folder, monkeypatch):
    (folder.parent / "processors.py").write_text("class Banned: ...")
    monkeypatch.chdir(folder.parent)
    plan = make_plan({"model": str(folder), "engine.logits_processors": ["processors:Banned"]})
    monkeypatch.chdir(folder)
    assert read_weights(plan) == (folder / "model.safetensors").read_bytes()


def test_a_replaced_bucket_model_only_starts_on_nodes_that_have_the_planned_one(
    in_bucket, bucket, folder, tmp_path, monkeypatch
):
    planned = (folder / "model.safetensors").read_bytes()
    bucket.put_object(Key="model/README.md", Body=b"evaluated since")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "other node"))
    assert read_weights(in_bucket) == planned
    bucket.put_object(Key="model/model.safetensors", Body=planned + b" ")
    assert read_weights(in_bucket) == planned
    monkeypatch.setenv("HF_HOME", str(tmp_path / "new node"))
    with pytest.raises(ServingError, match="was replaced"):
        read_weights(in_bucket)


def test_other_commands_share_a_replicas_copy_but_never_get_an_outdated_card(in_bucket, bucket):
    served = fetch_planned_files(in_bucket.models[0], weights=True).model
    assert open_model("s3://data/model").fetch() == Path(served)
    bucket.put_object(Key="model/README.md", Body=b"edited")
    assert (open_model("s3://data/model").fetch() / "README.md").read_text() == "edited"


@pytest.mark.integration
@pytest.mark.needs_vllm
def test_a_replica_restarts_without_the_bucket(in_bucket, bucket):
    read_weights(in_bucket)
    bucket.objects.delete()
    bucket.delete()
    with serve_in_process(in_bucket) as server:
        assert server.complete(model="model").status_code == 200
