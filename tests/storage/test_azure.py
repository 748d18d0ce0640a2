"""Reads datasets through Arrow's Azure client from a small Blob service on loopback.

Every URL names that service and its kind of credentials, because the default ones would ask a metadata service.
"""

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest

from raylm.data.files.listing import expand_path, open_bytes
from raylm.errors import DataError

BLOBS = {"rows/a.jsonl": b'{"text": "a"}\n', "rows/b.jsonl": b'{"text": "b"}\n'}
ADDRESSES = ["abfs://acme.blob.core.windows.net/box", "abfss://box@acme.dfs.core.windows.net"]
DATE = "Mon, 05 Jan 2026 10:00:00 GMT"


class BlobService(BaseHTTPRequestHandler):
    """The account `acme` with the container `box`, without a hierarchical namespace."""

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        if query.get("sig") == "EXPIRED":
            self.reply(403)
        elif "action" in query:
            self.reply(400)
        elif query.get("comp") == "list":
            self.reply(200, list_blobs(query.get("prefix", ""), query.get("delimiter", "")))
        elif (blob := BLOBS.get(url.path.removeprefix("/acme/box/"))) is None:
            self.reply(404)
        elif span := self.headers["x-ms-range"]:
            first, last = map(int, span.removeprefix("bytes=").split("-"))
            self.reply(206, blob[first : last + 1], f"bytes {first}-{last}/{len(blob)}")
        else:
            self.reply(200, blob)

    do_HEAD = do_GET

    def reply(self, status: int, body: bytes = b"", span: str = "") -> None:
        headers = {"Content-Length": str(len(body)), "Content-Range": span, "ETag": '"1"', "Last-Modified": DATE}
        headers |= {"x-ms-creation-time": DATE, "x-ms-blob-type": "BlockBlob", "x-ms-server-encrypted": "true"}
        headers |= {"Content-Type": "application/xml" if body else ""}
        self.send_response(status)
        for name, value in headers.items():
            if value:
                self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)


def list_blobs(prefix: str, delimiter: str) -> bytes:
    entries = {}
    for name, blob in BLOBS.items():
        if not name.startswith(prefix):
            continue
        if delimiter and "/" in name.removeprefix(prefix):
            folder = name[: name.index("/", len(prefix)) + 1]
            entries[folder] = f"<BlobPrefix><Name>{folder}</Name></BlobPrefix>"
        else:
            properties = f"<Last-Modified>{DATE}</Last-Modified><Content-Length>{len(blob)}</Content-Length>"
            entries[name] = f"<Blob><Name>{name}</Name><Properties>{properties}</Properties></Blob>"
    return f"<EnumerationResults><Blobs>{''.join(entries.values())}</Blobs></EnumerationResults>".encode()


@pytest.fixture
def endpoint(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The options that lead a URL to the service."""
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or (name.startswith("AZURE_") and name != "AZURE_TOKEN_CREDENTIALS"):
            monkeypatch.delenv(name)
    with ThreadingHTTPServer(("127.0.0.1", 0), BlobService) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        host = f"127.0.0.1:{server.server_port}"
        yield f"blob_storage_authority={host}&dfs_storage_authority={host}"
        server.shutdown()


@pytest.mark.parametrize("address", ADDRESSES)
@pytest.mark.parametrize(
    ("key", "names"), [("rows/a.jsonl", ["rows/a.jsonl"]), ("rows", list(BLOBS)), ("*/b*", ["rows/b.jsonl"])]
)
def test_files_folders_and_patterns_are_read(endpoint: str, address: str, key: str, names: list[str]) -> None:
    url = f"{address}/{key}?{endpoint}&enable_tls=false&credential_kind=anonymous"
    contents = []
    for path in expand_path(url, (".jsonl",), "data").paths.values():
        with open_bytes(path) as file:
            contents.append(file.read())
    assert contents == [BLOBS[name] for name in names]


def test_a_refusal_does_not_show_the_signature(endpoint: str) -> None:
    with pytest.raises(DataError, match="403") as caught:
        expand_path(f"{ADDRESSES[0]}/rows?{endpoint}&enable_tls=false&sig=EXPIRED", (".jsonl",), "data")
    assert "EXPIRED" not in str(caught.value)


def test_a_url_needs_a_container(endpoint: str) -> None:
    with pytest.raises(DataError, match="names no container"):
        expand_path(f"abfs://acme.blob.core.windows.net?{endpoint}&credential_kind=anonymous", (".jsonl",), "data")


_WITHOUT_CREDENTIALS = """
import sys
from raylm.errors import StorageError
from raylm.storage.paths import parse_path

for url in sys.argv[1:]:
    box = parse_path(url)
    file = box / "rows/a.jsonl"
    for request in (file.read_bytes, file.read_version, box.is_dir, box.list_sizes, lambda: file.write_bytes(b"")):
        try:
            request()
        except StorageError as error:
            print(error)
"""


def test_missing_credentials_are_an_error(endpoint: str) -> None:
    """It takes a process of its own, because Arrow would abort it."""
    urls = [f"{address}?{endpoint}&credential_kind=environment" for address in ADDRESSES]
    result = subprocess.run([sys.executable, "-c", _WITHOUT_CREDENTIALS, *urls], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert ["AZURE_CLIENT_SECRET" in line for line in result.stdout.splitlines()] == [True] * 10
