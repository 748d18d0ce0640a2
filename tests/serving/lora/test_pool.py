"""Versions of adapters, with a fake engine."""

import asyncio
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raylm.config.serving import ModelArgs
from raylm.errors import ModelError, ServingError
from raylm.serving.lora.generation import AdapterSampling
from raylm.serving.lora.pool import UnknownAdapterError
from raylm.serving.lora.routes import AdapterResolver
from raylm.serving.lora.store import AdapterStore
from tests.serving.lora.support import (
    CountingEngine,
    RunningPool,
    edit_config,
    load_adapter,
    pool_of,
    replace_adapter,
    request_adapter,
    run_pool,
)
from tests.support.waiting import wait_until

WEIGHTS = "adapter_model.safetensors"


@pytest.mark.parametrize("cancelled", [False, True])
def test_requests_that_come_together_load_once(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path, cancelled: bool
) -> None:
    """Also if the client of the first request disconnects."""
    pool, engine = pool_of(adapter_root, tmp_path, served_model_dir, fresh_s=60)

    async def together() -> list[Any]:
        tasks = [asyncio.create_task(request_adapter(pool, "one")) for _ in range(20)]
        await asyncio.sleep(0.005)
        if cancelled:
            tasks[0].cancel()
        return await asyncio.gather(*tasks[1:])

    assert len({adapter.lora_name for adapter in asyncio.run(together())}) == 1
    assert [engine_id for _, engine_id in engine.loads] == [1]


@pytest.fixture
def engine_and_pool(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path
) -> Iterator[tuple[CountingEngine, RunningPool]]:
    """The pool checks its adapters every few milliseconds, and keeps two of them."""
    pool, engine = pool_of(adapter_root, tmp_path, served_model_dir, max_adapters=2, fresh_s=0.005)
    with run_pool(pool) as running:
        yield engine, running


@pytest.fixture
def engine(engine_and_pool: tuple[CountingEngine, RunningPool]) -> CountingEngine:
    return engine_and_pool[0]


@pytest.fixture
def pool(engine_and_pool: tuple[CountingEngine, RunningPool]) -> RunningPool:
    return engine_and_pool[1]


