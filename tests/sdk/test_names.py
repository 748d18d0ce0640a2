"""The public names of `raylm`: what is exported, its documentation, and what a type checker sees."""

import ast
import inspect
import re
import textwrap
import typing
from pathlib import Path

import pytest

import raylm
from raylm.config.base import BaseConfig
from raylm.config.names import find_section_class
from raylm.config.reference import COMMAND_CONFIGS
from raylm.utils.display import ReadableResult

ROOT = Path(__file__).parents[2]
NAMES = [name for name in raylm.__all__ if name != "__version__"]
FUNCTIONS = [name for name in NAMES if name.islower()]


def read_example(name: str) -> str:
    return textwrap.dedent((inspect.getdoc(getattr(raylm, name)) or "").partition("\nExample:\n")[2])


def list_sections(config_class: type[BaseConfig]) -> set[type[BaseConfig]]:
    """Returns a configuration class and all that it contains."""
    sections = filter(None, (find_section_class(field.annotation) for field in config_class.model_fields.values()))
    return {config_class}.union(*map(list_sections, sections))


def test_type_checkers_see_the_names_that_exist() -> None:
    stub = ast.parse((ROOT / "raylm/__init__.pyi").read_text())
    imports = [node for node in stub.body if isinstance(node, ast.ImportFrom)]
    # A stub only exports what it imports with `as`.
    modules = {alias.asname: f"raylm.{node.module}" for node in imports for alias in node.names}
    assert {name: modules.get(name) for name in NAMES} == {name: getattr(raylm, name).__module__ for name in NAMES}
    assert dir(raylm) == sorted(raylm.__all__)


def test_all_configurations_and_results_are_exported() -> None:
    sections = {section.__name__ for kind in COMMAND_CONFIGS.values() for section in list_sections(kind)}
    results = (getattr(raylm, name).__annotations__["return"] for name in FUNCTIONS)
    result_names = {name for result in results for name in re.findall(r"\b[A-Z]\w+", result)}
    assert (sections | result_names) - set(NAMES) == {"AbstractContextManager", "Dataset", "Iterator", "ModuleType"}


def test_defaults_have_their_keyword() -> None:
    """Type checkers take a setting with `Field(1)` for a required one."""
    for file in (ROOT / "raylm/config").glob("*.py"):
        assert not re.search(r"\bField\((?!\s*\w+=)", file.read_text()), file


@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_function_documents_arguments_result_errors_and_an_example(name: str) -> None:
    function = getattr(raylm, name)
    sections = dict(re.findall(r"^(\w+):\n((?: .*\n?|\n)+)", inspect.getdoc(function) or "", re.MULTILINE))
    assert list(sections) == ["Args", "Returns", "Raises", "Example"]
    assert re.findall(r"^    (\w+):", sections["Args"], re.MULTILINE) == list(inspect.signature(function).parameters)
    assert set(re.findall(r"^    (\w+):", sections["Raises"], re.MULTILINE)) <= set(NAMES)
    assert f"raylm.{name}(" in sections["Example"]


def test_results_have_examples_and_those_of_configurations_run() -> None:
    results = [name for name in NAMES if name not in FUNCTIONS and issubclass(getattr(raylm, name), ReadableResult)]
    assert [name for name in (*results, "Callback", "RaylmError") if not read_example(name)] == []
    for config_class in COMMAND_CONFIGS.values():
        variables: dict[str, typing.Any] = {"raylm": raylm}
        exec(read_example(config_class.__name__), variables)
        assert isinstance(variables["config"], config_class)
