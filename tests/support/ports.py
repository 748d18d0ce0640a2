"""Ports for the servers that tests start in other processes.

A port that the system chooses (port 0) is safe only while its socket stays open: afterwards, any outgoing connection
can get it. These ports are below that range (from 32768), above those of Ray's workers (up to 19999), and apart from
raylm's (raylm/serving/proxy.py) and those of Serve's replicas (from 30000).
"""

import itertools
import socket
from collections.abc import Iterator
from functools import cache

from raylm.errors import ServingError
from raylm.serving.checks import check_port

PORTS = range(20000, 25000)
BLOCK_SIZE = 100


def free_port() -> int:
    """Returns a port that no process listens on, and that no other test process gets."""
    _, ports = _reserve_block()
    for port in itertools.islice(ports, BLOCK_SIZE):
        try:
            check_port("0.0.0.0", port)
        except ServingError:
            continue
        return port
    raise RuntimeError("all ports of this test process are in use")


@cache
def _reserve_block() -> tuple[socket.socket, Iterator[int]]:
    """Reserves a block by listening on its first port until this process ends. Returns that socket, and the other ports
    in an endless cycle."""
    for first in PORTS[::BLOCK_SIZE]:
        try:
            lock = socket.create_server(("127.0.0.1", first))
        except OSError:
            continue
        return lock, itertools.cycle(range(first + 1, first + BLOCK_SIZE))
    raise RuntimeError(f"other test processes have reserved all ports from {PORTS.start} to {PORTS.stop - 1}")
