"""Versions of adapters, with a fake engine."""

import asyncio
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.config.serving import ModelArgs
from raylm.errors import ModelError, ServingError
from raylm.serving.lora import pool as pool_module
from raylm.serving.lora.generation import AdapterSampling
from raylm.serving.lora.pool import UnknownAdapterError
from raylm.serving.lora.routes import AdapterResolver
from raylm.serving.lora.store import AdapterStore
from tests.serving.lora.support import edit_config, pool_of, replace_adapter

WEIGHTS = "adapter_model.safetensors"


@pytest.mark.parametrize("cancelled", [False, True])
def test_requests_that_come_together_load_once(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path, cancelled: bool
) -> None:
    """Also if the client of the first request disconnects."""
    pool, engine = pool_of(adapter_root, tmp_path, served_model_dir, fresh_s=60)

    async def together() -> list[Any]:
        tasks = [asyncio.create_task(pool.get("one")) for _ in range(20)]
        await asyncio.sleep(0.005)
        if cancelled:
            tasks[0].cancel()
        return await asyncio.gather(*tasks[1:])

    assert len({adapter.lora_name for adapter in asyncio.run(together())}) == 1
    assert [engine_id for _, engine_id in engine.loads] == [1]


def test_new_files_are_a_new_version_under_a_new_id(
    adapter_root: Path, two_versions: Path, served_model_dir: Path, tmp_path: Path
) -> None:
    """Neither the engine id nor the name and path, which identify cached blocks, are ever used for two
    versions."""
    pool, engine = pool_of(adapter_root, tmp_path, served_model_dir)
    first = asyncio.run(pool.get("one"))
    assert asyncio.run(pool.get("one")) is first
    replace_adapter(adapter_root / "one", two_versions / "v2")
    second = asyncio.run(pool.get("one"))
    for field in ("lora_name", "lora_int_id", "lora_path"):
        assert getattr(first, field) != getattr(second, field)
    for adapter, version in ((first, "v1"), (second, "v2")):
        assert Path(adapter.lora_path, WEIGHTS).read_bytes() == (two_versions / version / WEIGHTS).read_bytes()
    assert len(engine.loads) == 2


def test_a_refused_version_does_not_replace_the_one_that_is_served(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pool, engine = pool_of(adapter_root, tmp_path, served_model_dir)
    first = asyncio.run(pool.get("one"))
    for name in ("one", "two"):
        edit_config(use_dora=True)(adapter_root / name)
    assert asyncio.run(pool.get("one")) is first
    assert "adapter one: uses DoRA" in caplog.text
    with pytest.raises(ModelError, match="uses DoRA"):
        asyncio.run(pool.get("two"))
    edit_config(use_dora=False)(adapter_root / "two")
    assert asyncio.run(pool.get("two")).lora_name.startswith("two@")
    assert len(engine.loads) == 2


def test_files_that_are_being_written_are_not_loaded(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool, engine = pool_of(adapter_root, tmp_path, served_model_dir)
    weights = adapter_root / "one" / WEIGHTS
    copy = AdapterStore.copy

    def copy_and_write(*given: Any) -> None:
        copy(*given)
        weights.write_bytes(weights.read_bytes()[:-4])

    with monkeypatch.context() as patch:
        patch.setattr(AdapterStore, "copy", copy_and_write)
        with pytest.raises(ServingError, match="its files are being written"):
            asyncio.run(pool.get("one"))
    with pytest.raises(ModelError, match="is not a complete safetensors file"):
        asyncio.run(pool.get("one"))
    assert engine.loads == []
    assert not list((tmp_path / "copies").iterdir())


def test_an_adapter_that_is_taken_away_is_unknown_and_may_come_back(
    adapter_root: Path, two_versions: Path, served_model_dir: Path, tmp_path: Path
) -> None:
    pool, _ = pool_of(adapter_root, tmp_path, served_model_dir)
    asyncio.run(pool.get("one"))
    shutil.rmtree(adapter_root / "one")
    for _ in range(2):
        with pytest.raises(UnknownAdapterError, match="adapter one: does not exist"):
            asyncio.run(pool.get("one"))
    shutil.copytree(two_versions / "v1", adapter_root / "one")
    assert asyncio.run(pool.get("one"))


def test_copies_of_replaced_versions_are_deleted(
    adapter_root: Path, two_versions: Path, served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool_module, "OLD_VERSION_TTL_S", 0.0)
    pool, _ = pool_of(adapter_root, tmp_path, served_model_dir)

    async def replace() -> tuple[Any, Any]:
        old = await pool.get("one")
        replace_adapter(adapter_root / "one", two_versions / "v2")
        new = await pool.get("one")
        await asyncio.sleep(0.1)
        return old, new

    old, new = asyncio.run(replace())
    assert (Path(old.lora_path).exists(), Path(new.lora_path).exists()) == (False, True)
    shutil.rmtree(tmp_path / "copies")  # something tidies the temporary folder
    assert Path(asyncio.run(pool.get("one")).lora_path, WEIGHTS).exists()


def test_loaded_adapters_are_served_while_the_storage_is_down(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool, _ = pool_of(adapter_root, tmp_path, served_model_dir)
    first = asyncio.run(pool.get("one"))

    def unplugged(*_: Any) -> Any:
        raise OSError("Transport endpoint is not connected")

    monkeypatch.setattr(AdapterStore, "read_version", unplugged)
    with pytest.raises(ServingError, match="adapter two: cannot be read: Transport endpoint"):
        asyncio.run(pool.get("two"))
    monkeypatch.setattr(AdapterStore, "list_names", unplugged)
    assert asyncio.run(pool.get("one")) is first
    with pytest.raises(ServingError, match="is not responding: Transport endpoint"):
        asyncio.run(pool.get("two"))


def test_unknown_names_cost_one_listing_and_no_memory(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listings: list[int] = []
    names = AdapterStore.list_names
    monkeypatch.setattr(AdapterStore, "list_names", lambda root: listings.append(1) or names(root))
    pool, _ = pool_of(adapter_root, tmp_path, served_model_dir, fresh_s=60)
    for number in range(200):
        with pytest.raises(UnknownAdapterError):
            asyncio.run(pool.get(f"nobody-{number}"))
    assert len(listings) == 1
    assert not pool._latest


def test_the_list_of_models_reads_no_adapter(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading hundreds of adapters from a network drive would take minutes."""
    from vllm import AsyncEngineArgs
    from vllm.entrypoints.openai.models.protocol import BaseModelPath
    from vllm.entrypoints.openai.models.serving import OpenAIServingModels

    def read(*_: Any) -> Any:
        raise AssertionError("an adapter's file was opened")

    monkeypatch.setattr(AdapterStore, "read_version", read)
    pool, _ = pool_of(adapter_root, tmp_path, served_model_dir)
    model_config = AsyncEngineArgs(model=str(served_model_dir)).create_model_config()
    client: Any = SimpleNamespace(model_config=model_config, renderer=None, input_processor=None)
    models = OpenAIServingModels(client, [BaseModelPath("base", "path")])
    AdapterResolver(models, pool, AdapterSampling(ModelArgs(model=str(served_model_dir))))
    cards = asyncio.run(models.show_available_models()).data
    assert [(card.id, card.root, card.parent, card.max_model_len) for card in cards] == [
        ("base", "path", None, 256),
        ("base:one", "one", "base", 256),
        ("base:two", "two", "base", 256),
    ]
