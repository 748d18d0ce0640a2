"""Lists the shape of everything that raylm stores. `python -m tests.stored.shapes` updates shapes.json, the copy that
a test compares with, but only once each difference has its entry in raylm/stored/changes.py."""

import importlib
import json
import sys
from pathlib import Path

from pydantic import TypeAdapter

from raylm.config.generate import GenerateConfig
from raylm.config.score import ScoreConfig
from raylm.config.serving import LimitsConfig, ServeConfig
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.optim.registry import OPTIMIZERS
from raylm.rollouts.collector import ROLLOUT_SCHEMA
from raylm.runs.events import Event
from raylm.runs.kept_rows import KEPT_SCHEMA
from raylm.runs.metrics import METRIC_NAMES
from raylm.runs.row_log import TRAINED
from raylm.stored.changes import CHANGES
from raylm.stored.edits import Renamed
from raylm.stored.reader import Stored
from tests.support.source_files import FILES, ROOT

SHAPES_FILE = Path(__file__).with_name("shapes.json")
_OWN_KINDS = {"Attempt", "ResultBatch", "ServeConfig", "ModelArgs", "LimitsConfig"}
"""Types that other kinds contain, but that have their own entries."""
_OPEN_KINDS = {"metrics", "serving settings"}
"""Kinds whose new keys need no entry."""
_UNSTABLE_DEFAULTS = {"format", "version"}


def list_shapes():
    """Returns kind -> dotted key -> its type. It ends with the default if a stored file may leave the key out."""
    shapes = {one.kind: describe(one.adapter, with_defaults=True) for one in list_stored_types()}
    shapes["settings"] = describe(TypeAdapter(TrainConfig), with_defaults=False)  # a run records them all
    for name, spec in OPTIMIZERS.items():
        shapes["settings"][f"optimizer.options.{name}"] = " ".join(sorted(spec.options))
    shapes["sweep"] = describe(TypeAdapter(SweepConfig), with_defaults=True)
    shapes["inference settings"] = _merge(map(TypeAdapter, (ScoreConfig, GenerateConfig)))
    shapes["serving settings"] = describe(TypeAdapter(ServeConfig), with_defaults=False) | {
        f"limits.{key}": value for key, value in describe(TypeAdapter(LimitsConfig), with_defaults=False).items()
    }
    kinds = _list_subclasses(Event)
    shapes["event"] = _merge(map(TypeAdapter, kinds)) | {"kind": " | ".join(sorted(kind.__name__ for kind in kinds))}
    shapes["metrics"] = dict.fromkeys(METRIC_NAMES, "number")
    shapes["row log"] = {"record": str(TRAINED)}
    shapes["rollouts"] = {field.name: str(field.type) for field in ROLLOUT_SCHEMA}
    shapes["kept rows"] = {field.name: str(field.type) for field in KEPT_SCHEMA}
    return shapes


def list_stored_types():
    paths = [path for path in FILES if "= Stored(" in (ROOT / path).read_text()]
    modules = [importlib.import_module(".".join(path.with_suffix("").parts)) for path in paths]
    return [value for module in modules for value in vars(module).values() if isinstance(value, Stored)]


def find_unlisted(before, now, changes):
    """Returns the differences between two results of `list_shapes` that none of the `changes` accounts for."""
    unlisted = []
    for kind, old in before.items():
        new = now.get(kind, {})
        own = [change for change in changes if change.kind == kind]
        listed = [change.key for change in own] + [change.to for change in own if isinstance(change, Renamed)]
        for key in sorted(old | new):
            is_free = key not in old and (kind in _OPEN_KINDS or key.startswith("optimizer.options."))
            is_listed = any(f"{key}.".startswith(f"{prefix}.") for prefix in listed)
            if old.get(key) != new.get(key) and not (is_listed or is_free):
                unlisted.append(f"{kind}: {key} was {old.get(key, 'absent')} and is now {new.get(key, 'absent')}")
    return unlisted


def describe(adapter, *, with_defaults):
    schema = adapter.json_schema()
    shape = {}

    def visit(node, key):
        name = node.get("$ref", "").rpartition("/")[2]
        if key and name in _OWN_KINDS:
            return name
        node = schema["$defs"][name] if name else node
        if options := node.get("anyOf") or node.get("oneOf"):
            return " | ".join(sorted({visit(option, key) for option in options}))
        for field, inner in node.get("properties", {}).items():
            inner_key = f"{key}.{field}".removeprefix(".")
            shape[inner_key] = visit(inner, inner_key)
            is_section = isinstance(inner.get("default"), dict) and "$ref" in inner
            if with_defaults and "default" in inner and not is_section and field not in _UNSTABLE_DEFAULTS:
                shape[inner_key] += f" = {json.dumps(inner['default'])}"
        items = [node.get("items"), node.get("additionalProperties"), *node.get("prefixItems", ())]
        inner_types = [visit(item, f"{key}.*".removeprefix(".")) for item in items if isinstance(item, dict)]
        if values := node.get("enum") or ("const" in node and [node["const"]]):
            return " | ".join(sorted(map(json.dumps, values)))
        return node.get("type", "any") + (f"[{', '.join(inner_types)}]" if inner_types else "")

    root = visit(schema, "")
    return shape if root == "object" else {"*": root, **shape}


def _merge(adapters):
    return {key: value for adapter in adapters for key, value in describe(adapter, with_defaults=True).items()}


def _list_subclasses(kind):
    own = [subclass for subclass in kind.__subclasses__() if subclass.__module__ == kind.__module__]
    return [found for subclass in own for found in (subclass, *_list_subclasses(subclass))]


if __name__ == "__main__":
    frozen = json.loads(SHAPES_FILE.read_text())
    shapes = list_shapes()
    if unlisted := find_unlisted(frozen["shapes"], shapes, CHANGES[frozen["num_changes"] :]):
        sys.exit("\n".join(["These need an entry in raylm/stored/changes.py:", *unlisted]))
    SHAPES_FILE.write_text(json.dumps({"num_changes": len(CHANGES), "shapes": shapes}, indent=1, sort_keys=True) + "\n")
