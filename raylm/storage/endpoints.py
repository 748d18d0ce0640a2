"""Decides whether a location that was read from a file may be opened.

Object storage attaches the user's credentials to every request, and a URL can choose the host: through its options, or
on Azure and HDFS through its authority. Models, runs and datasets come from anyone, so their URLs have to match an
endpoint that the user named. URLs are compared as text and never decoded, since Arrow might decode them differently.

Call `is_named` before opening such a location, or `check_locations` for a run's stored settings. A command that only
reads a run never uses that run's cache either, since that would copy the user's rows to the run's owner.
"""

import os
import re
from typing import NamedTuple

from raylm.storage.filesystem import RUN_SCHEMES, WEB_SCHEMES, get_scheme, read_s3_endpoint, split_url, with_key
from raylm.storage.hub_files import HUB_SCHEME
from raylm.storage.urls import hide_secrets

TRUSTED_VARIABLE = "RAYLM_TRUSTED_URLS"
"""Environment variable with URLs, separated by spaces, whose endpoints any file may name."""
_ALWAYS_SAFE = ("", "file", HUB_SCHEME, *WEB_SCHEMES)
"""The Hub's host comes from HF_ENDPOINT, and requests for web files carry no credentials."""
_BUCKET = re.compile(r"(anonymous@)?[a-z0-9][a-z0-9._-]*")
_SAME_PROVIDER = re.compile(r"|region=(auto|[a-z]+(-[a-z]+)+-[0-9])|retry_limit_seconds=[0-9]+|scheme=https")
"""Options that can't lead to another provider, or to plain HTTP."""


class _Endpoint(NamedTuple):
    """The parts of a URL that can affect which host is contacted. An ordinary bucket's name can't."""

    scheme: str
    authority: str | None
    options: frozenset[str]


def is_named(location: str, *named: str) -> bool:
    """Returns whether opening a location can only send credentials to hosts that the user chose.

    Args:
        location: A path, Hub ID or URL from a file.
        named: Locations that the user chose, such as that file's own. The default S3 and Google endpoints, and those
            that the environment sets, always count.
    """
    if location in named:
        return True
    if os.path.expandvars(location) != location:  # settings expand them, which could put a secret into a URL
        return False
    if get_scheme(location) in _ALWAYS_SAFE:
        return True
    s3_options = "&".join(f"{name}={value}" for name, value in read_s3_endpoint().items())
    defaults = [f"s3://bucket?{s3_options}", *(f"{scheme}://bucket" for scheme in RUN_SCHEMES)]
    trusted = os.environ.get(TRUSTED_VARIABLE, "").split()
    return _find_endpoint(location) in map(_find_endpoint, [*named, *defaults, *trusted])


def explain_unnamed(location: str) -> tuple[str, str]:
    """Returns the problem and the remedy for a file with a location that isn't `is_named`."""
    if os.path.expandvars(location) != location:
        return f"names {hide_secrets(location)!r}, which would read your environment variables.", "Write the full path."
    endpoint = hide_secrets(with_key(location, ""))
    problem = f"names {endpoint!r}, which isn't in {TRUSTED_VARIABLE} and would get your storage credentials."
    return problem, "If it's yours, add it to that environment variable (on a cluster, on every node)."


def _find_endpoint(url: str) -> _Endpoint:
    scheme = get_scheme(url)
    authority, _, query = split_url(url)
    options = frozenset(option for option in query.split("&") if not _SAME_PROVIDER.fullmatch(option))
    is_bucket = scheme in RUN_SCHEMES and _BUCKET.fullmatch(authority)
    return _Endpoint(scheme, None if is_bucket else authority, options)
