"""A run's files can't make a command reach a server or touch other folders."""

import json
from pathlib import Path

import pytest

from raylm.config.ui import UiConfig
from raylm.errors import ConfigError, RunDirError
from raylm.ui.commands.spec import build_spec
from raylm.ui.folder import NotFoundError
from tests.ui.commands.support import write_exported_run


@pytest.mark.parametrize("base", ["http://evil/v1", "s3://a/b", "--adapter=x", "engine.x=1", "../a"])
def test_the_base_is_a_hub_id_or_a_folder(tmp_path: Path, base: str) -> None:
    settings = {"model": {"path": base, "revision": "v1"}, "data": "d"}
    (write_exported_run(tmp_path / "a") / "config.yaml").write_text(json.dumps(settings))
    spec = build_spec(UiConfig(folder=str(tmp_path)), "chat", "a")
    assert (spec.base, spec.base_revision) == (None, None)


@pytest.mark.parametrize("link", ["a/adapter", "a/export/chat_template.jinja", "a/.export.1/replaced", "evals"])
def test_links_are_refused(tmp_path: Path, link: str) -> None:
    folder = write_exported_run(tmp_path / "runs" / "a").parent
    (tmp_path / "home").mkdir()
    (folder / link).parent.mkdir(exist_ok=True)
    (folder / link).symlink_to(tmp_path / "home")
    with pytest.raises(RunDirError, match="is a link"):
        build_spec(UiConfig(folder=str(folder)), "evaluate", "a")


def test_a_base_with_a_variable_is_refused(tmp_path: Path) -> None:
    (write_exported_run(tmp_path / "a") / "config.yaml").write_text("{model: org/$HOME, data: d}")
    with pytest.raises(ConfigError, match="can't use environment variables"):
        build_spec(UiConfig(folder=str(tmp_path)), "chat", "a")


def test_a_name_stays_in_the_folder(tmp_path: Path) -> None:
    config = UiConfig(folder=str(write_exported_run(tmp_path / "runs" / "$HOME").parent))
    write_exported_run(tmp_path / "secret")
    with pytest.raises(NotFoundError):
        build_spec(config, "chat", "../secret")
    with pytest.raises(RunDirError, match="read as a variable"):
        build_spec(config, "chat", "$HOME")


def test_only_a_plain_revision_is_taken_from_a_run(tmp_path: Path) -> None:
    bases = {"a" * 40: "org/base", "v1.0": "org/base", "--trust-remote-code": None, "a/../../b": None}
    run = write_exported_run(tmp_path / "a")
    for revision, base in bases.items():
        (run / "config.yaml").write_text(json.dumps({"model": {"path": "org/base", "revision": revision}, "data": "d"}))
        assert build_spec(UiConfig(folder=str(tmp_path)), "evaluate", "a").base == base
