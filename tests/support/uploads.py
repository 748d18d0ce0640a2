"""Copies a model's folder to a bucket."""

from pathlib import Path

from raylm.storage.paths import AnyPath, copy_file, parse_path


def upload(folder: Path, uri: str) -> AnyPath:
    target = parse_path(uri)
    for file in folder.iterdir():
        copy_file(file, target / file.name)
    return target
