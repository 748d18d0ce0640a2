"""docs/python-api.md, which is generated from `raylm.__all__`. website/pages.py adds the docstring of each name."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

import raylm

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "python-api.md"
INTRODUCTION = """\
# Python API

This is the reference for raylm's public API. For a walkthrough, start with [Python and notebooks](python.md).
Anything not listed here is internal, apart from `raylm.__version__`. The docs site (`make docs`) shows the full entries
below each table, and you can also read them in Python with `help(raylm.train)`.
"""
SECTIONS = ("Functions", "Callbacks", "Results", "Errors", "Configurations")


def find_module(name: str) -> str:
    stub = (ROOT / "raylm/__init__.pyi").read_text(encoding="utf-8")
    (module,) = re.findall(rf"from (\S+) import {name} as", stub)
    return f"raylm{module}"


def find_section(name: str) -> str:
    prefixes = {
        "raylm.sdk.": "Functions",
        "raylm.trainer.callbacks.": "Callbacks",
        "raylm.errors": "Errors",
        "raylm.config.": "Configurations",
    }
    return next((section for prefix, section in prefixes.items() if find_module(name).startswith(prefix)), "Results")


@cache
def read_docstrings(module: str) -> dict[str, str | None]:
    """Reads the source, because importing the classes would import PyTorch and Ray."""
    tree = ast.parse((ROOT / f"{module.replace('.', '/')}.py").read_text(encoding="utf-8"))
    return {
        node.name: ast.get_docstring(node) for node in tree.body if isinstance(node, ast.ClassDef | ast.FunctionDef)
    }


def summarize(name: str) -> str:
    """Returns the first sentence of a docstring, with links to the pages that it names."""
    docstring = read_docstrings(find_module(name))[name]
    assert docstring, f"raylm.{name} has no docstring"
    sentence = re.split(r"(?<=\.) ", " ".join(docstring.split()))[0]
    return re.sub(r"docs/([\w-]+\.md(?:#[\w-]+)?)", r"[guide](\1)", sentence).replace("|", "\\|")


def test_the_page_has_all_public_names(request: pytest.FixtureRequest) -> None:
    names = [name for name in raylm.__all__ if name != "__version__"]
    lines = [INTRODUCTION]
    for section in SECTIONS:
        rows = [f"| `raylm.{name}` | {summarize(name)} |" for name in names if find_section(name) == section]
        lines += [f"## {section}", "", "| name | summary |", "|---|---|", *rows, ""]
    text = "\n".join(lines)
    if request.config.getoption("--write-docs"):
        PAGE.write_text(text, encoding="utf-8")
    assert PAGE.read_text(encoding="utf-8") == text, "run: pytest tests/sdk/test_api_page.py --write-docs"
