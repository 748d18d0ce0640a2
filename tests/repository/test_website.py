"""The pages and the navigation of the site. `make docs` also checks anchors."""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from raylm.runs.metrics import METRIC_NAMES
from website.pages import ROOT, BrokenLinkError, render_named_pages, write_pages


def iter_pages(navigation: object) -> Iterator[str]:
    if isinstance(navigation, str):
        yield navigation
    elif isinstance(navigation, dict):
        yield from iter_pages(list(navigation.values()))
    elif isinstance(navigation, list):
        for item in navigation:
            yield from iter_pages(item)


def convert(folder: Path, files: Mapping[str, str]) -> dict[str, str]:
    """Returns the pages of a repository with these files."""
    for name, text in files.items():
        path = folder / "clone" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    output = folder / "pages"
    write_pages((folder / "clone").resolve(), output)
    return {str(path.relative_to(output)): path.read_text() for path in output.rglob("*") if path.is_file()}


def test_every_page_is_in_the_navigation_once_and_links_to_files_that_exist(tmp_path: Path) -> None:
    write_pages(ROOT, tmp_path)
    config = tomllib.loads((ROOT / "website/zensical.toml").read_text(encoding="utf-8"))
    listed = list(iter_pages(config["project"]["nav"]))
    pages = [str(path.relative_to(ROOT / "docs")) for path in (ROOT / "docs").rglob("*.md")]
    assert sorted(name for name in listed if not name.startswith("repository/")) == sorted(pages)
    assert [name for name in listed if not (tmp_path / name).is_file()] == []


def test_the_page_of_metrics_has_exactly_those_of_a_run() -> None:
    text = (ROOT / "docs/metrics.md").read_text(encoding="utf-8")
    first_cells = " ".join(re.findall(r"^\| (.+?) \|", text, re.MULTILINE))
    patterns = ("eval/NAME/loss", "eval/TASK/accuracy", "train/rewards/NAME/mean", "eval/rewards/NAME/mean")
    assert set(re.findall(r"`(.+?)`", first_cells)) == {*METRIC_NAMES, *patterns}


def test_files_and_folders_outside_of_docs_become_pages(tmp_path: Path) -> None:
    notebook = {"cells": [{"cell_type": "markdown", "source": ["# Start"]}, {"cell_type": "code", "source": ["a = 1"]}]}
    files = {
        "docs/a.md": "[`examples`](../examples) [notes](../NOTES.md#one) [web](https://example.com/b.md)",
        "NOTES.md": "[back](docs/a.md)",
        "examples/run.yaml": "text: '```'\n",
        "examples/start.ipynb": json.dumps(notebook),
        "examples/__pycache__/run.pyc": "bytecode",
        "unlinked.py": "a = 1",
    }
    pages = convert(tmp_path, files)
    assert pages.pop("a.md") == (
        "[`examples`](repository/examples.md) [notes](repository/NOTES.md#one) [web](https://example.com/b.md)"
    )
    assert pages.pop("repository/NOTES.md") == "[back](../a.md)"
    assert "- [`run.yaml`](examples/run.yaml.md)\n" in pages.pop("repository/examples.md")
    assert "``````yaml\ntext: '```'\n``````" in pages.pop("repository/examples/run.yaml.md")
    assert "## Start\n\n```python\na = 1\n```" in pages.pop("repository/examples/start.ipynb.md")
    assert pages == {f"repository/{name}": files[name] for name in ("examples/run.yaml", "examples/start.ipynb")}


@pytest.mark.parametrize("target", ["../examples/run.yml", "b.md", "../.."])
def test_a_link_to_a_missing_file_is_an_error(target: str, tmp_path: Path) -> None:
    with pytest.raises(BrokenLinkError, match=re.escape(f"docs/a.md:2: the repository has no {target}.")):
        convert(tmp_path, {"docs/a.md": f"# A\n[link]({target})", "examples/run.yaml": "a: 1"})


def test_code_is_unchanged_except_for_escaped_pipes_in_a_line(tmp_path: Path) -> None:
    code = "`rewards[0](row)`\n\n```python\nrewards[0](row), 'a\\|b'\n```\n\n"
    assert convert(tmp_path, {"docs/a.md": code + "| `a \\| b` | a \\| b |"})["a.md"] == code + "| `a | b` | a \\| b |"


def test_each_name_of_the_python_api_gets_its_docstring(tmp_path: Path) -> None:
    pages = convert(tmp_path, {"docs/python-api.md": "## A\n\n| `raylm.train` | Calls `raylm.plan`. |\n\n## B\n"})
    expected = "## A | [`raylm.train`][raylm.train] | Calls `raylm.plan`. | ::: raylm.train ## B"
    assert pages["python-api.md"].split() == expected.split()


def test_pages_that_the_code_names_become_links(tmp_path: Path) -> None:
    (tmp_path / "raylm").mkdir()
    (tmp_path / "raylm/a.py").write_text('"""See docs/data.md#formats, not https://example.com/docs/b.md."""')
    assert render_named_pages(tmp_path).endswith("\n\n- `raylm/a.py`: [data.md#formats](data.md#formats)\n")
