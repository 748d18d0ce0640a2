"""Keeps arguments and errors in Google's sections. Ruff only checks the sections that a docstring already has."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
OUTSIDE_SECTION = re.compile(r"(?<=[.\n]\n)(?:[a-z_]\w*(?:, \w+)*: |Raises \w+(?:Error|Problem)\b).*")
"""An unindented `name: text` or `Raises SomeError` that starts a sentence below the first line."""
IN_SUMMARY = re.compile(r"(?:^|\.\s)[a-z_]\w*(?:, \w+)*: |Raises\s\w+(?:(?:,|\sand|\sor)\s\w+)*\.")
"""A `name: text`, or a `Raises SomeError.` that doesn't say when."""


def find_loose_entries(source: str) -> list[str]:
    entries = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            text = ast.get_docstring(node) or ""
            entries += OUTSIDE_SECTION.findall(text) + IN_SUMMARY.findall(text.partition("\n\n")[0])
    return entries


def test_arguments_and_errors_are_in_sections() -> None:
    entries = {path: find_loose_entries(path.read_text()) for path in (ROOT / "raylm").rglob("*.py")}
    loose = {path: lines for path, lines in entries.items() if lines}
    assert loose == {}, "Put these lines under Args:, Attributes: or Raises:."


@pytest.mark.parametrize(
    ("text", "is_loose"),
    [
        ("path: the file.", True),
        ("start, stop: the range.", True),
        ("Skips blank lines.\nRaises DataError if it's empty.", True),
        ("Args:\n    path: The file.\n\nRaises:\n    DataError: It's empty.", False),
        ("It knows two\nformats: CSV and JSON.", False),
    ],
)
def test_only_entries_outside_sections_are_found(text: str, is_loose: bool) -> None:
    assert bool(find_loose_entries(f'def read():\n    """Reads a file.\n\n{text}"""')) == is_loose


@pytest.mark.parametrize(
    ("summary", "is_loose"),
    [
        ("Reads a file. path: its location.", True),
        ("Reads a file. Raises DataError and OSError.", True),
        ("Raises DataError if the file is empty.", False),
        ("Reads two formats: CSV and JSON.", False),
    ],
)
def test_a_summary_has_no_squeezed_entries(summary: str, is_loose: bool) -> None:
    assert bool(find_loose_entries(f'def read():\n    """{summary}"""')) == is_loose
