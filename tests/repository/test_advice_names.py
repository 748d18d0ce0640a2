"""Messages spell a setting as the README does: `method=lora` rather than `training.method=lora`."""

import ast
import re
from pathlib import Path

from raylm.config.names import list_advised_names, qualify_name
from raylm.config.train import TrainConfig
from tests.support.source_files import FILES, ROOT

NAMES = list_advised_names(TrainConfig)
KEYS = "|".join(map(re.escape, NAMES))
COMPOUND_KEYS = "|".join(re.escape(key) for key in NAMES if "_" in key)
LONG_ADVICE = re.compile(rf" (?:{KEYS})=|(?i:set|raise|lower|reduce) (?:{COMPOUND_KEYS})")
"""Without a value, a one-word name such as `system` would read as an ordinary word, so it keeps its section."""


def test_each_short_name_means_its_setting() -> None:
    assert (NAMES["training.method"], NAMES["optimizer.name"]) == ("method", "optimizer")
    for key, name in NAMES.items():
        assert qualify_name(TrainConfig, name, "value") == qualify_name(TrainConfig, key, "value")


def test_messages_use_the_short_names() -> None:
    found = []
    for file in FILES:
        source = (ROOT / file).read_text()
        if file.parts[0] == "raylm" and file != Path("raylm/runs/fingerprint.py") and LONG_ADVICE.search(source):
            nodes = list(ast.walk(ast.parse(source)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            texts = [node for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
            found += [f"{file}:{node.lineno}" for node in texts if LONG_ADVICE.search(str(node.value))]
    assert found == []
