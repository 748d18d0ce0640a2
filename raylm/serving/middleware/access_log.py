"""The access log: one line of JSON for each request.

It contains no prompts unless `log_prompts` is set. Serve replicas write it to a separate file next to the replica's
log, so that each line is complete JSON.
"""

import json
import logging
import os
from collections.abc import Mapping
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Any

import msgspec

logger = logging.getLogger("ray.serve")  # the replica's log

MAX_FILE_BYTES = 100 * 2**20
NUM_FILES = 5


class _PrivateFile(RotatingFileHandler):
    """A rotating file that only its owner can read.

    It takes raw lines, because creating a `LogRecord` for each would take as long as the rest of admission control.
    """

    stream: Any  # binary, unlike in the base class

    def write(self, line: bytes) -> None:
        """Writes a line, which ends with a line break."""
        if self.stream is None:  # `logging.config`, which servers call, closes all handlers
            self.stream = self._open()
        if self._size + len(line) > self.maxBytes:
            self.doRollover()
        self._size += self.stream.write(line)

    def _open(self) -> Any:
        stream = open(self.baseFilename, "ab", buffering=0, opener=_open_private)  # noqa: SIM115  (rotation closes it)
        self._size = stream.tell()
        return stream


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _encode_json_line(value: Mapping[str, Any]) -> bytes:
    """Encodes a value as a JSON line. Uses msgspec, since `json` would take most of admission control's time."""
    try:
        return msgspec.json.encode(value) + b"\n"
    except UnicodeEncodeError:  # a client's text can contain half of a surrogate pair
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(errors="replace") + b"\n"


_file: _PrivateFile | None = None


def open_access_log(file: Path | None) -> None:
    """Sends the access log to this file from now on. None turns the log off."""
    global _file
    if _file:
        _file.close()
    _file = _PrivateFile(file, maxBytes=MAX_FILE_BYTES, backupCount=NUM_FILES) if file else None


def log_request(fields: Mapping[str, Any]) -> None:
    """Logs one request. A full disk doesn't fail the request."""
    try:
        if _file:
            _file.write(_encode_json_line(fields))
    except OSError as error:
        logger.error("cannot write the access log: %s", error.strerror)


def open_replica_access_log() -> None:
    """Sends a replica's access log to `logs/serve/access_APP_DEPLOYMENT_REPLICA.log` in Ray's session directory."""
    import ray
    from ray import serve

    context = ray.get_runtime_context()
    folder = Path(context.get_temp_dir(), context.get_session_name(), "logs", "serve")
    replica = serve.get_replica_context()
    file = folder / f"access_{replica.app_name}_{replica.deployment}_{replica.replica_tag}.log"
    file.parent.mkdir(parents=True, exist_ok=True)
    open_access_log(file)
