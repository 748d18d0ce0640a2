import copy
import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from raylm.data.tokenization.pipeline import find_cache

from raylm.config.data import DataConfig
from raylm.data.cache import MANIFEST, Cache, resolve_cache_root
from raylm.data.sources.resolve import list_files
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import DataError
from tests.data.support import at_once

TABLE = pa.table({"reason": ["", "too_long"], "problem": ["", "x"], "n": [1, 2]})


@pytest.fixture
def cache(tmp_path: Path) -> Cache:
    entry = Cache(str(tmp_path), "key")
    entry.create()
    return entry


def test_an_entry_is_complete_or_absent(cache: Cache) -> None:
    shard = cache.write(TABLE)
    assert cache.list_shards() is None
    cache.commit([shard])
    assert cache.list_shards() == [shard]
    assert cache.read(shard) == TABLE
    assert Cache(cache.root, "other").list_shards() is None


@pytest.mark.parametrize("damage", ["flipped", "shorter", "gone"])
def test_a_damaged_shard_is_found(cache: Cache, damage: str) -> None:
    shard = cache.write(TABLE)
    file = Path(cache.root) / "key" / shard
    content = file.read_bytes()
    if damage == "flipped":
        file.write_bytes(content[:40] + bytes([content[40] ^ 1]) + content[41:])
    else:
        file.unlink() if damage == "gone" else file.write_bytes(content[:-1])
    with pytest.raises((OSError, ValueError)):
        cache.read(shard)


def test_two_runs_at_once_leave_a_whole_entry(cache: Cache) -> None:
    at_once(lambda: cache.commit([cache.write(TABLE) for _ in range(5)]))
    shards = cache.list_shards()
    assert shards is not None
    assert [cache.read(shard) for shard in shards] == [TABLE] * 5


def test_where_the_cache_lies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAYLM_DATA_CACHE", str(tmp_path))
    assert resolve_cache_root(True, num_nodes=1) == str(tmp_path)
    assert resolve_cache_root(True, num_nodes=2) is None
    assert resolve_cache_root(False, num_nodes=1) is None
    assert resolve_cache_root(str(tmp_path / "x"), num_nodes=2) == str(tmp_path / "x")
    assert resolve_cache_root("s3://bucket/x", num_nodes=2) == "s3://bucket/x"
    (tmp_path / "file").write_text("")
    for root, said in ((str(tmp_path / "file"), "cannot be used for the cache"), ("ftp://host/x", "cannot be reached")):
        with pytest.raises(DataError, match=said):
            Cache(root, "key").create()


def test_a_second_run_does_not_tokenize(
    ray_cluster: Any, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    """Changed data or options and damaged shards are tokenized again. Weights and epochs are not part of the key."""
    from raylm.data.tokenization import pipeline

    data = tmp_path / "a.jsonl"
    rows = [{"question": f"q{n}", "answer": "yes"} for n in range(8)]
    data.write_text("".join(json.dumps(row) + "\n" for row in [*rows, {"bad": 1}]))
    source = pipeline.TokenizerSource(str(tiny_model_dir), "tiny")
    calls: list[int] = []
    real = pipeline._tokenize
    monkeypatch.setattr(pipeline, "_tokenize", lambda *given: calls.append(1) or real(*given))

    def run(**options: Any) -> Any:
        tree = {"train": [{"path": str(data), "weight": options.pop("weight", 1)}], "cache": str(tmp_path / "cache")}
        section = DataConfig.model_validate({**tree, "max_seq_len": 64, **options})
        found, report = pipeline.tokenize_files(section.train, section, source)
        return found.lengths.tolist(), report.rejected_by_reason, report.rows

    first = run()
    assert first[1:] == ({"malformed": 1}, 9)
    assert run() == first
    assert run(weight=2) == first
    assert len(calls) == 1
    assert run(max_seq_len=32) == first
    assert len(calls) == 2
    assert run(max_rows=3)[0] == first[0][:3]
    for shard in (tmp_path / "cache").glob("*/*.parquet"):
        shard.write_bytes(shard.read_bytes()[:-1] + b"x")
    assert run() == first
    assert len(calls) == 4
    for manifest in (tmp_path / "cache").glob(f"*/{MANIFEST}"):
        manifest.write_text('{"shards": [')
    assert run() == first
    assert len(calls) == 5
    with data.open("a") as file:
        file.write(json.dumps(rows[0]) + "\n")
    assert run()[2] == 10
    assert len(calls) == 6


def test_only_templates_with_a_date_are_tokenized_again_the_next_day(
    tokenizer: Any, tiny_model_dir: Path, tmp_path: Path
) -> None:
    (tmp_path / "a.jsonl").write_text("{}\n")
    source = TokenizerSource(str(tiny_model_dir), "tiny")
    dated = copy.deepcopy(tokenizer)
    dated.chat_template = "{{ strftime_now('%d %b %Y') }}" + tokenizer.chat_template

    def find(tokenizer: Any, date: str) -> Cache | None:
        section = DataConfig.model_validate({"train": str(tmp_path / "a.jsonl"), "cache": str(tmp_path), "date": date})
        return find_cache(list_files(section.train), section, source, tokenizer, 0)

    assert find(tokenizer, "2026-12-23") == find(tokenizer, "2026-12-24") is not None
    assert find(dated, "2026-12-23") != find(dated, "2026-12-24")


def test_a_hub_dataset_is_cached_by_its_commit(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from huggingface_hub import DatasetInfo, HfApi

    source = TokenizerSource(str(tiny_model_dir), "tiny")

    def find(**options: str) -> Cache | None:
        """Returns the cache entry of a dataset on the hub."""
        section = DataConfig.model_validate({"train": {"path": "hf://a/b", **options}, "cache": str(tmp_path)})
        return find_cache(list_files(section.train), section, source, source.load(), 0)

    assert find() is find(revision="main") is None, "tests do not reach the hub"
    assert find(revision="a" * 40) is not None
    commits = ["a" * 40]
    monkeypatch.setattr(HfApi, "dataset_info", lambda _, name, **__: DatasetInfo(id=name, sha=commits[-1]))
    before = find(revision="main")
    assert find(revision="main") == before is not None
    commits.append("b" * 40)
    assert find(revision="main") != before
