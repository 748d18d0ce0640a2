"""Configs are edited only with `BaseConfig.replace`, and the keys that the source spells out exist."""

import ast
import functools
import importlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from raylm.config.base import BaseConfig
from raylm.config.names import find_section_class
from tests.support.source_files import FILES, ROOT

SCRIPTS = [path for folder in ("jobs", "serve", "tune", "benchmarks") for path in (ROOT / folder).rglob("*.py")]
SOURCES = {path: (ROOT / path).read_text() for path in [*FILES, *(path.relative_to(ROOT) for path in SCRIPTS)]}
MODEL_COPIES = {
    Path("raylm/cluster/ray_internals.py"): ["autoscaling"],
    Path("raylm/config/base.py"): ["self"],
    Path("raylm/ui/new_run/routes.py"): ["request"],
}
"""What may be copied with pydantic's unchecked method: `replace` itself, and models that aren't configs."""


@functools.cache
def list_config_classes() -> list[type[BaseConfig]]:
    for path in FILES:
        if path.parts[1] == "config" or re.search(r"^class \w+\(BaseConfig\)", SOURCES[path], re.MULTILINE):
            importlib.import_module(".".join(path.with_suffix("").parts).removesuffix(".__init__"))
    classes = [BaseConfig]
    for config_class in classes:
        classes.extend(config_class.__subclasses__())
    return [config_class for config_class in classes if config_class.__module__.startswith("raylm.")]


def has_key(config_class: type[BaseConfig], key: str) -> bool:
    name, dot, inner_key = key.partition(".")
    if name not in config_class.model_fields:
        return False
    if not dot:
        return True
    section_class = find_section_class(config_class.model_fields[name].annotation)
    return section_class is not None and has_key(section_class, inner_key)


def read_keys(changes: ast.expr | None, function: ast.AST) -> Iterator[object]:
    """Yields the literal keys of a dict, or those that the function puts in a variable."""
    if isinstance(changes, ast.Dict):
        for key, value in zip(changes.keys, changes.values, strict=True):
            if isinstance(key, ast.Constant):
                yield key.value
            elif key is None and isinstance(value, ast.Name):  # {**value}
                yield from read_keys(value, function)
    elif isinstance(changes, ast.Name):
        for node in ast.walk(function):
            match node:
                case ast.Assign(targets=[ast.Subscript(ast.Name(name), ast.Constant(key))]) if name == changes.id:
                    yield key
                case (
                    ast.Assign(targets=[ast.Name(name)])
                    | ast.AnnAssign(target=ast.Name(name))
                    | ast.AugAssign(target=ast.Name(name))
                ) if name == changes.id and isinstance(node.value, ast.Dict):
                    yield from (key.value for key in node.value.keys if isinstance(key, ast.Constant))


def find_wrong_edits(source: str) -> set[int]:
    """Returns the lines of the `replace` calls whose keys don't all belong to one config class."""
    if not re.search(r"\.(replace|with_settings)\(", source):  # parsing every file would take seconds
        return set()
    tree = ast.parse(source)
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    statements = [node for node in tree.body if not isinstance(node, ast.ClassDef) and node not in functions]
    lines = set()
    for scope in [*functions, *statements]:
        for node in ast.walk(scope):
            match node:
                case ast.Call(func=ast.Attribute(attr="replace"), args=[changes]):
                    keys = [str(key) for key in read_keys(changes, scope)]
                case ast.Call(func=ast.Attribute(attr="with_settings")):  # FileDataset passes these on
                    keys = [f"data.{keyword.arg}" for keyword in node.keywords if keyword.arg]
                case _:
                    continue
            if not any(all(has_key(config, key) for key in keys) for config in list_config_classes()):
                lines.add(node.lineno)
    return lines


def test_configs_are_not_copied_with_unchecked_keys() -> None:
    copies = {path: re.findall(r"(\w*)\.model_copy\(", source) for path, source in SOURCES.items()}
    assert {path: names for path, names in copies.items() if names} == MODEL_COPIES


def test_the_literal_keys_of_every_edit_are_fields() -> None:
    assert [f"{path}:{line}" for path, source in SOURCES.items() for line in find_wrong_edits(source)] == []


@pytest.mark.parametrize(
    ("body", "is_wrong"),
    [
        ('config.replace({"training.resume": 1, "run.output": 2})', False),
        ('config.replace({"rollout.max_tokens": 1})', False),
        ('config.replace({"trainer.resume": 1})', True),
        ('config.replace({"training.resumes": 1})', True),
        ('config.replace({"training.resume.path": 1})', True),
        ('config.replace({"training.resume": 1, "temperature": 2})', True),
        ('changes = {"run.outputs": 1}; config.replace(changes)', True),
        ('changes = {}; changes["run.outputs"] = 1; config.replace({**changes})', True),
        ("dataset.with_settings(max_row=1)", True),
        ('other = {"run.outputs": 1}; path.replace(target); text.replace("a", "b")', False),
    ],
)
def test_the_check_finds_a_misspelled_key(body: str, is_wrong: bool) -> None:
    assert bool(find_wrong_edits(f"def edit(): {body}")) == is_wrong
