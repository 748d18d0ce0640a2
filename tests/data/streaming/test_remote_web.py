"""Datasets on a local web server. An interrupted download is an error, not a shorter dataset."""

import gzip
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from raylm.data.files.readers import read_rows
from raylm.errors import DataError
from raylm.storage.locations import parse_location
from tests.data.remote_support import FORMATS, LINES, ROWS, SECRET, read, stopped_by, values_of
from tests.data.support import make_piece_source


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    files: dict[str, bytes] = {}
    headers_of: dict[str, dict[str, str]] = {}
    cut: set[str] = set()

    def do_GET(self) -> None:
        name = self.path.lstrip("/").partition("?")[0]
        if name not in self.files:
            self.send_error(403 if name.startswith("secret") else 404)
            return
        body = self.files[name]
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        for key, value in self.headers_of.get(name, {}).items():
            self.send_header(key, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body[: len(body) // 2] if name in self.cut else body)
            self.close_connection = name in self.cut

    do_HEAD = do_GET

    def log_message(self, *args: Any) -> None:
        pass


@pytest.fixture
def web() -> Iterator[tuple[str, type[_Handler]]]:
    handler = type("Handler", (_Handler,), {"files": {}, "headers_of": {}, "cut": set()})
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield f"http://127.0.0.1:{server.server_address[1]}", handler
    server.shutdown()
    server.server_close()
    thread.join()


@pytest.mark.parametrize("name", FORMATS)
def test_every_format_is_read_from_the_web(web: Any, name: str) -> None:
    """The server does not support partial requests."""
    address, handler = web
    handler.files[name], rows = FORMATS[name]
    assert values_of(read(f"{address}/{name}?token=1")) == rows


def test_a_file_that_the_server_declares_as_packed(web: Any) -> None:
    address, handler = web
    for name in ("a.jsonl.gz", "a.jsonl"):
        handler.files[name] = gzip.compress(LINES)
        handler.headers_of[name] = {"Content-Encoding": "gzip"}
        assert values_of(read(f"{address}/{name}")) == ROWS


def test_files_that_the_web_refuses(web: Any) -> None:
    address, _ = web
    assert stopped_by(f"{address}/absent.jsonl?token={SECRET}").startswith(
        f"{address}/absent.jsonl: cannot be read: the server returned 404 Not Found."
    )
    assert "cannot be read: the server returned 403 Forbidden." in stopped_by(f"{address}/secret.jsonl?token={SECRET}")
    assert "cannot be read: Cannot connect to host 127.0.0.1:9" in stopped_by("http://127.0.0.1:9/a.jsonl")


@pytest.mark.parametrize("name", FORMATS)
def test_a_server_that_cuts_off_is_an_error(web: Any, name: str) -> None:
    address, handler = web
    handler.files[name] = FORMATS[name][0]
    handler.cut.add(name)
    assert name == "a.txt" or stopped_by(f"{address}/{name}").startswith(f"{address}/{name}: ")
    rows = list(read_rows(f"{address}/{name}"))
    assert rows[-1].index == -1
    assert rows[-1].problem == "cannot be read: the server closed the connection in the middle of the file."


def test_another_web_file_has_another_fingerprint(web: Any) -> None:
    """If a server sends neither time nor etag, there is no fingerprint, and the dataset is not cached."""
    address, handler = web
    handler.files["a.jsonl"] = LINES
    path = f"{address}/a.jsonl"
    assert parse_location(path).read_version() == ""
    seen = set()
    for headers in ({"ETag": "1"}, {"ETag": "2"}, {"Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}):
        handler.headers_of["a.jsonl"] = headers
        assert parse_location(path).read_version() == parse_location(path).read_version()
        seen.add(parse_location(path).read_version())
    assert len(seen) == 3


def test_what_could_not_be_read_is_not_cached(web: Any, tmp_path: Path) -> None:
    """The next attempt may succeed. A bad row before the error does not hide it."""
    address, handler = web
    handler.files["a.jsonl"] = b"{\n" + LINES
    handler.headers_of["a.jsonl"] = {"ETag": "1"}
    source = make_piece_source(tmp_path, f"{address}/a.jsonl?token={SECRET}", on_bad_row="quarantine")
    handler.cut.add("a.jsonl")
    with pytest.raises(DataError, match=r"a\.jsonl: cannot be read: the server closed the connection"):
        source.list_pieces()
    assert not list(tmp_path.glob("cache/pieces/*"))
    handler.cut.clear()
    assert sum(piece.num_rows for piece in source.list_pieces()) == 21
    assert list(tmp_path.glob("cache/pieces/*"))
    assert not any(SECRET.encode() in file.read_bytes() for file in tmp_path.glob("cache/*/*"))


def test_a_web_file_without_a_version_is_not_cached(web: Any, tmp_path: Path) -> None:
    address, handler = web
    handler.files["a.jsonl"] = LINES
    source = make_piece_source(tmp_path, f"{address}/a.jsonl")
    assert sum(piece.num_rows for piece in source.list_pieces()) == 20
    handler.files["a.jsonl"] = LINES * 2
    assert sum(piece.num_rows for piece in source.list_pieces()) == 40
    assert not (tmp_path / "cache").exists()
