"""Parses storage URLs, connects to object storage for `RemotePath`, and describes I/O errors.

Credentials come from the environment, never from a URL, because URLs appear in logs and run directories. Keys
are not percent-decoded. Options of the file system follow `?` (for s3, those in `_S3_OPTIONS`).
"""

import os
import posixpath
import re
import time
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Literal
from urllib.parse import parse_qsl, urlsplit
from weakref import WeakValueDictionary

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.errors import ON_EVERY_NODE, DataError, StorageError, first_line
from raylm.storage.urls import has_hidden_part, hide_secrets

if TYPE_CHECKING:
    from pyarrow.fs import FileSystem

RUN_SCHEMES = ("s3", "gs", "gcs")
"""The object stores that can hold a run. It relies on files being replaced atomically, unlike on Azure and HDFS."""
ARROW_SCHEMES = (*RUN_SCHEMES, "abfs", "abfss", "hdfs")
WEB_SCHEMES = ("http", "https")
_ACCESS_ERRORS = ("ACCESS_DENIED", "INVALID_ACCESS_KEY_ID", "PERMISSION_DENIED", "UNAUTHENTICATED")  # S3's and Google's
BUFFER_BYTES = 8 * 2**20
"""Size of a read buffer. Object storage receives one request per buffer."""
CONNECT_S = 5
_ATTEMPTS = 3
_RESPONSE_S = 10
_SLOW_RESPONSE_S = 600
"""S3 can take minutes to join the parts of a large upload."""
_GOOGLE_RETRIES_S = 30
_REUSE_S = 30.0
"""How long new paths get the same client, and so how long an edited credentials file can go unnoticed."""
_S3_OPTIONS = ("endpoint_override", "region", "scheme", "force_virtual_addressing")
COMPRESSIONS = {".gz": "gzip", ".zst": "zstd", ".bz2": "bz2"}
_signed_in: "WeakValueDictionary[int, FileSystem]" = WeakValueDictionary()
"""Azure clients whose credentials have worked, by `id`."""


def get_scheme(path: str) -> str:
    """Returns the scheme of a URL, such as `s3`, `https` or `hf`; empty for a local path."""
    scheme, separator, _ = path.partition("://")
    return scheme.lower() if separator else ""


def format_path(path: str) -> str:
    """Returns a path or URL for messages and records: without options, signatures, passwords, and the temporary
    folder of a Ray job."""
    if get_scheme(path):
        return str(hide_secrets(path)).partition("?")[0]
    return str(make_job_paths_relative(path))


def resolve_location(location: str) -> str:
    """Returns a path as an absolute one without links, even if it doesn't exist. A URL is returned unchanged."""
    return location if get_scheme(location) else str(Path(location).expanduser().resolve())


def make_absolute(location: str) -> str:
    """Like `resolve_location`, but keeps links."""
    return location if get_scheme(location) else os.path.abspath(os.path.expanduser(location))


def join_location(folder: str, name: str) -> str:
    """Returns a name's path or URL in a folder. A name that's a URL or an absolute path stands for itself."""
    if get_scheme(name) or os.path.isabs(os.path.expanduser(name)):
        return name
    return join_url(folder, name) if get_scheme(folder) else os.path.join(folder, name)


def locate_beside(file: str, name: str) -> str:
    """Returns the absolute location that a name in a file stands for. One in a remote file never leads to a disk."""
    if get_scheme(file) and not get_scheme(name):
        return with_key(file, posixpath.join(posixpath.dirname(get_object_key(file)), name))
    return make_absolute(join_location(os.path.dirname(file), name))


def make_comparable(location: str) -> PurePath:
    """Returns a form that's equal for all spellings of a location, and tells whether one is inside another."""
    return PurePath(format_path(location) if get_scheme(location) else resolve_location(location))


def check_url(path: str) -> None:
    """Raises StorageError if a URL contains a password, or was written by raylm without its query."""
    if has_hidden_part(path):
        raise StorageError(
            format_path(path),
            "has no query string: raylm strips it from saved URLs because it may contain a signature.",
            "Set the full URL again, for example data='https://host/file.jsonl?signature=…'.",
        )
    if ":" in split_url(path)[0].rpartition("@")[0]:
        raise StorageError(
            format_path(path),
            "contains a password, which would appear in logs and run directories.",
            "Remove it: credentials come from the environment (docs/data.md).",
        )


def get_object_key(path: str) -> str:
    """Returns the part of a URL after the bucket or host, without options. Local paths are returned unchanged."""
    return split_url(path)[1] if get_scheme(path) else path


