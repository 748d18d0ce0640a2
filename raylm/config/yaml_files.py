"""Reads and writes YAML, without PyYAML's surprises: lost duplicate keys, `no` as false, and text cut off at a #."""

import re
from collections.abc import Mapping
from itertools import chain
from pathlib import Path
from typing import Any

import yaml

from raylm.cluster.ray_jobs import suggest_upload
from raylm.config.base import (
    PlainScalar,
)
from raylm.errors import ConfigError
from raylm.storage.text import decode_text


def to_yaml(tree: Mapping[str, Any]) -> str:
    """Returns a tree as YAML that `read_yaml` can read back."""
    return yaml.dump(tree, Dumper=_Dumper, sort_keys=False, allow_unicode=True)


_NUMBER = r"[-+]?((\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?|\.inf)$|\.nan$"
_MAX_YAML_DEPTH = 50
_MAX_YAML_VALUES = 250_000
"""With aliases expanded. Long text counts as one value per 100 characters."""
_TOO_DEEP = f"it's nested more than {_MAX_YAML_DEPTH} levels deep, or an alias refers to itself"
_HASH_IN_TEXT = re.compile(r" +#[^\s#]")


class UniqueKeyLoader(yaml.SafeLoader):
    """A YAML loader that rejects duplicate keys, where PyYAML would silently keep the last. Numbers (YAML 1.2) and
    booleans (including YAML 1.1's `yes`, `no`, `on` and `off`) load as `PlainScalar`."""

    yaml_implicit_resolvers = {
        None: [
            ("tag:yaml.org,2002:null", re.compile("(~|null|Null|NULL|)$")),
            ("tag:yaml.org,2002:merge", re.compile("<<$")),
            ("!plain", re.compile(f"(?i:true|false|yes|no|on|off)$|{_NUMBER}")),
        ]
    }

    def get_single_node(self) -> yaml.Node | None:
        try:
            root = super().get_single_node()
        except RecursionError:
            raise yaml.MarkedYAMLError(None, None, _TOO_DEEP, self.get_mark()) from None
        if root:
            _check_size(root)
        return root

    def compose_scalar_node(self, anchor: dict[str, yaml.Node]) -> yaml.ScalarNode:
        node = super().compose_scalar_node(anchor)
        end = node.end_mark
        if not node.style and " " in node.value and _HASH_IN_TEXT.match(end.buffer or "", end.pointer):
            problem = f"# starts a comment, which cuts the text off after {node.value[-40:]!r}. Put the text in quotes"
            raise yaml.MarkedYAMLError(None, None, f"{problem}, or a space after the # of a comment", end)
        return node

    def compose_mapping_node(self, anchor: dict[str, yaml.Node]) -> yaml.MappingNode:
        node = super().compose_mapping_node(anchor)
        seen: set[str] = set()
        for key, _ in node.value:
            if str(key.value) in seen:
                raise yaml.MarkedYAMLError(None, None, f"duplicate key {key.value!r}", key.start_mark)
            seen.add(str(key.value))
        return node


UniqueKeyLoader.add_constructor("!plain", lambda loader, node: PlainScalar(node.value))


def _check_size(root: yaml.Node) -> None:
    """Raises YAMLError if a document is too deep or too large once its aliases are expanded."""
    pending = [(root, 0)]
    num_values = 0
    while pending:
        node, depth = pending.pop()
        if isinstance(node, yaml.ScalarNode):
            num_values += len(node.value) // 100
        else:
            children = node.value if isinstance(node, yaml.SequenceNode) else list(chain.from_iterable(node.value))
            num_values += len(children)
            pending += [(child, depth + 1) for child in children]
        if depth > _MAX_YAML_DEPTH:
            raise yaml.MarkedYAMLError(None, None, _TOO_DEEP, node.start_mark)
        if num_values > _MAX_YAML_VALUES:
            raise yaml.YAMLError(f"it has more than {_MAX_YAML_VALUES:,} values once its aliases are expanded")


class _Dumper(yaml.SafeDumper):
    """Quotes text such as '1e5', which is a number in YAML 1.2."""


_Dumper.add_implicit_resolver("tag:yaml.org,2002:float", re.compile(_NUMBER), None)


def read_yaml(path: Path) -> dict[str, Any]:
    """Returns the content of a YAML file without validation, with `PlainScalar` values.

    Raises:
        ConfigError: The file can't be read or parsed. The message has the line of a syntax error.
    """
    try:
        text = decode_text(path.read_bytes())
    except FileNotFoundError:
        remedy = suggest_upload(path) or "Check the configuration path."
        raise ConfigError(str(path), "there is no such file.", remedy) from None
    except UnicodeError:
        raise ConfigError(str(path), "is not UTF-8 text.", "Save it as UTF-8.") from None
    except OSError as error:
        raise ConfigError(str(path), f"cannot be read: {error}.") from None
    try:
        tree = yaml.load(text, Loader=UniqueKeyLoader)  # noqa: S506  (a SafeLoader)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        problem = getattr(error, "problem", None) or error
        where = f"{path}:{mark.line + 1}" if mark else str(path)
        raise ConfigError(where, f"not valid YAML: {problem}.") from None
    if not isinstance(tree, dict):
        raise ConfigError(str(path), "a configuration must be a mapping of sections, such as `model: {path: …}`.")
    return tree
