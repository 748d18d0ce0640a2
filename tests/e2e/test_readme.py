"""Commands in the documentation: their settings are valid together, their files and options exist."""

import functools
import re
import shlex
from collections.abc import Iterator

import pytest

from raylm.cli import entry, parse
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig, qualify_overrides
from raylm.config.train import TrainConfig
from tests.e2e.documentation import ROOT, read_commands

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]


def _commands() -> list[tuple[str, str]]:
    found = []
    for page in PAGES:
        for command in read_commands(page):
            found += [(page.name, part) for part in re.split(r" && +", command.line) if part.startswith("raylm ")]
    return found


@pytest.fixture(scope="module")
def shared_parser() -> Iterator[None]:
    """Builds the parser once instead of once per command."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(entry, "_build_parser", functools.cache(entry._build_parser))
        yield


@pytest.mark.usefixtures("shared_parser")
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