def get_suffix(path: str) -> str:
    """Returns the file extension, ignoring compression: `.jsonl` for `a/b.jsonl.gz?x=y`."""
    suffixes = [suffix.lower() for suffix in Path(get_object_key(path)).suffixes]
    return next((suffix for suffix in reversed(suffixes) if suffix not in COMPRESSIONS), "")


def get_compression(path: str) -> str | None:
    """Returns the codec that a file's extension names, or None."""
    return COMPRESSIONS.get(Path(get_object_key(path)).suffix.lower())


def split_url(path: str) -> tuple[str, str, str]:
    """Returns bucket or host, key, and options."""
    location, _, options = path.partition("://")[2].partition("?")
    bucket, _, key = location.partition("/")
    return bucket, key, options


def with_key(path: str, key: str) -> str:
    """Returns the URL of another key in the same bucket, with the same options."""
    bucket, _, options = split_url(path)
    key = key if get_scheme(path) in WEB_SCHEMES else _escape_key(key)
    return f"{get_scheme(path)}://{bucket}/{key}" + (f"?{options}" if options else "")


def is_in_bucket(path: str, uri: str) -> bool:
    """Returns whether a file is in the same bucket as a URI, at the same endpoint."""
    return bool(get_scheme(path) and get_scheme(uri)) and with_key(path, "") == with_key(uri, "")


def _escape_key(key: str) -> str:
    """Keeps a name from a listing or a row from adding options, such as another endpoint, to a URL."""
    return key.replace("?", "%3F")


