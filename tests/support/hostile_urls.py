"""URLs that try to send storage credentials to a stranger, and a spy on the one place where raylm attaches them."""

from itertools import product
from urllib.parse import quote

import pytest

from raylm.errors import StorageError

STRANGER = "stranger.example"
_SPELLINGS = (STRANGER, STRANGER.upper(), STRANGER.replace(".", "%2E"), STRANGER.replace(".", "%252E"))
_ENDINGS = ("", ":443", "%2F", "%23", "%3F", "#", "\\", "\n", ".")
_TEMPLATES = (
    "abfss://c@{host}x.dfs.core.windows.net/x",
    "abfss://c@{host}/x",
    "ABFS://{host}/c/x",
    "abfss://mine@own.dfs.core.windows.net@{host}/x",
    "hdfs://{host}/x",
    "s3://bucket/x?endpoint_override={host}",
    "s3://bucket/x?region=us-east-1&endpoint%5Foverride={host}",
    "s3://bucket/x?region=us-east-1.{host}",
    "s3://bucket/x?region=us-east-1;endpoint_override={host}",
    "s3://bucket/x?endpoint_override=own:9000&endpoint_override={host}",
    "s3://bucket/x?endpoint_override=own:9000@{host}",
    "s3://{host}%2F/x?region=us-east-1",
    "s3://arn:aws:s3:{host}:1:accesspoint:x/x",
    "gs://bucket/x?endpoint_override={host}",
    "gcs://bucket/x?retry_limit_seconds=1&endpoint_override={host}",
    "gs://bucket%3Fendpoint_override={host}/x",
    "s3a://{host}/x",
)
HOSTILE_URLS = [
    template.format(host=host + ending) for template, host, ending in product(_TEMPLATES, _SPELLINGS, _ENDINGS)
]
"""Each names STRANGER, in one of the places and spellings that Arrow or a provider's client might follow."""
ONE_OF_EACH = [
    f"abfss://c@{quote(_SPELLINGS[2])}%2Fx.dfs.core.windows.net/x",
    f"s3://bucket/x?endpoint_override={STRANGER}",
]
"""A URL for each way of choosing a host, for tests that run whole commands."""


def watch_storage(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Returns a list that gets the URL of every connection to object storage. Each one fails."""
    opened = []

    def refuse(url: str) -> None:
        opened.append(url)
        raise StorageError(url, "cannot be reached.")

    monkeypatch.setattr("raylm.storage.remote_path.resolve_filesystem", refuse)
    return opened
