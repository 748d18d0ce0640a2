"""Unix sockets in a temporary folder with a long path. tests/e2e/test_chain.py runs commands with such a folder."""

import os
import socket
import stat
import subprocess
import uuid
import venv
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.cluster.local_ray import make_shell_safe_python
from raylm.engines.vllm_engine import shorten_socket_paths
from raylm.errors import ConfigError
from raylm.utils.sockets import create_short_link, shorten_for_socket
from tests.support.processes import long_temp_dir


@pytest.fixture
def parents(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The folders for links, in the order in which they are tried. They do not exist yet."""
    folders = [tmp_path / "first", tmp_path / "second"]
    for folder in folders:
        folder.mkdir()
    monkeypatch.setattr("raylm.utils.sockets._SHORT_FOLDERS", folders)
    return [folder / f"raylm-{os.geteuid()}" for folder in folders]


@pytest.mark.usefixtures("parents")
@pytest.mark.parametrize("name", ["plain", "数据目录", os.fsdecode(b"\xff\xfe")], ids=["ascii", "utf-8", "not utf-8"])
def test_a_link_is_used_only_above_107_bytes(name: str, tmp_path: Path) -> None:
    folder = str(tmp_path / name)
    longest = "s" * (107 - len(os.fsencode(folder)) - 1)
    assert shorten_for_socket(folder, longest) == folder
    assert os.readlink(shorten_for_socket(folder, longest + "s")) == folder


def test_each_folder_has_one_private_link(parents: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    link = create_short_link(str(tmp_path / "not" / "yet"))
    (link / "spilled").touch()
    assert (tmp_path / "not" / "yet" / "spilled").exists()
    assert link.parent == parents[0]
    assert stat.S_IMODE(link.parent.stat().st_mode) == 0o700
    assert create_short_link(str(tmp_path / "other")) != link
    monkeypatch.chdir(tmp_path)
    assert shorten_for_socket("not/yet/", "s" * 107) == str(link)


def make_public(path: Path) -> None:
    path.mkdir()
    path.chmod(0o777)


def make_link(path: Path) -> None:
    path.with_name("target").mkdir(mode=0o700)
    path.symlink_to("target")


def make_foreign(path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("run as root")
    path.mkdir(mode=0o700)
    os.chown(path, 12345, 12345)


@pytest.mark.parametrize("occupy", [make_public, make_link, make_foreign, Path.touch])
def test_a_folder_that_others_control_gets_no_link(
    occupy: Callable[[Path], None], parents: list[Path], tmp_path: Path
) -> None:
    occupy(parents[0])
    assert create_short_link(str(tmp_path)).parent == parents[1]
    parents[1].chmod(0o755)
    with pytest.raises(ConfigError, match=r"is too long for Unix sockets.* Set TMPDIR and RAY_TMPDIR"):
        create_short_link(str(tmp_path))


@pytest.mark.parametrize("is_set_by_user", [False, True])
def test_the_sockets_of_vllm_are_in_the_long_folder(is_set_by_user: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with long_temp_dir() as folder, socket.socket(socket.AF_UNIX) as listener:
        monkeypatch.setenv("VLLM_RPC_BASE_PATH", str(folder))
        if not is_set_by_user:
            monkeypatch.delenv("VLLM_RPC_BASE_PATH")
            monkeypatch.setattr("tempfile.tempdir", str(folder))
        shorten_socket_paths()
        name = str(uuid.uuid4())
        listener.bind(f"{os.environ['VLLM_RPC_BASE_PATH']}/{name}")
        assert (folder / name).is_socket()


@pytest.mark.usefixtures("parents")
@pytest.mark.parametrize("name", ["plain", "my projects", "ann's(1)"])
def test_a_shell_finds_python_without_quotes(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That's how Ray starts its workers."""
    venv.create(tmp_path / name, symlinks=True)
    monkeypatch.setattr("sys.executable", str(tmp_path / name / "bin/python"))
    command = f"exec {make_shell_safe_python()} -c 'import sys; print(sys.prefix)'"
    prefix = Path(subprocess.check_output(["bash", "-c", command], text=True).strip())
    assert prefix.samefile(tmp_path / name)
    assert prefix.is_symlink() == (name != "plain")
