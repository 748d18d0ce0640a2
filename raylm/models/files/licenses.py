"""Copies a base model's license into the models that are made from it.

The copies' digests are recorded, so they're replaced with the model, while a license that the user wrote is kept.
"""

import hashlib
import json
import shutil
from pathlib import Path
from typing import cast

from raylm.storage.paths import AnyPath, PathT

LICENSE_FILES = ("*LICEN[SC]E*", "[Ll]icen[sc]e*", "NOTICE*", "Notice*", "COPYING*", "USE_POLICY*")
_RECORD_FILE = "copied_licenses.json"


def list_licenses(folder: PathT) -> list[PathT]:
    """Returns a folder's licenses, notices and use policies."""
    files = [path for path in folder.glob("*") if any(map(Path(path.name).match, LICENSE_FILES)) and path.is_file()]
    return cast("list[PathT]", files)


def copy_licenses(source: Path, target: Path) -> None:
    """Copies the licenses from one model folder to another."""
    copies = [shutil.copyfile(file, target / file.name) for file in sorted(list_licenses(source)) if is_own_file(file)]
    if copies:
        (target / _RECORD_FILE).write_text(json.dumps({file.name: _digest(file) for file in copies}))


def is_own_file(file: Path) -> bool:
    """Returns whether a model's file is safe to publish. A link out of its folder could lead to a private file, except
    in the Hub's cache, where every file links to a blob."""
    target = file.resolve()
    return target.is_file() and (target.parent == file.parent.resolve() or "blobs" in target.parts)


def list_copied_licenses(folder: PathT) -> list[PathT]:
    """Returns the files that `copy_licenses` wrote, unless they have been edited."""
    record = folder / _RECORD_FILE
    if not record.is_file():
        return []
    digests = record.read_text()
    return cast("list[PathT]", [*(file for file in list_licenses(folder) if _digest(file) in digests), record])


def _digest(file: AnyPath) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()
