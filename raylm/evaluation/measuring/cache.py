"""Caches completions and scores by the content of everything they depend on, so a change is simply a miss.

An entry is a folder in which each process appends finished rows to its own file. That way, an interrupted evaluation
resumes, and concurrent evaluations need no lock. At worst, they compute the same row twice.

A server's model can change unseen, so its entries belong to one evaluation, and are only read with `resume=true`.
"""

import json
import logging
import shutil
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Generic, TypeVar

from pydantic import TypeAdapter

from raylm.config.evaluation import EvaluateConfig
from raylm.config.inference import InferenceConfig
from raylm.errors import RunDirError
from raylm.evaluation.measuring.candidates import Candidate
from raylm.inference.backends.client import strip_url_secrets
from raylm.inference.fingerprint import RULES_VERSION
from raylm.runs.fingerprint import Model, fingerprint_content, fingerprint_engine_files, fingerprint_template
from raylm.runs.outputs import parse_output
from raylm.storage.files import get_user_cache
from raylm.storage.filesystem import as_data_error
from raylm.storage.urls import hide_secrets
from raylm.utils.keys import compute_key
from raylm.version import __version__

logger = logging.getLogger(__name__)

ValueT = TypeVar("ValueT")

_SAME_EVALUATION = {"adapter", "data", "tasks", "suite", "max_rows", "system", "temperature", "seed"}
_LOCATIONS = {"model", "adapter", "revision", "template"}
_WITHOUT_EFFECT = {"num_replicas", "num_cpus", "cluster_address", "api_key_env", "concurrency"}
_FOR_GENERATION = {"backend", "engine", "speculation", "kv_cache_gib"}
_FOR_CHATS = {"system", "fallback_template", "chat_template_kwargs"}


class CacheEntry(Generic[ValueT]):
    """The finished rows for one key.

    Attributes:
        rows: Row id -> its value.
    """

    def __init__(self, parent: Path, value_type: TypeAdapter[ValueT], *key: object) -> None:
        self.folder = parent / compute_key(__version__, RULES_VERSION, *key)
        self.rows: dict[int, ValueT] = {}
        self._value_type = value_type
        self._own_file = self.folder / f"{time.time_ns()}-{uuid.uuid4().hex}.jsonl"
        for file in sorted(self.folder.glob("*.jsonl")):
            with suppress(FileNotFoundError, ValueError, TypeError), file.open("rb") as lines:  # damage is a miss too
                for row, value in map(json.loads, lines):
                    self.rows[row] = value_type.validate_python(value)

    def add(self, rows: Mapping[int, ValueT]) -> None:
        """Stores finished rows. Raises DataError if the disk is full."""
        lines = [f"{json.dumps([row, self._value_type.dump_python(value)])}\n" for row, value in rows.items()]
        with as_data_error(self.folder, "written"):
            self.folder.mkdir(parents=True, exist_ok=True)
            with self._own_file.open("a", encoding="utf-8") as file:
                file.writelines(lines)
        self.rows.update(rows)

    def clear(self) -> None:
        """Deletes all rows."""
        self.rows.clear()
        for file in self.folder.glob("*"):
            file.unlink(missing_ok=True)


@dataclass(frozen=True, slots=True)
class EvaluationCache:
    """One evaluation's entries, in a folder for `local` models and another for `served` ones."""

    local: Path
    served: Path
    _entries: dict[Path, CacheEntry[Any]] = field(default_factory=dict)

    def open(self, value_type: TypeAdapter[ValueT], model: Candidate, *key: object) -> CacheEntry[ValueT]:
        """Returns the entry for a key. Jobs with the same requests share one, so they're only answered once."""
        if model.plan.config.is_server:
            entry = CacheEntry(self.served, value_type, model.name, *key)
        else:
            entry = CacheEntry(self.local, value_type, *key)
        return self._entries.setdefault(entry.folder, entry)


def locate_work_folder(output: str) -> Path:
    """Returns the folder for an evaluation's cache and datasets. Files in object storage can't grow line by line."""
    folder = parse_output(output)
    return folder if isinstance(folder, Path) else get_user_cache("evaluations")


@contextmanager
def open_cache(config: EvaluateConfig) -> Iterator[EvaluationCache]:
    """Yields the cache. If the block succeeds, its served answers replace the last finished evaluation's answers.

    Raises:
        RunDirError: An earlier attempt left a server's answers, and `resume` isn't set.
    """
    root = locate_work_folder(config.output) / ".cache"
    models = [strip_url_secrets(model or "") for model in (config.model, config.against)]
    folder = root / compute_key(models, hide_secrets(config.model_dump(mode="json", include=_SAME_EVALUATION)))
    unfinished = folder / "unfinished"
    finished = folder / "finished"
    if not config.has_server and not (config.judge and config.judge.is_server):
        yield EvaluationCache(root, unfinished)
        return
    if _has_rows(unfinished) and not config.resume:
        remedy = "Set resume=true to continue with them, or delete this folder if the server's model has changed."
        raise RunDirError(str(unfinished), "has a server's answers from an evaluation that didn't finish.", remedy)
    # Never both: the server's model may have changed between the finished evaluation and the unfinished one.
    if config.resume and not _has_rows(unfinished):
        _move(finished, unfinished)
    try:
        yield EvaluationCache(root, unfinished)
    except BaseException:
        if _has_rows(unfinished):
            logger.warning("The server's answers so far are saved. To continue with them, set resume=true.")
        raise
    _move(unfinished, finished)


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


def _has_rows(folder: Path) -> bool:
    return any(folder.glob("*/*.jsonl"))


def _move(source: Path, target: Path) -> None:
    if source.exists():
        shutil.rmtree(target, ignore_errors=True)
        source.rename(target)
