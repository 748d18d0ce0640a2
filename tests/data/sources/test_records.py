"""Finding and deleting lines in the files of recorded chats."""

import json
import os
import threading
from pathlib import Path

import pytest

import raylm
from raylm.cli.entry import main
from raylm.data.sources.records import ChatRecord, RecordedCompletion, append_record, find_record
from raylm.data.sources.resolve import fingerprint_rows, list_files
from raylm.errors import DataError
from tests.data.traffic import Traffic


def chat(name: str, key: str = "k", **request: object) -> ChatRecord:
    return ChatRecord(name, key, "m", "2026", {"messages": [], **request}, (RecordedCompletion(0, "a"),))


def test_a_record_is_found_wherever_a_block_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An id within the request of another line is not found."""
    records = [chat(f"id{number}", metadata={"id": "absent"}) for number in range(3)]
    for record in records:
        append_record(tmp_path / "file", record)
    for block_bytes in range(1, 140):
        monkeypatch.setattr("raylm.data.sources.records._BLOCK_BYTES", block_bytes)
        assert [find_record(tmp_path / "file", record.id) for record in records] == records
        assert find_record(tmp_path / "file", "absent") is None


def test_the_records_of_one_key_are_deleted(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    traffic = Traffic(tmp_path)
    for number, key in enumerate(("alice", "alice2", "bob", "alice")):
        traffic.answer(number, f"for {key}.", key=key, body={"metadata": {"key": "alice"}})
        traffic.rate(number, key=key, rating=1, comment=f"for {key}.")
    file = tmp_path / "1.traffic.jsonl"
    with file.open("a") as stream:
        stream.write('{"id":"torn","key":"alice","request":"for alice.')
    os.utime(file, (1000, 1000))
    [source_file] = list_files([traffic.source()])
    cache_key = fingerprint_rows(source_file)
    assert main(["data", "delete", str(tmp_path), "--key", "alice", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"num_requests": 3, "num_feedback": 2}
    assert not any("for alice." in path.read_text() for path in tmp_path.iterdir())
    assert sorted(row["completion"][0]["content"] for row in traffic.rows()) == ["for alice2.", "for bob."]
    assert fingerprint_rows(source_file) != cache_key
    assert file.stat().st_mtime == 1000
    with pytest.raises(DataError, match=r"has no records of the key 'alice'\. Keys with records: 'alice2'"):
        raylm.delete_records(tmp_path, key="alice")


def test_a_deletion_loses_no_line_that_a_server_writes_meanwhile(tmp_path: Path) -> None:
    file = tmp_path / "a.traffic.jsonl"
    is_done = threading.Event()
    written: list[str] = []

    def serve() -> None:
        while not is_done.is_set():
            written.append(f"id{len(written)}")
            append_record(file, chat(written[-1]))

    server = threading.Thread(target=serve)
    server.start()
    try:
        for _ in range(8):
            append_record(file, chat("gone", key="alice"))
            assert raylm.delete_records(tmp_path, key="alice").num_requests == 1
    finally:
        is_done.set()
        server.join()
    assert [json.loads(line)["id"] for line in file.read_text().splitlines()] == written
