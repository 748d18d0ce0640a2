"""The files of the cache, in a folder and in object storage."""

import os
import pickle
from pathlib import Path
from typing import Any

import pytest

from raylm.errors import DataError
from raylm.storage.cache import Cache, resolve_cache_root
from raylm.storage.paths import AnyPath, to_location
from tests.data.remote_support import SECRET
from tests.data.support import at_once

CONTENT = bytes(range(256)) * 100


@pytest.fixture
def cache(store: AnyPath) -> Cache:
    cache = Cache(to_location(store), "key")
    cache.create()
    return cache


def test_files_are_written_and_listed(cache: Cache, caplog: pytest.LogCaptureFixture) -> None:
    """Arrow would compress a file with the name `b.gz`."""
    assert (cache.read("a"), cache.list_names()) == (None, [])
    for name, content in (("b.gz", b"old"), ("b.gz", CONTENT), ("a", b"")):
        cache.write(name, content)
    assert (cache.read("a"), cache.read("b.gz"), cache.list_names()) == (b"", CONTENT, ["a", "b.gz"])
    other = Cache(cache.root, "other")
    assert (other.read("a"), other.list_names()) == (None, [])
    assert not caplog.messages


def test_runs_that_write_at_once_read_only_whole_files(cache: Cache) -> None:
    found = []

    def write_and_read() -> None:
        for _ in range(3):
            cache.write("a", CONTENT)
            found.append(cache.read("a"))

    at_once(write_and_read)
    assert found == [CONTENT] * 12
    assert cache.list_names() == ["a"]


@pytest.mark.parametrize("damage", ["flipped", "shorter", "empty", "of another name"])
def test_a_damaged_file_is_not_used(tmp_path: Path, caplog: pytest.LogCaptureFixture, damage: str) -> None:
    cache = Cache(str(tmp_path), "key")
    cache.write("a", CONTENT)
    cache.write("b", CONTENT)
    stored = (tmp_path / "key" / "a").read_bytes()
    damaged = {
        "flipped": stored[:40] + bytes([stored[40] ^ 1]) + stored[41:],
        "shorter": stored[:-1],
        "empty": b"",
        "of another name": (tmp_path / "key" / "b").read_bytes(),
    }
    (tmp_path / "key" / "a").write_bytes(damaged[damage])
    assert cache.read("a") is None
    assert caplog.messages == [f"{tmp_path}/key/a: is damaged, so it will be rebuilt"]
    assert not (tmp_path / "key" / "a").exists()


def test_a_damaged_object_is_not_used(cache: Cache, store: AnyPath) -> None:
    cache.write("a", CONTENT)
    (store / "key/a").write_bytes(b"x" + (store / "key/a").read_bytes()[1:])
    assert cache.read("a") is None
    assert cache.list_names() == []


def test_a_cache_takes_no_credentials_along(bucket: Any) -> None:
    cache = Cache("s3://data/cache", "key")
    cache.create()
    pickled = pickle.dumps(cache)
    assert SECRET.encode() not in pickled
    pickle.loads(pickled).write("a", CONTENT)  # noqa: S301
    assert cache.read("a") == CONTENT


def test_where_the_cache_lies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    folder = f"raylm-{os.geteuid()}/data"
    assert resolve_cache_root(True) == str(tmp_path / folder)
    assert resolve_cache_root(False) is None
    assert resolve_cache_root("x") == str(tmp_path / "x")
    assert resolve_cache_root("s3://bucket/x") == "s3://bucket/x"
    monkeypatch.setenv("HF_HOME", "y")
    assert resolve_cache_root(True) == str(tmp_path / "y" / folder), "the feeder may have another working directory"


def test_a_cache_that_cannot_be(
    bucket: Any, gcs_emulator: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_text("")
    problems = {
        str(tmp_path / "file"): "cannot be used for the cache",
        "ftp://host/x": "is not in object storage",
        "s3://absent-bucket/x": "s3://absent-bucket/x: cannot be used for the cache: .*bucket does not exist",
        f"gs://anonymous@absent/x?scheme=http&endpoint_override={gcs_emulator}": "the cache: there is no such bucket",
    }
    for root, problem in problems.items():
        with pytest.raises(DataError, match=problem):
            Cache(root, "key").create()
    monkeypatch.setattr("raylm.storage.filesystem._ATTEMPTS", 1)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    with pytest.raises(DataError, match="cannot be used for the cache"):
        Cache("s3://data/x", "key").create()


def test_the_users_cache_is_private_on_a_node_that_lacks_it(tmp_path: Path) -> None:
    user_cache = tmp_path / f"raylm-{os.geteuid()}"
    Cache(str(user_cache / "data"), "rows").write("name", b"rows")
    assert user_cache.stat().st_mode & 0o777 == 0o700
