"""Unpacks the examples that earlier releases stored (write_examples.py)."""

import json
import os
import re
import tarfile
from pathlib import Path

from raylm.utils.keys import compute_key
from tests.stored.write_examples import HOME

ARCHIVES = sorted(Path(__file__).with_name("examples").glob("*.tar.xz"))


def unpack(archive, folder, *, as_moved=False):
    """Unpacks an archive as if it had been written in `folder`, or moved there. Returns the recorded results."""
    with tarfile.open(archive) as tar:
        tar.extraction_filter = getattr(tarfile, "tar_filter", None)  # Debian 12's Python has no `filter` argument
        tar.extractall(folder)
    for file in [] if as_moved else folder.rglob("*"):
        if file.suffix in (".json", ".jsonl", ".yaml") and file.is_file() and str(HOME) in file.read_text():
            file.write_text(file.read_text().replace(str(HOME), str(folder)))
    finished = folder / ".answers.jsonl.raylm/run.json"
    size = (folder / "answers.jsonl").stat().st_size  # its rows name their file
    finished.write_text(re.sub(r'"num_bytes": \d+', f'"num_bytes": {size}', finished.read_text()))
    state = folder / ".unfinished.jsonl.raylm"
    (log,) = state.glob("batches-*")  # its name is a digest of settings that have the folder in them
    log.rename(state / f"batches-{compute_key(json.loads((state / 'run.json').read_text())['unfinished'])}.jsonl")
    expected = json.loads((folder / "expected.json").read_text())
    os.utime(folder / "questions.csv", ns=(expected["questions_mtime_ns"],) * 2)  # an archive rounds it
    return expected


def read_files(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def read_losses(run):
    lines = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return {f"{key}@{line['step']}": line[key] for line in lines for key in ("train/loss", "eval/loss") if key in line}