def resolve_filesystem(path: str, *, is_slow: bool = False) -> "tuple[FileSystem, str]":
    """Returns a URL's Arrow file system, and the path within it.

    Args:
        is_slow: Whether a response may take minutes.

    Raises:
        StorageError: The URL fails `check_url`, or Arrow can't open the file system.
    """
    check_url(path)
    bucket, key, options = split_url(path)
    if get_scheme(path) in ("gs", "gcs") and "retry_limit_seconds" not in options:  # Arrow's default is 15 minutes
        options = f"{options}&retry_limit_seconds={_GOOGLE_RETRIES_S}".lstrip("&")
    url = f"{get_scheme(path)}://{bucket}" + (f"?{options}" if options else "")
    environment = frozenset((name, os.getenv(name)) for name in os.environ)  # `items` fails if a thread deletes one
    try:
        system, root = _connect(url, is_slow, (os.getpid(), environment, time.monotonic() // _REUSE_S))
    except (OSError, ValueError, NotImplementedError) as error:  # the last: missing in this build of Arrow
        problem = describe_io_error(error).replace(url, format_path(url))
        raise StorageError(format_path(path), f"cannot be reached: {problem}.", "Check the URL.") from None
    if system.type_name == "abfs" and not root:  # the URL's host is the account, and its key starts with the container
        if not key.strip("/"):
            raise StorageError(format_path(path), "names no container.", "Add /CONTAINER after the host.")
        return system, key.rstrip("/")
    return system, f"{root.rstrip('/')}/{key}".rstrip("/")


def sign_in(system: "FileSystem", path: str) -> None:
    """Makes an Azure client's first request one that can fail. Without credentials, Arrow 26 aborts the process
    in any request but the first look into a container."""
    if system.type_name == "abfs" and id(system) not in _signed_in:
        system.get_file_info(f"{path.partition('/')[0]}/.raylm")
        _signed_in[id(system)] = system


def read_s3_endpoint() -> dict[str, str]:
    """Returns the S3 endpoint that the environment sets, as a URL's options. Empty for AWS itself."""
    endpoint = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL")
    if not endpoint:
        return {}
    parts = urlsplit(endpoint)
    return {"endpoint_override": parts.netloc or endpoint, "scheme": parts.scheme or "https"}


@lru_cache(maxsize=16)
def _connect(url: str, is_slow: bool, validity: Hashable) -> "tuple[FileSystem, str]":
    """Returns a bucket's file system and its root. Each new client looks up credentials and opens connections, so it's
    reused while `validity` stays the same. A forked process mustn't use its parent's connections."""
    from pyarrow import fs

    bucket, _, options = split_url(url)
    return (_open_s3(bucket, options, is_slow), bucket) if get_scheme(url) == "s3" else fs.FileSystem.from_uri(url)


def _open_s3(bucket: str, options: str, is_slow: bool) -> "FileSystem":
    """Returns an S3 file system with short timeouts. `from_uri` would wait 100 seconds for an endpoint that does not
    respond."""
    from pyarrow import fs

    settings = dict(parse_qsl(options))
    if unknown := [name for name in settings if name not in _S3_OPTIONS]:
        raise ValueError(f"unknown option {unknown[0]}; supported: {', '.join(_S3_OPTIONS)}")
    if "endpoint_override" not in settings:
        settings = read_s3_endpoint() | settings
    if "endpoint_override" not in settings and "region" not in settings:
        settings["region"] = _find_region(bucket)
    is_virtual = settings.pop("force_virtual_addressing", "false").lower()
    if is_virtual not in ("true", "false"):
        raise ValueError("force_virtual_addressing must be true or false")
    return fs.S3FileSystem(
        **settings,
        force_virtual_addressing=is_virtual == "true",
        connect_timeout=CONNECT_S,
        request_timeout=_SLOW_RESPONSE_S if is_slow else _RESPONSE_S,
        retry_strategy=fs.AwsStandardS3RetryStrategy(max_attempts=_ATTEMPTS),
    )


@lru_cache
def _find_region(bucket: str) -> str:
    """Asks only once, so that a new client can be made during an outage."""
    from pyarrow import fs

    return str(fs.resolve_s3_region(bucket))


@contextmanager
def as_os_error() -> Iterator[None]:
    """Converts failures of object storage, Arrow and web servers to OSError, with `describe_io_error` as the message,
    for code that treats them like a disk's. A failed request is a ConnectionError or TimeoutError, unlike damaged
    content. A URL that can't be used at all raises DataError."""
    try:
        yield
    except StorageError as error:
        if error.__cause__ is None:
            raise DataError(error.where, error.problem, error.remedy) from None
        raise ConnectionError(describe_io_error(error.__cause__)) from None
    except Exception as error:
        import pyarrow as pa
        from aiohttp import ClientError  # slow to import, and local files don't need it

        if not isinstance(error, OSError | ClientError | pa.ArrowException):
            raise
        # fsspec raises FileNotFoundError for every error status, with the response as its cause.
        cause = (isinstance(error, FileNotFoundError) and error.__cause__) or error
        if isinstance(cause, TimeoutError):
            raise TimeoutError(describe_io_error(cause)) from None
        if isinstance(cause, ClientError | ConnectionError):
            raise ConnectionError(describe_io_error(cause)) from None
        if isinstance(cause, OSError) and cause.errno is not None:
            raise OSError(cause.errno, describe_io_error(cause)) from None
        raise OSError(describe_io_error(cause)) from None


@contextmanager
def as_data_error(path: object, action: Literal["read", "written"]) -> Iterator[None]:
    """Converts any failure to read or write a dataset's file or folder to DataError."""
    try:
        with as_os_error():
            yield
    except OSError as error:
        remedy = "Check the path and permissions." if action == "read" else "Check disk space and permissions."
        raise DataError(format_path(str(path)), f"cannot be {action}: {describe_io_error(error)}.", remedy) from None


def describe_io_error(error: BaseException) -> str:
    """Returns why a file cannot be read, in one line without a period.

    Messages of aiohttp and fsspec that contain the URL are not used, because it may have a signature.
    """
    from aiohttp import ClientError, ClientPayloadError, ClientResponseError

    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, FileNotFoundError):
        return "there is no such file"
    if isinstance(error, ClientResponseError):
        return f"the server returned {error.status} {error.message}"
    if isinstance(error, ClientPayloadError):
        return "the server closed the connection in the middle of the file"
    if isinstance(error, ClientError):  # messages of connection errors contain only the host
        return first_line(error) if isinstance(error, OSError) else type(error).__name__
    text = error.strerror if isinstance(error, OSError) else None
    text = (text or first_line(error)).removeprefix("google::cloud::Status(")
    text = text.partition(" error_info={")[0].rstrip(".")  # Google's client repeats its message there
    text = re.sub(r"(://[^\s?]+)\?[^\s']+", r"\1", text)  # Azure's client repeats the signature
    if "AuthenticationException" in text:
        variables = "AZURE_TENANT_ID, AZURE_CLIENT_ID and AZURE_CLIENT_SECRET"
        return f"Azure has no valid credentials. Run `az login`, or set {variables}. {ON_EVERY_NODE}"
    if any(sign in text for sign in _ACCESS_ERRORS) and ON_EVERY_NODE not in text:  # `as_os_error` may have added it
        return f"{text}. Credentials and endpoints come from environment variables. {ON_EVERY_NODE}"
    return text


def join_url(url: str, name: str) -> str:
    """Returns the URL of a file in a folder. Options after `?` in the URL of the folder are kept."""
    path, separator, options = url.partition("?")
    return f"{path.rstrip('/')}/{_escape_key(name)}{separator}{options}"


def get_basename(url: str) -> str:
    """Returns the last part of a URL."""
    return url.partition("?")[0].rstrip("/").rpartition("/")[2]
