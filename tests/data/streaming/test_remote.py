"""Datasets on object storage (a local S3 server): listing, reading and errors."""

import gzip
import os
import socket
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

from raylm.config.data import DataConfig
from raylm.data.detection.resolve import list_files
from raylm.data.files.readers import format_position
from raylm.errors import DataError
from raylm.storage.filesystem import format_path, resolve_filesystem
from raylm.storage.locations import parse_location
from tests.data.remote_support import FORMATS, LINES, ROWS, paths, put, read, stopped_by, values_of


@pytest.mark.parametrize("name", FORMATS)
def test_every_format_is_read_from_s3(bucket: Any, name: str) -> None:
    content, rows = FORMATS[name]
    put(bucket, f"in/{name}", content)
    assert values_of(read(f"s3://data/in/{name}")) == rows


def test_folders_patterns_and_lists_on_s3(bucket: Any) -> None:
    """The rules are the same as for local folders: sorted, no hidden files, and `*` does not match `/`."""
    for key in ("in/b.jsonl", "in/a.json.md", "in/.hidden.jsonl", "in/_tmp.jsonl", "in/sub/c.jsonl", "inner.jsonl"):
        put(bucket, key)
    put(bucket, "in/a.csv", FORMATS["a.csv"][0])
    put(bucket, "notes/README.md", b"")
    put(bucket, "in/empty/", b"")
    wanted = ["s3://data/in/a.csv", "s3://data/in/b.jsonl", "s3://data/in/sub/c.jsonl"]
    assert paths("s3://data/in") == paths("s3://data/in/") == wanted
    assert paths("s3://data/in/*.jsonl") == ["s3://data/in/_tmp.jsonl", "s3://data/in/b.jsonl"]
    assert paths("s3://data/**/c.jsonl") == ["s3://data/in/sub/c.jsonl"]
    assert paths("s3://data/*/[bc].jsonl") == ["s3://data/in/b.jsonl"]
    files = list_files(
        DataConfig.model_validate({"train": ["s3://data/inner.jsonl", {"path": "s3://data/in", "weight": 0.5}]}).train
    )
    assert [file.weight for file in files] == [1, 0.5, 0.5, 0.5]
    assert len(values_of(read("s3://data/inner.jsonl", "s3://data/in"))) == 80
    for path in ("data/notes", "data/in/*.txt", "data/absent.jsonl", "absent-bucket/a.jsonl"):
        with pytest.raises(DataError, match="there is no such object, and no folder with dataset files"):
            paths(f"s3://{path}")
    with pytest.raises(DataError, match="cannot be listed: Invalid pattern"):
        paths("s3://data/in/a**.jsonl")


def test_patterns_are_those_of_folders(bucket: Any, tmp_path: Path) -> None:
    """Compares the matches in a bucket with those in a local folder with the same names."""
    for name in ("a.x", "b/a.x", "b/c/a.x", "b/.c/a.x", ".h.x", "b/a.y"):
        put(bucket, name, b"")
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("")
    for pattern in ("*.x", "*/*.x", "**/*.x", "b/**/a.x", "[ab].x", "b/.c/*", "**/a.[xy]", "b/*/a.x"):
        found = [os.path.relpath(name, tmp_path) for name in paths(f"{tmp_path}/{pattern}")]
        assert paths(f"s3://data/{pattern}") == [f"s3://data/{name}" for name in found], pattern


def test_keys_are_taken_as_they_are(bucket: Any) -> None:
    for key in ("odd/a b#c%20d+é.jsonl", "odd/x.jsonl"):
        put(bucket, key)
    assert paths("s3://data/odd") == ["s3://data/odd/a b#c%20d+é.jsonl", "s3://data/odd/x.jsonl"]
    assert len(values_of(read("s3://data/odd"))) == 40


