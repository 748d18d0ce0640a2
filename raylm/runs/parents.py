"""Keeps a run usable after the run it started from is overwritten, exported again or deleted.

The parent's export is hard-linked into the child's directory, which takes no space while the original exists. Exports
are replaced by renaming, so the links keep the old files. Workers read the links, while stored settings go on naming
the original. Where links are impossible, nothing is copied.
"""

import logging
from functools import partial
from pathlib import Path

from raylm.config.names import map_setting
from raylm.config.train import TrainConfig
from raylm.models.files.export_record import identify_export, read_record
from raylm.storage.filesystem import format_path
from raylm.storage.locks import work_folder
from raylm.storage.paths import AnyPath, delete_path, parse_path
from raylm.utils.display import warn_once

logger = logging.getLogger(__name__)

PARENT_FOLDERS = {"model.path": "parent-export", "lora.adapter": "parent-adapter"}
"""Setting -> the folder in the run directory that has the links."""
_ORIGINAL_FILE = ".raylm-original"
"""File among the links, with the path of the folder that they came from."""


def link_parent(run: AnyPath, setting: str, location: str) -> None:
    """Links another run's export or adapter into a run directory. If it can't, logs that the run depends on it."""
    source = parse_path(location)
    target = run / PARENT_FOLDERS[setting]
    if not (isinstance(source, Path) and isinstance(target, Path) and _link_folder(source, target)):
        logger.info("this run needs %s to resume and export, so don't replace or delete it yet", format_path(location))


def use_links(config: TrainConfig, run: Path) -> TrainConfig:
    """Returns a run's settings with its links in place of the parent's folders."""
    for setting, name in PARENT_FOLDERS.items():
        config = map_setting(config, setting, partial(_use_link, run / name))
    return config


def use_originals(config: TrainConfig, run: Path) -> TrainConfig:
    """Undoes `use_links`."""
    for setting, name in PARENT_FOLDERS.items():
        config = map_setting(config, setting, partial(_use_original, run / name))
    return config


def warn_if_parent_changed(location: str) -> None:
    """Warns if `location` has a run's links, and their original is another model by now."""
    links = Path(location)
    original = _read_original(links)
    if original and identify_export(read_record(original)) != identify_export(read_record(links)):
        problem = f"{original} has been replaced or deleted, so this run stays with the earlier one in {links}."
        warn_once(logger, f"{problem} To train on a new model, start a new run.")


def _link_folder(source: Path, target: Path) -> bool:
    """Returns whether `target` has the links, which appear all at once."""
    if not source.is_dir():
        return False
    try:
        with work_folder(target) as work:
            links = work / target.name
            for file in source.rglob("[!.]*"):
                if file.is_file() and file.suffix != ".gguf":
                    link = links / file.relative_to(source)
                    link.parent.mkdir(parents=True, exist_ok=True)
                    _link_file(file, link)
            (links / _ORIGINAL_FILE).write_text(str(source), encoding="utf-8")
            delete_path(target)
            links.rename(target)
    except OSError:  # another disk, another owner, or a file system without hard links
        return False
    return True


def _link_file(file: Path, link: Path) -> None:
    if file.is_symlink():  # it stays one, so that exports can tell it from the model's own files
        link.symlink_to(file.resolve())
    else:
        link.hardlink_to(file)


def _use_link(links: Path, location: str) -> str:
    """Returns the links if `location` is their original, or its run or sweep."""
    original = _read_original(links)
    if original is None:
        return location
    path = Path(location).expanduser()
    candidates = (path, path / original.name, path / "best" / original.name)
    return str(links) if any(candidate.resolve() == original for candidate in candidates) else location


def _use_original(links: Path, location: str) -> str:
    original = _read_original(links)
    return str(original) if original and Path(location).resolve() == links.resolve() else location


def _read_original(links: Path) -> Path | None:
    file = links / _ORIGINAL_FILE
    return Path(file.read_text(encoding="utf-8")) if file.is_file() else None
