"""Commands in the documentation: their settings are valid together, their files and options exist."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from raylm.cli import parse
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig, qualify_overrides
from raylm.config.train import TrainConfig
from tests.e2e.documentation import MODEL, ROOT, read_commands, read_files, read_snippets, shorten
from tests.tiny import build_tiny_model

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]


def _commands(pages: Sequence[Path] = PAGES) -> list[tuple[str, str]]:
    found = []
    for page in pages:
        for command in read_commands(page):
            found += [(page.name, part) for part in re.split(r" && +", command.line) if part.startswith("raylm ")]
    return found


@pytest.mark.parametrize(("page", "line"), _commands(), ids=lambda text: text[:60])
def test_a_documented_command_is_valid(page: str, line: str) -> None:
    words = shlex.split(line, comments=True)[1:]
    options = parse(words)
    config = ROOT / str(getattr(options, "config", ""))
    if words[0] in ("train", "plan") and config.is_file():
        load_config(TrainConfig, str(config), options.overrides)
    elif words[0] == "sweep" and options.config and config.is_file():
        load_config(SweepConfig, str(config), qualify_overrides(options.overrides))
    elif "examples/" in line:
        assert all((ROOT / word).exists() for word in words if word.startswith("examples/"))


def test_there_are_commands_to_look_at() -> None:
    assert len(_commands()) > 15


WAITS = {"chat", "serve", "deploy", "ui"}
"""Commands that wait for a user, or need a cluster. tests/serving runs them."""


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("page", ["README.md", "docs/evaluation.md"])
def test_the_commands_of_a_page_run_in_their_order(page: str, tmp_path: Path) -> None:
    """test_wheel.py runs docs/getting-started.md."""
    build_tiny_model(tmp_path / MODEL, hidden_size=128, max_position_embeddings=2048)
    for name in ("examples", "tune"):
        shutil.copytree(ROOT / name, tmp_path / name)
    for file in [*tmp_path.glob("examples/**/*.yaml"), *tmp_path.glob("tune/*.yaml")]:
        file.write_text(shorten(file.read_text()))
    for name, text in read_files(ROOT / page).items():
        (tmp_path / name).write_text(shorten(text))
    if page == "docs/evaluation.md":  # this page continues README.md
        subprocess.run([sys.executable, "-m", "raylm.cli", "train", "examples/tiny.yaml"], cwd=tmp_path, check=True)
    for _, line in _commands([ROOT / page]):
        words = shlex.split(shorten(line), comments=True)[1:]
        if words[0] in WAITS or any(sign in line for sign in ("://", "lm_eval", "tasks=[", "questions.jsonl", "judge")):
            continue
        command = [sys.executable, "-m", "raylm.cli", *words]
        found = subprocess.run(command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)}, capture_output=True)
        assert found.returncode == 0, f"{line}\n{found.stderr.decode()[-3000:]}"
    if page == "README.md":
        (snippet,) = read_snippets(ROOT / page)
        assert "runs/sums/export" in subprocess.check_output([sys.executable, "-c", snippet], cwd=tmp_path, text=True)
