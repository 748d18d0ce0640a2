"""The fingerprint of a function changes with its source and the plain values that it captures."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from raylm.user_code.identity import fingerprint_object
from tests.support.notebook import run_cells

IMPORTS = """
import dataclasses, enum, functools, math, re, threading
from random import choice, random
"""
SOURCE = '''
WORDS = {"yes", "no", "maybe", "never"}
PATTERN = re.compile("a+")
UNUSED = 1

class Level(enum.Enum):
    LOW = 10

@dataclasses.dataclass
class Scale:
    factor: float = 3.0
    @property
    def half(self):
        return self.factor / 2
    @staticmethod
    def clip(value):
        return min(value, 99)

@functools.cache
def depth(number):
    return depth(number - 1) + 7 if number else 0

def count(text, start=0):
    try:
        total = start + len(PATTERN.findall(text))
        total += math.floor(random())
    except TypeError:
        total = choice([0])
    return total + sum(word in WORDS or word in {"x", "y", "z"} for word in text.split())

def make(bonus):
    def reward(completions, scale, *, weight=0.5):
        """Counts words."""
        return [scale.half * count(text) * weight + bonus + depth(2) + Level.LOW.value for text in completions]
    return reward

reward = functools.partial(make(4), scale=Scale(6.0))
'''


def fingerprint(*cells: str) -> str:
    return fingerprint_object(run_cells(*cells)["reward"])


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("* weight +", "* weight -"),
        ("start=0", "start=1"),
        ("weight=0.5", "weight=0.25"),
        ("make(4)", "make(5)"),
        ("make(4)", "make(4.0)"),
        ("Scale(6.0)", "Scale(7.0)"),
        ('"never"', '"always"'),
        ('"z"', '"w"'),
        ('"a+"', '"b+"'),
        ("LOW = 10", "LOW = 11"),
        ("factor / 2", "factor * 2"),
        ("value, 99", "value, 98"),
        ("+ 7", "- 7"),
        ("math.floor", "math.ceil"),
        ("Counts words", "Counts"),
        (
            "    try:\n        total = start + len(PATTERN.findall(text))\n",
            "    total = start + len(PATTERN.findall(text))\n    try:\n",
        ),
    ],
)
def test_a_change_of_anything_that_a_function_uses_changes_the_fingerprint(old: str, new: str) -> None:
    assert SOURCE.count(old) == 1
    assert fingerprint(IMPORTS, SOURCE.replace(old, new)) != fingerprint(IMPORTS, SOURCE)


@pytest.mark.parametrize(
    "cells",
    [
        [IMPORTS + SOURCE],
        [IMPORTS, SOURCE, SOURCE],
        [IMPORTS, SOURCE.replace("    try:\n", "    # a comment\n\n    try:\n")],
        [IMPORTS, SOURCE.replace("UNUSED = 1", "UNUSED = 2")],
        [IMPORTS, SOURCE, "for _ in range(99): reward(['aa yes'])"],
        [IMPORTS, SOURCE, "import copy; copy.copy(Scale()); Level.__annotations__"],
    ],
)
def test_cells_lines_calls_and_caches_do_not_change_the_fingerprint(cells: list[str]) -> None:
    assert fingerprint(*cells) == fingerprint(IMPORTS, SOURCE)


def test_a_script_in_another_process_has_the_same_fingerprint(tmp_path: Path) -> None:
    report = "from raylm.user_code.identity import fingerprint_object; print(fingerprint_object(reward))"
    (tmp_path / "script.py").write_text(IMPORTS + SOURCE + report)
    environment = {**os.environ, "PYTHONHASHSEED": "7"}
    printed = subprocess.check_output([sys.executable, tmp_path / "script.py"], env=environment, text=True)
    assert printed.strip() == fingerprint(IMPORTS, SOURCE)


@pytest.mark.parametrize(
    "source",
    [
        "import argparse; ARGS = argparse.Namespace(sizes=[NUMBER]); reward = lambda: ARGS.sizes",
        "import pathlib; FILE = pathlib.Path('NUMBER.txt'); reward = lambda: FILE",
        "import collections; COUNTS = collections.Counter(a=NUMBER); reward = lambda: COUNTS",
        "import re; find = re.compile('a' * 300 + 'NUMBER').search; reward = lambda: find('a')",
        "import typing; Unit = list[typing.Literal[NUMBER]]\ndef reward(unit: Unit): ...",
        "import operator; reward = operator.itemgetter(NUMBER)",
        "import collections; QUEUE = collections.deque([NUMBER]); reward = lambda: QUEUE",
        "import torch; reward = torch.nn.Softmax(dim=NUMBER)",
        "class Judge:\n    def __call__(self): ...\nreward = Judge(); reward.limits = {'a': [NUMBER, reward]}",
        "class Judge:\n    __slots__ = ['limit']\n    def __call__(self): ...\nreward = Judge(); reward.limit = NUMBER",
        "import torch; reward = torch.no_grad()(lambda: NUMBER)",
        "import threading; LOCK = threading.Lock(); reward = lambda: LOCK and NUMBER",
        "import pydantic\nclass Answer(pydantic.BaseModel):\n    value: int = NUMBER\nreward = lambda: Answer()",
        "class Judge:\n    def score(self): return NUMBER\nreward = Judge().score",
    ],
)
def test_values_count_inside_wrappers_and_instances(source: str) -> None:
    first, again, other = (run_cells(source.replace("NUMBER", number))["reward"] for number in "112")
    assert fingerprint_object(first) == fingerprint_object(again) != fingerprint_object(other)


def test_a_lambda_counts_without_the_rest_of_its_line() -> None:
    cell = "reward = dict(rewards=lambda a, b: a + b, resume=None)['rewards']"
    assert fingerprint(cell.replace("None", "'auto'")) == fingerprint(cell) != fingerprint(cell.replace("+", "-"))


def test_an_attribute_is_not_mistaken_for_a_global() -> None:
    assert fingerprint("reward = lambda run: run.step", "step = 5") == fingerprint("reward = lambda run: run.step")


def test_a_librarys_inner_state_does_not_count() -> None:
    cell = "import logging; LOG = logging.getLogger('judge'); reward = lambda: LOG.debug('called')"
    assert fingerprint(cell) == fingerprint(cell, "reward(); logging.getLogger('another judge')")


def test_a_function_without_source_counts_by_its_names_and_values() -> None:
    def define(body: str, limit: int = 1) -> str:
        namespace = {"LIMIT": limit}
        exec(f"def reward(): return {body}", namespace)
        return fingerprint_object(namespace["reward"])

    original = define("min(LIMIT, 5)")
    assert original == define("min(LIMIT, 5)")
    assert original not in (define("max(LIMIT, 5)"), define("min(LIMIT, 6)"), define("min(LIMIT, 5)", limit=2))


def test_editing_a_file_does_not_change_the_function_that_is_loaded(tmp_path: Path) -> None:
    file = tmp_path / "rewards.py"
    file.write_text("def reward(text): return len(text)")
    reward = runpy.run_path(str(file))["reward"]
    before = fingerprint_object(reward)
    file.write_text("def reward(text): return -len(text)")
    assert fingerprint_object(reward) == before


def test_an_edited_file_is_read_again(tmp_path: Path) -> None:
    file = tmp_path / "rewards.py"
    fingerprints = set()
    for operator in ("*", "**"):
        file.write_text(f"async def reward(a, b): return a {operator} b")
        fingerprints.add(fingerprint_object(runpy.run_path(str(file))["reward"]))
    assert len(fingerprints) == 2


@pytest.mark.parametrize(
    "source", ["import identity_helper\nreward = lambda: identity_helper.LIMIT", "def reward(): import identity_helper"]
)
def test_modules_of_the_user_count_by_their_files(source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "identity_helper.py"
    file.write_text("LIMIT = 1")
    monkeypatch.syspath_prepend(tmp_path)
    before = fingerprint(source)
    assert fingerprint(source) == before
    file.write_text("LIMIT = 2")
    assert fingerprint(source) != before
    sys.modules.pop("identity_helper", None)
