"""Counts what the local S3 server is asked for."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import flask


@dataclass
class Downloads:
    """The URL of each HEAD or GET request, and the bytes of each GET from a safetensors file."""

    urls: list[str] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)


@contextmanager
def record_checkpoint_downloads() -> Iterator[Downloads]:
    """Records the requests that read or list checkpoints during the block."""
    downloads = Downloads()

    def record(app: flask.Flask, response: flask.Response) -> None:
        request = flask.request
        if request.method in ("HEAD", "GET") and "checkpoints" in request.url:
            downloads.urls.append(request.url)
            if request.method == "GET" and request.path.endswith(".safetensors"):
                downloads.sizes.append(len(response.data))

    with flask.request_finished.connected_to(record):
        yield downloads
