"""Which files the name of an adapter can refer to, in a folder and in a bucket."""

import asyncio
import logging
import pickle
import shutil
from pathlib import Path
from typing import Any

import pytest

from raylm.config.serving import ServeArgs
from raylm.errors import ModelError
from raylm.runs.run_dir import MARKER
from raylm.serving.lora.checks import open_adapter_store, resolve_adapters
from raylm.serving.lora.pool import UnknownAdapterError
from raylm.serving.lora.store import AdapterStore
from raylm.serving.plan import split_models
from tests.serving.lora.support import build_adapter, edit_config, load_adapter, only_pickle, pool_of, run_pool
from tests.support.waiting import wait_until

HOSTILE = [
    "..",
    ".",
    "",
    "/",
    "../secret",
    "one/../../secret",
    "/etc",
    "one/",
    "..\\secret",
    "one\0",
    "linked",
    "%2e%2e",
]


@pytest.fixture(scope="module")
def guarded(two_versions: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder of adapters with links to an adapter outside of it, which must not be accessible."""
    folder = tmp_path_factory.mktemp("guarded")
    shutil.copytree(two_versions / "v1", folder / "secret")
    shutil.copytree(two_versions / "v1", folder / "root" / "one")
    shutil.copytree(two_versions / "v1", folder / "root" / "weights-out")
    (folder / "root" / "weights-out" / "adapter_model.safetensors").unlink()
    (folder / "root" / "weights-out" / "adapter_model.safetensors").symlink_to(
        folder / "secret" / "adapter_model.safetensors"
    )
    (folder / "root" / "linked").symlink_to(folder / "secret")
    (folder / "root" / "inner").symlink_to(folder / "root" / "one")
    return folder


@pytest.mark.parametrize("name", [*HOSTILE, "secret", "weights-out"])
def test_no_request_loads_files_outside_of_the_folder(
    guarded: Path, served_model_dir: Path, tmp_path: Path, name: str
) -> None:
    pool, engine = pool_of(guarded / "root", tmp_path, served_model_dir)
    with pytest.raises((UnknownAdapterError, ModelError)):
        load_adapter(pool, name)
    assert engine.loads == []


def test_links_within_the_root_are_followed(guarded: Path, served_model_dir: Path, tmp_path: Path) -> None:
    pool, _ = pool_of(guarded / "root", tmp_path, served_model_dir)
    assert load_adapter(pool, "inner").lora_name.startswith("inner@")
    with pytest.raises(ModelError, match="links outside the root"):
        load_adapter(pool, "linked")


def test_a_pickle_is_never_read(adapter_root: Path, served_model_dir: Path, tmp_path: Path) -> None:
    """Next to a safetensors file, it is ignored. Without one, the adapter is rejected."""

    class Trap:
        def __reduce__(self) -> Any:
            return (Path.touch, (tmp_path / "sprung",))

    (adapter_root / "one" / "adapter_model.bin").write_bytes(pickle.dumps(Trap()))
    pool, engine = pool_of(adapter_root, tmp_path, served_model_dir)
    adapter = load_adapter(pool, "one")
    assert sorted(file.name for file in Path(adapter.lora_path).iterdir()) == [
        "adapter_config.json",
        "adapter_model.safetensors",
    ]
    only_pickle(adapter_root / "two")
    with pytest.raises(ModelError, match="adapter two: has weights in pickle format only"):
        load_adapter(pool, "two")
    assert len(engine.loads) == 1
    assert not (tmp_path / "sprung").exists()


def test_runs_are_adapters_as_soon_as_they_have_one(two_versions: Path, served_model_dir: Path, tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    for name in ("training/checkpoints", "full/export", "eval"):
        (runs / name).mkdir(parents=True)
    for name in ("sweep/trial-0/adapter", ".hidden/adapter", "training/.adapter.12/new"):
        shutil.copytree(two_versions / "v1", runs / name)
    pool, _ = pool_of(runs, tmp_path, served_model_dir)
    assert asyncio.run(pool.list_names()) == []
    (runs / "training/.adapter.12/new").rename(runs / "training/adapter")
    assert asyncio.run(pool.list_names()) == ["training"]
    assert load_adapter(pool, "training").lora_name.startswith("training@")


@pytest.mark.parametrize("name", ["客服", "Größe-v1.5", "हिन्दी", "客" * 82], ids=["zh", "de", "hi", "longest"])
def test_names_may_use_any_script(two_versions: Path, served_model_dir: Path, tmp_path: Path, name: str) -> None:
    runs = tmp_path / "runs"
    for folder in (name, "客" * 83, "客 服", "客:服", "客@服"):
        shutil.copytree(two_versions / "v1", runs / folder / "adapter")
    (runs / name / MARKER).touch()
    pool, _ = pool_of(runs, tmp_path, served_model_dir)
    assert asyncio.run(pool.list_names()) == [name]
    assert load_adapter(pool, name).lora_name.startswith(f"{name}@")
    assert AdapterStore(str(runs / name / "adapter"), is_single=True).list_names() == [name]


def test_no_link_leads_out_of_a_folder_of_runs(two_versions: Path, served_model_dir: Path, tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    shutil.copytree(two_versions / "v1", tmp_path / "secret" / "adapter")
    (runs / "adapter-out").mkdir(parents=True)
    (runs / "adapter-out" / "adapter").symlink_to(tmp_path / "secret" / "adapter")
    (runs / "run-out").symlink_to(tmp_path / "secret")
    pool, engine = pool_of(runs, tmp_path, served_model_dir)
    for name in ("adapter-out", "run-out"):
        with pytest.raises(ModelError, match="links outside the root"):
            load_adapter(pool, name)
    assert engine.loads == []


def test_runs_do_not_prevent_the_start_or_lower_the_rank(
    two_versions: Path, served_model_dir: Path, tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shutil.copytree(two_versions / "v1", tmp_path / "plain" / "adapter")
    edit_config(use_dora=True)(shutil.copytree(two_versions / "v1", tmp_path / "dora" / "adapter"))
    for model in (served_model_dir, tiny_model_dir):  # the second one has other shapes
        with caplog.at_level(logging.WARNING):
            resolved = resolve_adapters(ServeArgs(model=str(model), adapters=str(tmp_path)))
        # A replica would not start if an accepted adapter is of another model with the same shapes.
        assert (resolved.settings, resolved.accepted, caplog.text) == ({"max_lora_rank": 64}, {}, "")


def test_runs_that_fit_are_served_next_to_a_foreign_adapter(
    two_versions: Path, served_model_dir: Path, tiny_model_dir: Path, tmp_path: Path
) -> None:
    build_adapter(tmp_path / "foreign", tiny_model_dir, seed=1)
    args = ServeArgs(model=str(served_model_dir), adapters=str(tmp_path))
    with pytest.raises(ModelError, match="none of them fits"):
        resolve_adapters(args)
    shutil.copytree(two_versions / "v1", tmp_path / "run" / "adapter")
    assert resolve_adapters(args).accepted == {}


def test_a_single_adapter_may_be_links(two_versions: Path, tmp_path: Path) -> None:
    """The cache of the hub consists of links. Clients cannot choose the path."""
    (tmp_path / "polite").mkdir()
    for file in ("adapter_config.json", "adapter_model.safetensors"):
        (tmp_path / "polite" / file).symlink_to(two_versions / "v1" / file)
    assert AdapterStore(str(tmp_path / "polite"), is_single=True).read_version("polite")


def test_adapters_are_read_from_a_bucket(
    bucket: Any, two_versions: Path, served_model_dir: Path, tmp_path: Path
) -> None:
    for file in ("adapter_config.json", "adapter_model.safetensors"):
        bucket.upload_file(str(two_versions / "v1" / file), f"roots/a/one/{file}")
        bucket.upload_file(str(two_versions / "v2" / file), f"roots/secret/{file}")
    assert AdapterStore("s3://data/roots/a").list_names() == ["one"]
    args = ServeArgs(model=str(served_model_dir), adapters="s3://data/roots/a/")
    assert resolve_adapters(args).settings["max_lora_rank"] == 8
    pool, _ = pool_of("s3://data/roots/a", tmp_path, served_model_dir, fresh_s=0.05)
    with run_pool(pool) as running:
        first = running.get("one")
        bucket.upload_file(str(two_versions / "v2/adapter_model.safetensors"), "roots/a/one/adapter_model.safetensors")
        bucket.upload_file(str(two_versions / "v2/adapter_config.json"), "roots/a/one/adapter_config.json")
        wait_until(lambda: running.get("one").lora_name != first.lora_name, "the new version is served")
    assert AdapterStore("s3://data/roots/a").read_version("absent") is None
    pool, _ = pool_of("s3://data/roots/a", tmp_path, served_model_dir)
    for name in ("../secret", "secret", "..", "one/../../secret"):
        with pytest.raises(UnknownAdapterError):
            load_adapter(pool, name)
    single = ServeArgs(model=str(served_model_dir), adapter="s3://data/roots/secret")
    assert resolve_adapters(single).settings["max_lora_rank"] == 16


@pytest.mark.parametrize(
    ("given", "name"), [("long", "long"), ("long/adapter", "long"), ("no-run/adapter", "adapter"), ("a b", "adapter")]
)
def test_a_single_adapter_is_named_after_its_run(
    given: str, name: str, two_versions: Path, served_model_dir: Path, tmp_path: Path
) -> None:
    parent = tmp_path / given.removesuffix("/adapter")
    shutil.copytree(two_versions / "v1", parent / "adapter")
    if parent.name != "no-run":
        (parent / MARKER).touch()
    (args,) = split_models(ServeArgs(model=str(served_model_dir), adapter=str(tmp_path / given)))
    store = open_adapter_store(args)
    assert store.list_names() == [name]
    assert store.check(name, None, None) == 4
