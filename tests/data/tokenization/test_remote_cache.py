"""The cache of tokenized rows on object storage (a local S3 server)."""

from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from raylm.config.data import DataConfig
from raylm.data.batching.sampler import plan_run
from raylm.data.cache import Cache
from raylm.data.tokenization import pipeline as store_module
from raylm.data.tokenization.table import gather_sequences
from raylm.errors import DataError
from tests.data.remote_support import FORMATS, SECRET, put
from tests.data.support import at_once

TABLE = pa.table({"reason": ["", "too_long"], "problem": ["", "x"], "n": [1, 2]})


def _cache(root: str = "s3://data/cache") -> Cache:
    cache = Cache(root, "key")
    cache.create()
    return cache


def test_an_entry_on_s3_is_complete_or_absent(bucket: Any) -> None:
    cache = _cache()
    shard = cache.write(TABLE)
    assert cache.list_shards() is None
    cache.commit([shard])
    assert cache.list_shards() == [shard]
    assert cache.read(shard) == TABLE
    content = bucket.Object(f"cache/key/{shard}").get()["Body"].read()
    put(bucket, f"cache/key/{shard}", content[:-1] + b"x")
    with pytest.raises((OSError, ValueError)):
        cache.read(shard)


def test_two_runs_at_once_leave_a_whole_entry_on_s3(bucket: Any) -> None:
    cache = _cache()
    at_once(lambda: cache.commit([cache.write(TABLE) for _ in range(3)]))
    shards = cache.list_shards()
    assert shards is not None
    assert [cache.read(shard) for shard in shards] == [TABLE] * 3


def test_a_cache_takes_no_credentials_along(bucket: Any) -> None:
    import pickle

    cache = _cache()
    pickled = pickle.dumps(cache)
    assert SECRET.encode() not in pickled
    shard = pickle.loads(pickled).write(TABLE)  # noqa: S301
    assert cache.read(shard) == TABLE


def test_a_cache_that_cannot_be(bucket: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(
        DataError, match="s3://absent-bucket/x: cannot be used for the cache: Bucket 'absent-bucket' not found"
    ):
        _cache("s3://absent-bucket/x")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    with pytest.raises(DataError, match="cannot be used for the cache"):
        _cache("s3://data/x")


@pytest.mark.slow
def test_data_and_cache_on_s3_through_ray(
    ray_cluster: Any,
    bucket: Any,
    s3_server: str,
    tiny_model_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """An empty, a filled and a damaged cache give the same rows and the same training order as local files."""
    monkeypatch.setattr(store_module, "SMALL_BYTES", -1)  # local files take the way of large datasets too
    calls: list[int] = []
    tokenized = store_module._tokenize
    monkeypatch.setattr(store_module, "_tokenize", lambda *given: calls.append(1) or tokenized(*given))
    options = f"?endpoint_override={s3_server.removeprefix('http://')}&scheme=http"  # Ray's workers started earlier
    (tmp_path / "in").mkdir()
    for name in ("a.jsonl", "b.jsonl.gz", "c.parquet"):
        content = FORMATS["a" + name[1:]][0]
        put(bucket, f"in/{name}", content)
        (tmp_path / "in" / name).write_bytes(content)

    def run(source: str, cache: str | bool) -> Any:
        section = DataConfig.model_validate({"train": source, "cache": cache, "max_seq_len": 64})
        store, report = store_module.tokenize_files(
            section.train, section, store_module.TokenizerSource(str(tiny_model_dir), "tiny")
        )
        found = gather_sequences(store, store.blocks.argsort(kind="stable"))
        plan = plan_run(
            store.lengths, max_seq_len=64, packing=True, shuffle=True, seed=3, num_epochs=2, global_batch_size=8
        )
        order = [plan.get_sequences(step, place)[1].tolist() for step in range(plan.num_steps) for place in range(8)]
        return report.rows, [x.tolist() for x in found.input_ids], [x.tolist() for x in found.loss_masks], order

    local = run(str(tmp_path / "in"), str(tmp_path / "cache"))
    assert local[0] == 60
    assert run(str(tmp_path / "in"), str(tmp_path / "cache")) == local
    assert len(calls) == 1
    remote = f"s3://data/in{options}"
    cache = f"s3://data/cache{options}"
    assert run(remote, cache) == local
    assert run(remote, cache) == local
    assert len(calls) == 2
    keys = [found.key for found in bucket.objects.filter(Prefix="cache/")]
    shard = next(key for key in keys if key.endswith(".parquet"))
    size = bucket.Object(shard).content_length
    put(bucket, shard, b"x" * size)
    assert run(remote, cache) == local
    assert "the cache is damaged, tokenizing again" in caplog.text
    assert run(remote, cache) == local
    assert len(calls) == 3
