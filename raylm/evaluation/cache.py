"""Caches completions and scores by the content of everything they depend on, so a change is simply a miss.

An entry is a folder in which each process appends finished rows to its own file. That way, an interrupted evaluation
resumes, and concurrent evaluations need no lock. At worst, they compute the same row twice.
"""

import json
import logging
import time
import uuid
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, TypeVar

from pydantic import TypeAdapter

from raylm.config.inference import InferenceConfig
from raylm.data.cache import compute_key
from raylm.evaluation.candidates import Candidate
from raylm.inference.backends.client import strip_url_secrets
from raylm.inference.fingerprint import RULES_VERSION
from raylm.runs.fingerprint import Model, fingerprint_content, fingerprint_engine_files, fingerprint_template
from raylm.storage.filesystem import as_data_error
from raylm.utils.display import warn_once
from raylm.version import __version__

logger = logging.getLogger(__name__)

ValueT = TypeVar("ValueT")

_SERVED_SECONDS = 24 * 3600
_LOCATIONS = {"model", "adapter", "revision", "template"}
_WITHOUT_EFFECT = {"num_replicas", "num_cpus", "cluster_address", "api_key_env", "concurrency"}
_FOR_GENERATION = {"backend", "engine", "speculation", "kv_cache_gib"}
_FOR_CHATS = {"system", "chat_template_kwargs"}


class CacheEntry(Generic[ValueT]):
    """The finished rows for one key.

    Attributes:
        rows: Row id -> its value.
    """

    def __init__(self, output: str, value_type: TypeAdapter[ValueT], *key: object, since: float = 0) -> None:
        """Reads what earlier evaluations with this `output` setting have stored after the time `since`."""
        self.folder = Path(output).expanduser() / ".cache" / compute_key(__version__, RULES_VERSION, *key)
        self.rows: dict[int, ValueT] = {}
        self._value_type = value_type
        self._own_file = self.folder / f"{time.time_ns()}-{uuid.uuid4().hex}.jsonl"
        for file in sorted(self.folder.glob("*.jsonl")):
            with suppress(FileNotFoundError, ValueError, TypeError), file.open("rb") as lines:  # damage is a miss too
                if file.stat().st_mtime >= since:
                    for row, value in map(json.loads, lines):
                        self.rows[row] = value_type.validate_python(value)

    def add(self, rows: Mapping[int, ValueT]) -> None:
        """Stores finished rows. Raises DataError if the disk is full."""
        lines = [f"{json.dumps([row, self._value_type.dump_python(value)])}\n" for row, value in rows.items()]
        with as_data_error(str(self.folder), "written"):
            self.folder.mkdir(parents=True, exist_ok=True)
            with self._own_file.open("a", encoding="utf-8") as file:
                file.writelines(lines)
        self.rows.update(rows)

    def clear(self) -> None:
        """Deletes all rows."""
        self.rows.clear()
        for file in self.folder.glob("*"):
            file.unlink(missing_ok=True)


class EvaluationCache:
    """One evaluation's entries. A server's model can change unseen, so its entries only serve to continue the work."""

    def __init__(self, output: str, limits: object, *, resume: bool | None) -> None:
        """Takes the settings of the same names, and the `limits` on the length of answers and judgments."""
        self._output = output
        self._resume = resume
        self._marker = f"{compute_key(limits)}.finished"
        self._entries: dict[Path, CacheEntry[Any]] = {}
        self._served: list[CacheEntry[Any]] = []

    def open(self, value_type: TypeAdapter[ValueT], model: Candidate, *key: object) -> CacheEntry[ValueT]:
        """Returns the entry for a key. Jobs with the same requests share one, so they're only answered once."""
        since = time.time() - _SERVED_SECONDS if model.deployment and not self._resume else 0
        entry = CacheEntry(self._output, value_type, model.deployment, *key, since=since)
        if model.deployment:
            self._served.append(entry)
            if self._resume is False or (self._resume is None and (entry.folder / self._marker).exists()):
                entry.clear()
            if entry.rows:
                warn_once(logger, f"Reusing earlier answers from {model.name}. If it has changed, set resume=false.")
        return self._entries.setdefault(entry.folder, entry)

    def finish(self, *, needs_more_tokens: bool) -> None:
        """Deletes what servers have answered, or reserves it for an evaluation with other limits."""
        for entry in self._served:
            if not needs_more_tokens:
                entry.clear()
            elif entry.folder.exists():
                (entry.folder / self._marker).touch()


def compute_model_key(config: InferenceConfig, *, generates: bool, is_chat: bool) -> str:
    """Returns a digest of a planned model's files, and of every setting that isn't known to be irrelevant to a job."""
    ignored = _LOCATIONS | _WITHOUT_EFFECT
    if not generates:
        ignored |= _FOR_GENERATION
    if not is_chat:
        ignored |= _FOR_CHATS
    return compute_key(
        fingerprint_content(Model(config.model, config.revision)) or strip_url_secrets(config.model),
        config.adapter and fingerprint_content(Model(config.adapter)),
        fingerprint_template(config.template) or config.template,
        generates and fingerprint_engine_files(config.engine),
        config.model_dump(mode="json", exclude=ignored),
    )
