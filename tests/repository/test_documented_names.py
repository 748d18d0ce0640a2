"""The names that the last release documented still work. documented_names.yaml lists them by kind and owner.

To break one on purpose, add it to BROKEN as the failure prints it, and give the upgrade step in CHANGELOG.md.
"""

import ast
import inspect
import re
from functools import cache
from pathlib import Path
from pkgutil import resolve_name

import pytest
import yaml

import raylm
from raylm.cli.entry import parse
from raylm.config.load import check_key
from raylm.config.names import qualify_name
from raylm.data.formats.parse import FORMATS
from raylm.data.templates.presets import read_template
from raylm.evaluation.questions.tasks import _load_shipped_tasks
from raylm.optim.registry import get_optimizer_spec

BROKEN: dict[tuple[str, str, str], str] = {}
"""(kind, owner, name) -> how CHANGELOG.md spells the name. `*` stands for all of an owner's names."""

ROOT = Path(__file__).parents[2]
NAMES = {
    kind: {owner: names.split() for owner, names in owners.items()}
    for kind, owners in yaml.safe_load(Path(__file__).with_name("documented_names.yaml").read_text()).items()
}
BUILT_INS = {
    "optimizer": get_optimizer_spec,
    "template": read_template,
    "format": lambda name: FORMATS[name],
    "task": lambda name: _load_shipped_tasks().tasks[name],
}


def check_setting(owner, name):
    """`key` or `key=value`."""
    config_class = getattr(raylm, owner)
    key, *values = name.split("=")
    check_key(config_class, qualify_name(config_class, key, *values), owner, *values)


def check_short_name(owner, name):
    """`name>key`."""
    short, key = name.split(">")
    config_class = getattr(raylm, owner)
    found = qualify_name(config_class, short, "")
    assert found == key, f"it means {found}"
    check_key(config_class, key, owner)


def check_built_in(owner, name):
    BUILT_INS[owner](name)


def check_option(owner, name):
    """The owner is a command with what it requires. `--name=value` is an option, and `**Class` names its settings."""
    if name.startswith("**"):
        assert resolve_name(parse(owner.split()).config_class) is getattr(raylm, name.removeprefix("**"))
    elif owner.startswith("config schema") and name.startswith("--"):
        parse([*owner.split(), "train", name])
    else:
        parse([*owner.split(), *name.split("=")])


def check_member(owner, name):
    value = resolve_name(owner)
    if inspect.isclass(value) and issubclass(value, Exception):
        value = value("where", "problem", "remedy")
    fields = [field for base in getattr(value, "__mro__", ()) for field in inspect.get_annotations(base)]
    assert name in fields or hasattr(value, name)


def check_parameter(owner, name):
    """`name`, or `2:name` if it also has a position, with `!` if it's required. The owner is a function, followed by
    the class of its `**settings`."""
    path, _, settings = owner.partition(" ")
    signature = inspect.signature(resolve_name(path))
    position, _, keyword = name.rstrip("!").rpartition(":")
    required = [other.rstrip("!").rpartition(":")[2] for other in NAMES["parameter"][owner] if other.endswith("!")]
    signature.bind(**dict.fromkeys([*required, keyword]))
    if position:
        bound = signature.bind_partial(*range(int(position) + 1)).arguments
        assert bound.get(keyword) == int(position), "it has another position"
    if keyword not in signature.parameters:
        assert settings, "it's unknown"
        check_setting(settings, keyword)


def check_job(owner, name):
    """Jobs parse their options and train as soon as they're imported, so this reads them. tests/e2e runs them."""
    assert name in list_texts(ROOT / "jobs" / owner)


def check_variable(owner, name):
    assert any(name in list_texts(file) for file in (ROOT / owner).rglob("*.py") if name in read_source(file))


CHECKS = {
    "setting": check_setting,
    "short name": check_short_name,
    "built-in": check_built_in,
    "option": check_option,
    "member": check_member,
    "parameter": check_parameter,
    "job": check_job,
    "variable": check_variable,
}


@cache
def read_source(file):
    return file.read_text()


def list_texts(file):
    return [node.value for node in ast.walk(ast.parse(read_source(file))) if isinstance(node, ast.Constant)]


def find_problem(kind, owner, name):
    try:
        CHECKS[kind](owner, name)
    except (Exception, SystemExit) as error:
        return repr(error.__cause__ or error)
    return None


@pytest.mark.parametrize("kind", NAMES)
def test_documented_names_work(kind):
    entries = [(kind, owner, name) for owner, names in NAMES[kind].items() for name in names]
    kept = [entry for entry in entries if entry not in BROKEN and (*entry[:2], "*") not in BROKEN]
    problems = [f"{entry}: {problem}" for entry in kept if (problem := find_problem(*entry))]
    assert not problems, "\n".join(["These no longer work:", *problems])


@pytest.mark.parametrize("kind", NAMES)
def test_a_name_that_does_not_exist_is_noticed(kind):
    for owner, names in NAMES[kind].items():
        for name in names[:: len(names) // 10 + 1]:
            misspelled = re.sub(r"[A-Za-z]\w*(?=(=1)*!?$)", r"\g<0>_typo", name)
            assert find_problem(kind, owner, misspelled), (owner, misspelled)


def test_the_changelog_names_each_deliberate_break():
    changelog = (ROOT / "CHANGELOG.md").read_text().partition("\n## 0.9.0\n")[0]
    for (kind, owner, name), spelling in BROKEN.items():
        names = NAMES[kind][owner] if name == "*" else [name]
        assert set(names) <= set(NAMES[kind][owner]), f"{name} was never documented"
        assert all(find_problem(kind, owner, one) for one in names), f"{name} still works"
        assert spelling in f"{owner} {name}", f"{spelling} is another name"
        assert re.search(rf"\b{re.escape(spelling.lstrip('-'))}\b", changelog), f"CHANGELOG.md lacks {spelling}"
