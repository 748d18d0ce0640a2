"""Which files the name of an adapter can refer to, in a folder and in a bucket."""

import asyncio
import pickle
import shutil
from pathlib import Path
from typing import Any

import pytest

from raylm.config.serving import ServeArgs
from raylm.errors import ModelError
from raylm.serving.lora.checks import resolve_adapters
from raylm.serving.lora.pool import UnknownAdapterError
from raylm.serving.lora.store import AdapterStore
from tests.serving.lora.support import only_pickle, pool_of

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
        asyncio.run(pool.get(name))
    assert engine.loads == []


def test_links_within_the_root_are_followed(guarded: Path, served_model_dir: Path, tmp_path: Path) -> None:
    pool, _ = pool_of(guarded / "root", tmp_path, served_model_dir)
    assert asyncio.run(pool.get("inner")).lora_name.startswith("inner@")
    with pytest.raises(ModelError, match="is a link that leads out of the root"):
        asyncio.run(pool.get("linked"))


def test_a_pickle_is_never_read(adapter_root: Path, served_model_dir: Path, tmp_path: Path) -> None:
    """Next to a safetensors file, it is ignored. Without one, the adapter is rejected."""

    class Trap:
        def __reduce__(self) -> Any:
            return (Path.touch, (tmp_path / "sprung",))

    (adapter_root / "one" / "adapter_model.bin").write_bytes(pickle.dumps(Trap()))
    pool, engine = pool_of(adapter_root, tmp_path, served_model_dir)
    adapter = asyncio.run(pool.get("one"))
    assert sorted(file.name for file in Path(adapter.lora_path).iterdir()) == [
        "adapter_config.json",
        "adapter_model.safetensors",
    ]
    only_pickle(adapter_root / "two")
    with pytest.raises(ModelError, match=r"adapter two: has no adapter_config\.json or no adapter_model"):
        asyncio.run(pool.get("two"))
    assert len(engine.loads) == 1
    assert not (tmp_path / "sprung").exists()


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
    pool, _ = pool_of("s3://data/roots/a", tmp_path, served_model_dir)
    first = asyncio.run(pool.get("one"))
    assert asyncio.run(pool.get("one")) is first
    for file in ("adapter_config.json", "adapter_model.safetensors"):
        bucket.upload_file(str(two_versions / "v2" / file), f"roots/a/one/{file}")
    assert asyncio.run(pool.get("one")).lora_name != first.lora_name
    for name in ("../secret", "secret", "..", "one/../../secret"):
        with pytest.raises(UnknownAdapterError):
            asyncio.run(pool.get(name))
    single = ServeArgs(model=str(served_model_dir), adapter="s3://data/roots/secret")
    assert resolve_adapters(single).settings["max_lora_rank"] == 16
