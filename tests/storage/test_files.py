"""Atomic replacement of files while other processes read them, and the user's cache folder."""

import os
from pathlib import Path

import pytest

from raylm.errors import RunDirError
from raylm.storage.files import get_user_cache, write_atomically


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


@pytest.mark.parametrize(
    ("hf_home", "xdg_home", "base"),
    [
        ("", "", ".cache"),
        ("", "~/xdg", "xdg"),
        ("$HOME/lab", "~/xdg", "lab"),
        ("/proc/sys", "", ".cache"),  # read-only, even for root
        ("/proc/sys/missing", "~/xdg", "xdg"),
    ],
)
def test_the_cache_follows_a_writable_hf_home_and_stays_private(
    hf_home: str, xdg_home: str, base: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("HF_HOME", hf_home)
    monkeypatch.setenv("XDG_CACHE_HOME", xdg_home)
    root = tmp_path / base / f"raylm-{os.geteuid()}"
    for _ in range(2):
        assert get_user_cache("data") == root / "data"
        assert root.stat().st_mode & 0o777 == 0o700
        root.chmod(0o777)


def test_an_unusable_cache_names_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HOME", os.devnull)
    with pytest.raises(RunDirError, match="HF_HOME") as raised:
        get_user_cache()
    assert raised.value.where == f"{os.devnull}/raylm-{os.geteuid()}"