def test_an_endpoint_in_the_url(bucket: Any, s3_server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    put(bucket, "in/a.jsonl")
    options = f"?endpoint_override={s3_server.removeprefix('http://')}&scheme=http"
    assert paths(f"s3://data/in{options}") == [f"s3://data/in/a.jsonl{options}"]
    assert values_of(read(f"s3://data/in/*.jsonl{options}")) == ROWS
    with pytest.raises(DataError, match="unknown option color; supported: endpoint_override, region, scheme"):
        paths("s3://data/in?color=red")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", s3_server)
    assert paths("s3://data/in") == ["s3://data/in/a.jsonl"]


def test_errors_name_the_url_and_the_line(bucket: Any) -> None:
    put(bucket, "in/a.jsonl.gz", gzip.compress(LINES + b'\n{"a": "\xff"}\n'))
    bad = next(row for row in read("s3://data/in") if row.text is None)
    assert format_position("s3://data/in/a.jsonl.gz", bad.index, bad.line) == "s3://data/in/a.jsonl.gz: line 22"
    put(bucket, "in/a.jsonl.gz", gzip.compress(LINES)[:-20])
    assert read("s3://data/in")[-1].problem == "cannot be read: Truncated compressed stream."
    put(bucket, "b.parquet", FORMATS["a.parquet"][0][:-30])
    assert read("s3://data/b.parquet")[-1].problem.startswith("cannot be read: Parquet magic bytes not found")


def _check_credentials(s3_server: str, from_request: bytes) -> None:
    headers = {"Content-Type": "text/plain"}
    urlopen(Request(f"{s3_server}/moto-api/reset-auth", data=from_request, headers=headers, method="POST"))


def test_refused_credentials(bucket: Any, s3_server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also without any credentials."""
    put(bucket, "a.jsonl")
    _check_credentials(s3_server, from_request=b"0")
    try:
        message = stopped_by("s3://data/a.jsonl")
    finally:
        _check_credentials(s3_server, from_request=b"inf")
    assert message.startswith("s3://data/a.jsonl: cannot be listed: ")
    assert "ACCESS_DENIED" in message
    assert message.count("before `ray start`") == 1
    assert paths("s3://data/a.jsonl")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    assert "ACCESS_DENIED" in stopped_by("s3://data/a.jsonl")


def test_an_endpoint_that_is_not_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.storage.filesystem._ATTEMPTS", 1)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    message = stopped_by("s3://data/a.jsonl")
    assert message.startswith("s3://data/a.jsonl: cannot be listed: ")
    assert "127.0.0.1:9" in message


def test_passwords_stay_out_of_urls_and_messages() -> None:
    for path in ("s3://key:pass@data/a.jsonl", "https://user:pass@127.0.0.1/a.jsonl", "abfs://box:pass@host/a.jsonl"):
        with pytest.raises(DataError, match="contains a password") as fault:
            paths(path)
        assert ":pass" not in str(fault.value)
    assert format_path("https://host/a.jsonl?X-Amz-Signature=1") == "https://host/a.jsonl"
    assert format_position("https://host/a.jsonl?sig=1", 0, 3) == "https://host/a.jsonl: line 3"
    assert format_path("data/what?.jsonl") == "data/what?.jsonl"


def test_google_and_azure_urls_have_their_file_systems() -> None:
    """There is no server, so only the type of the file system is checked."""
    assert resolve_filesystem("gs://anonymous@box/a/b.jsonl")[0].type_name == "gcs"
    azure = "abfs://box@account.dfs.core.windows.net/a.jsonl?credential_kind=anonymous"
    assert resolve_filesystem(azure)[0].type_name == "abfs"


def test_another_object_has_another_fingerprint(bucket: Any) -> None:
    """The test writes two objects of the same size within one second, so their times are equal."""
    put(bucket, "a.jsonl", b'{"text": "a"}\n')
    before = parse_location("s3://data/a.jsonl").read_version()
    assert parse_location("s3://data/a.jsonl").read_version() == before
    put(bucket, "a.jsonl", b'{"text": "b"}\n')
    assert parse_location("s3://data/a.jsonl").read_version() != before


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_a_silent_s3_endpoint_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.storage.filesystem._RESPONSE_S", 1)
    monkeypatch.setattr("raylm.storage.filesystem._ATTEMPTS", 1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        assert "Timeout was reached" in stopped_by("s3://data/a.jsonl")


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_google_storage_gives_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """By default, Arrow retries for 15 minutes."""
    monkeypatch.setattr("raylm.storage.filesystem._GOOGLE_RETRIES_S", 1)
    assert "cannot be listed" in stopped_by("gs://anonymous@box/a.jsonl?scheme=http&endpoint_override=127.0.0.1:1")
