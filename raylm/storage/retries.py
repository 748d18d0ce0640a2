"""Repeats the failed requests of `RemotePath`, for about five minutes if the fault may pass by itself.

A busy server is always waited for. An unreachable one is an outage if it has answered before, and otherwise a wrong
address. A refusal is final, unless what worked before is refused too, as when credentials expire.

Callers never repeat such a request themselves, and use `fail_fast` if they can't wait. The Hub has its own retries
(hub_client.py).
"""

import itertools
import logging
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

from raylm.storage.filesystem import describe_io_error, format_path, with_key

logger = logging.getLogger(__name__)

RETRY_DELAYS_S = (0.1, 0.2, 0.4, 1, 2, 4, 8, 15, 30, 60, 60, 60, 60)
_QUICK_RETRIES = 3
# Arrow has no error codes. These are S3's names, then Google's.
_BUSY = re.compile(r"SLOW_DOWN|SERVICE_UNAVAILABLE|INTERNAL_FAILURE|THROTTLING|status (5\d\d|429)|RESOURCE_EXHAUSTED")
_UNREACHABLE = re.compile(r"NETWORK_CONNECTION|REQUEST_TIMEOUT|UNAVAILABLE|DEADLINE_EXCEEDED|INTERNAL:")

_probes: dict[str, Callable[[], object]] = {}
"""Bucket -> a request for the last path that worked in it."""
_given_up: set[str] = set()
"""Buckets that were waited for in vain. Until they answer, cleaning up doesn't wait again."""
_is_patient = ContextVar("is_patient", default=True)
write_check: ContextVar[Callable[[], None]] = ContextVar("write_check", default=lambda: None)

T = TypeVar("T")


@contextmanager
def fail_fast() -> Iterator[None]:
    """Within the block, requests are repeated for under a second. For callers that can go on without the storage."""
    token = _is_patient.set(False)
    try:
        yield
    finally:
        _is_patient.reset(token)


@contextmanager
def check_before_writes(check: Callable[[], None]) -> Iterator[None]:
    """Within the block, calls `check` before each try to write, copy, move or delete. It may read, and raise."""
    token = write_check.set(check)
    try:
        yield
    finally:
        write_check.reset(token)


def send(url: str, request: Callable[[], T], probe: Callable[[], object]) -> T:
    """Returns the result of a request that's safe to repeat, or raises its last failure as OSError.

    Args:
        probe: A cheap request that works for as long as `url` is accessible.
    """
    from pyarrow import ArrowException

    bucket = with_key(url, "")
    max_retries = 0
    for num_retries in itertools.count():
        try:
            result = request()
            break
        except FileNotFoundError:
            raise
        except (OSError, ArrowException) as error:  # Google's status 400 is ArrowInvalid
            if max_retries < len(RETRY_DELAYS_S):
                max_retries = max(max_retries, _count_retries(bucket, str(error)))
            if num_retries >= min(max_retries, len(RETRY_DELAYS_S)):
                if num_retries > _QUICK_RETRIES:
                    _given_up.add(bucket)
                is_local = isinstance(error, OSError) and error.errno  # such as a file that was to be uploaded
                raise error if is_local else ConnectionError(str(error)) from None
            delay_s = RETRY_DELAYS_S[num_retries]
            if num_retries >= _QUICK_RETRIES:
                logger.warning("%s: %s. Retrying in %g s.", format_path(url), describe_io_error(error), delay_s)
        time.sleep(delay_s)
    _probes[bucket] = probe
    _given_up.discard(bucket)
    return result


def _count_retries(bucket: str, message: str) -> int:
    from pyarrow import ArrowException

    is_patient = _is_patient.get() and bucket not in _given_up
    if _BUSY.search(message):
        return len(RETRY_DELAYS_S) if is_patient else _QUICK_RETRIES
    if _UNREACHABLE.search(message):  # Arrow has already tried several times
        return len(RETRY_DELAYS_S) if is_patient and (bucket in _probes or _is_ray_worker()) else 0
    if bucket not in _probes:
        return 0
    if is_patient:
        try:
            _probes[bucket]()
        except (OSError, ArrowException):
            return len(RETRY_DELAYS_S)
    return _QUICK_RETRIES


def _is_ray_worker() -> bool:
    """A worker may start during an outage, and gets only locations that its driver has reached."""
    ray = sys.modules.get("ray")
    return bool(ray and ray.is_initialized() and ray.get_runtime_context().worker.mode == ray.WORKER_MODE)