@pytest.fixture
def wait_for_checks(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Returns a function that waits until an adapter's files have been checked a few more times."""
    checks = Counter[str]()
    read_version = AdapterStore.read_version

    def count_and_read(store: AdapterStore, name: str) -> str | None:
        checks[name] += 1
        return read_version(store, name)

    def wait(name: str) -> None:
        enough = checks[name] + 5
        wait_until(lambda: checks[name] >= enough, f"{name} has been checked", interval_s=0.01)

    monkeypatch.setattr(AdapterStore, "read_version", count_and_read)
    return wait


def list_copies(tmp_path: Path) -> list[str]:
    return sorted(folder.name.partition("@")[0] for folder in (tmp_path / "copies").iterdir())


def is_served(pool: RunningPool, name: str) -> bool:
    with suppress(ModelError, UnknownAdapterError):
        return bool(pool.get(name))
    return False


def test_new_files_are_noticed_without_a_request_and_get_a_new_id(
    pool: RunningPool, engine: CountingEngine, adapter_root: Path, two_versions: Path, wait_for_checks: Any
) -> None:
    """Neither the engine id nor the name and path, which identify cached blocks, are ever used for two versions."""
    with pool.use("one") as first:
        wait_for_checks("one")
        assert pool.get("one") is first
        replace_adapter(adapter_root / "one", two_versions / "v2")
        wait_for_checks("one")
        assert len(engine.loads) == 2
        second = pool.get("one")
        for field in ("lora_name", "lora_int_id", "lora_path"):
            assert getattr(first, field) != getattr(second, field)
        for adapter, version in ((first, "v1"), (second, "v2")):
            assert Path(adapter.lora_path, WEIGHTS).read_bytes() == (two_versions / version / WEIGHTS).read_bytes()


def test_a_refused_version_does_not_replace_the_one_that_is_served(
    pool: RunningPool, engine: CountingEngine, adapter_root: Path, wait_for_checks: Any, caplog: Any
) -> None:
    first = pool.get("one")
    for name in ("one", "two"):
        edit_config(use_dora=True)(adapter_root / name)
    wait_for_checks("one")
    assert pool.get("one") is first
    assert caplog.text.count("adapter one: uses DoRA") == 1
    with pytest.raises(ModelError, match="uses DoRA"):
        pool.get("two")
    edit_config(use_dora=False)(adapter_root / "two")
    wait_until(lambda: is_served(pool, "two"), "the repaired adapter is served")
    assert len(engine.loads) == 2


def test_a_version_that_the_engine_once_rejected_is_tried_again(
    pool: RunningPool, engine: CountingEngine, adapter_root: Path, two_versions: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.serving.lora.pool.REFUSAL_TTL_S", 0.05)
    first = pool.get("one")
    monkeypatch.setattr(engine, "add_lora", AsyncMock(side_effect=[Exception("out of memory"), None]))
    replace_adapter(adapter_root / "one", two_versions / "v2")
    wait_until(lambda: pool.get("one") is not first, "the new version is served")


def test_an_adapter_that_is_replaced_during_its_first_load_is_copied_again(
    adapter_root: Path, served_model_dir: Path, two_versions: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = AdapterStore.copy

    def copy_and_replace(*given: Any) -> None:
        copy(*given)
        monkeypatch.setattr(AdapterStore, "copy", copy)
        replace_adapter(adapter_root / "one", two_versions / "v2")

    monkeypatch.setattr(AdapterStore, "copy", copy_and_replace)
    pool, engine = pool_of(adapter_root, tmp_path, served_model_dir, fresh_s=60)
    with run_pool(pool) as running, running.use("one") as adapter:
        assert Path(adapter.lora_path, WEIGHTS).read_bytes() == (two_versions / "v2" / WEIGHTS).read_bytes()
    assert len(engine.loads) == 1


def test_files_that_are_being_written_are_not_loaded(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    weights = adapter_root / "one" / WEIGHTS
    content = weights.read_bytes()
    versions = iter([content, content, content, content[:-4]])  # each write has a new time
    copy = AdapterStore.copy

    def copy_and_write(*given: Any) -> None:
        copy(*given)
        weights.write_bytes(next(versions))

    monkeypatch.setattr(AdapterStore, "copy", copy_and_write)
    for error, message in ((ServingError, "are being written"), (ModelError, "is not a complete safetensors file")):
        pool, engine = pool_of(adapter_root, tmp_path, served_model_dir)
        with pytest.raises(error, match=message):
            load_adapter(pool, "one")
        assert engine.loads == []
    assert list_copies(tmp_path) == []


def test_a_removed_adapter_finishes_its_requests_and_may_come_back(
    pool: RunningPool, adapter_root: Path, two_versions: Path, tmp_path: Path, wait_for_checks: Any
) -> None:
    with pool.use("one"):
        (adapter_root / "one").rename(adapter_root / ".removed")
        wait_for_checks("one")
        with pytest.raises(UnknownAdapterError, match="adapter one: does not exist"):
            pool.get("one")
        assert list_copies(tmp_path) == ["one"]
    wait_until(lambda: not list_copies(tmp_path), "its copy is deleted")
    shutil.copytree(two_versions / "v1", adapter_root / "one")
    wait_until(lambda: is_served(pool, "one"), "it's served again")


def test_a_replaced_copy_is_deleted_once_no_earlier_request_runs(
    pool: RunningPool,
    engine: CountingEngine,
    adapter_root: Path,
    two_versions: Path,
    tmp_path: Path,
    wait_for_checks: Any,
) -> None:
    """The first request may have got the second version from vLLM's table. Later requests hold no older version."""
    with ExitStack() as later:
        with pool.use("one"):
            for version in ("v2", "v1"):
                replace_adapter(adapter_root / "one", two_versions / version)
                wait_for_checks("one")
            newest = later.enter_context(pool.use("one"))
            assert list_copies(tmp_path) == ["one"] * 3
        wait_for_checks("one")
        assert list((tmp_path / "copies").iterdir()) == [Path(newest.lora_path)]
        assert engine.removed_ids == [1, 2]


def test_a_copy_that_something_else_deletes_is_made_again(
    pool: RunningPool, tmp_path: Path, wait_for_checks: Any
) -> None:
    pool.get("one")
    (tmp_path / "copies").rename(tmp_path / "trash")
    wait_for_checks("one")
    assert Path(pool.get("one").lora_path, WEIGHTS).exists()


def test_only_the_most_recent_adapters_and_those_in_use_stay_on_disk(
    pool: RunningPool, engine: CountingEngine, adapter_root: Path, tmp_path: Path, wait_for_checks: Any
) -> None:
    for name in "abc":
        shutil.copytree(adapter_root / "one", adapter_root / name)
    edit_config(use_dora=True)(adapter_root / "two")
    with pool.use("one"):
        for name in "abcb":
            pool.get(name)
        assert not is_served(pool, "two")  # and takes no other adapter's place
        wait_until(lambda: "a" not in list_copies(tmp_path), "the least recently used is deleted")
        wait_for_checks("one")
        assert list_copies(tmp_path) == ["b", "c", "one"]
    wait_until(lambda: list_copies(tmp_path) == ["b", "c"], "the copy that was in use is deleted")
    assert sorted(engine.removed_ids) == [1, 2]
    assert Path(pool.get("one").lora_path, WEIGHTS).exists()


def test_a_loaded_adapter_does_not_wait_for_storage_that_hangs(
    pool: RunningPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = pool.get("one")
    has_begun = threading.Event()
    may_end = threading.Event()

    def hang(*_: Any) -> None:
        has_begun.set()
        may_end.wait(30)  # then the adapter seems to be gone

    for method in ("read_version", "list_names"):
        monkeypatch.setattr(AdapterStore, method, hang)
    has_begun.wait()
    assert pool.get("one") is first
    may_end.set()


def test_loaded_adapters_are_served_while_the_storage_is_down(
    pool: RunningPool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    first = pool.get("one")
    failures = []

    def unplugged(*_: Any) -> Any:
        failures.append(1)
        raise OSError("Transport endpoint is not connected")

    monkeypatch.setattr(AdapterStore, "read_version", unplugged)
    with pytest.raises(ServingError, match="adapter two: cannot be read: Transport endpoint"):
        pool.get("two")
    monkeypatch.setattr(AdapterStore, "list_names", unplugged)
    wait_until(lambda: len(failures) > 10, "several checks have failed")
    assert pool.get("one") is first
    assert caplog.text.count("Still serving") == 1
    with pytest.raises(ServingError, match="is not responding: Transport endpoint"):
        pool.get("three")


def test_unknown_names_cost_one_listing_and_no_memory(
    adapter_root: Path, served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listings: list[int] = []
    names = AdapterStore.list_names
    monkeypatch.setattr(AdapterStore, "list_names", lambda root: listings.append(1) or names(root))
    pool, _ = pool_of(adapter_root, tmp_path, served_model_dir, fresh_s=60)
    for number in range(200):
        with pytest.raises(UnknownAdapterError):
            load_adapter(pool, f"nobody-{number}")
    assert len(listings) == 1
    assert not pool._adapters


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
    AdapterResolver(models, pool, AdapterSampling(ModelArgs(model=str(served_model_dir))), max_loras=8)
    cards = asyncio.run(models.show_available_models()).data
    assert [(card.id, card.root, card.parent, card.max_model_len) for card in cards] == [
        ("base", "path", None, 256),
        ("base:one", "one", "base", 256),
        ("base:two", "two", "base", 256),
    ]


def test_vllms_table_has_no_deleted_copy(adapter_root: Path, served_model_dir: Path, tmp_path: Path) -> None:
    """The engine would die if it had to reread one."""
    pool, _ = pool_of(adapter_root, tmp_path, served_model_dir, max_adapters=1, fresh_s=0.005)
    models: Any = SimpleNamespace(base_model_paths=[SimpleNamespace(name="base")], lora_requests={})
    AdapterResolver(models, pool, AdapterSampling(ModelArgs(model=str(served_model_dir))), max_loras=8)
    with run_pool(pool) as running:
        models.lora_requests |= dict.fromkeys(("one", "base:one"), running.get("one"))
        models.lora_requests["two"] = running.get("two")
        wait_until(lambda: list_copies(tmp_path) == ["two"], "the first copy is deleted")
    assert list(models.lora_requests) == ["two"]
