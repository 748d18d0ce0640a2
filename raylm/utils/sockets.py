"""Binds server sockets, and shortens Unix socket paths in the user's temporary folder.

A socket's path is limited to ~100 bytes, and TMPDIR is often long on clusters. The limit applies to the path as it is
written, so a symbolic link is enough. Another folder would also move Ray's logs and spilled objects to another disk.
Links are never deleted: several processes share one, and Ray's messages and its `session_latest` refer to it.
"""

import hashlib
import os
import socket
import stat
import sys
from contextlib import suppress
from pathlib import Path

from raylm.errors import ConfigError, ServingError

MAX_SOCKET_PATH_BYTES = 103 if sys.platform == "darwin" else 107
_SHORT_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm")


def bind_port(host: str, port: int) -> socket.socket:
    """Returns a socket that's bound to host:port but not yet listening.

    Raises:
        ServingError: The address can't be bound, for example because the port is in use.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
    except OSError as error:
        listener.close()
        problem = f"cannot listen on this address: {error.strerror}."
        raise ServingError(f"{host}:{port}", problem, "Set another port or host.") from None
    return listener


def shorten_for_socket(folder: str, socket_name: str) -> str:
    """Returns an absolute path to the folder that's short enough for a socket, using a symlink if needed.

    Args:
        socket_name: The longest path of a socket, relative to the folder.

    Raises:
        ConfigError: No link can be created.
    """
    folder = os.path.abspath(folder)
    if len(os.fsencode(os.path.join(folder, socket_name))) <= MAX_SOCKET_PATH_BYTES:
        return folder
    return str(create_short_link(folder))


def create_short_link(folder: str) -> Path:
    """Returns a link to a folder, such as /tmp/raylm-1000/3f9c2a71d0. Only this user can use or replace it.

    Args:
        folder: An absolute path; it is created if it does not exist.

    Raises:
        ConfigError: The link can't be created.
    """
    try:
        os.makedirs(folder, exist_ok=True)
    except OSError as error:
        problem = f"cannot be used for temporary files: {error.strerror}."
        raise ConfigError(folder, problem, "Set TMPDIR or RAY_TMPDIR to a folder that you can write to.") from None
    name = hashlib.sha256(os.fsencode(folder)).hexdigest()[:10]
    parents = [Path(short_folder, f"raylm-{os.geteuid()}") for short_folder in _SHORT_FOLDERS]
    for parent in parents:
        with suppress(OSError):  # such as a read-only /tmp in a container
            parent.mkdir(mode=0o700, exist_ok=True)
            if not _is_private(parent):
                continue
            link = parent / name
            with suppress(FileExistsError):
                link.symlink_to(folder)
            if link.samefile(folder):
                return link
    raise ConfigError(
        folder,
        f"is too long for Unix sockets, and no private link to it can be created in {', '.join(map(str, parents))}.",
        "Set TMPDIR and RAY_TMPDIR to a path of at most 39 bytes.",
    )


def _is_private(folder: Path) -> bool:
    """Returns whether only this user has access. The name is predictable, so another user may have created it."""
    status = folder.lstat()
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and stat.S_IMODE(status.st_mode) == 0o700
