"""Atomic replacement of files while other processes read them."""

from pathlib import Path

import pytest

from raylm.storage.files import write_atomically


def test_a_reader_keeps_the_former_content_and_no_temporary_file_stays(tmp_path: Path) -> None:
    path = tmp_path / "plan.json"
    write_atomically(path, "former")
    with path.open() as reader:
        write_atomically(path, "néw")
        assert reader.read() == "former"
    assert path.read_bytes() == "néw".encode()
    assert list(tmp_path.iterdir()) == [path]


def test_a_failed_write_leaves_no_temporary_file(tmp_path: Path) -> None:
    (tmp_path / "report").mkdir()
    with pytest.raises(IsADirectoryError):
        write_atomically(tmp_path / "report", b"a folder has this name")
    assert [path.name for path in tmp_path.iterdir()] == ["report"]
