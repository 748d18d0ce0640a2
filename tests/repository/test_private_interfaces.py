"""Ray's private interfaces are used only in cluster/ray_internals.py, and vLLM's only in engines/."""

import ast
import functools
import importlib.util
import re
from pathlib import Path

import pytest

from tests.support.source_files import FILES, ROOT, read_imports
from tests.support.suites import skip_without_vllm

RAY_INTERNALS = Path("raylm/cluster/ray_internals.py")
WEIGHT_SYNC = Path("raylm/rollouts/weight_sync.py")
"""Runs inside vLLM's worker and reads checkpoints, so it cannot be in engines/, which is in the layer of runs/."""


@functools.cache
def list_vllm_exports() -> set[str]:
    """Returns the names in `vllm.__all__`, without importing vLLM."""
    skip_without_vllm()
    spec = importlib.util.find_spec("vllm")
    assert spec is not None
    assert spec.origin is not None
    for node in ast.parse(Path(spec.origin).read_text()).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return set(ast.literal_eval(node.value))
    raise AssertionError("vLLM has no __all__")


def list_used_names(source: str, package: str) -> set[str]:
    """Returns the dotted names of a package that a file imports, has as strings, or reaches through attributes."""
    if not re.search(rf"\b{package}\b", source):  # parsing every file would take seconds
        return set()
    names = set(read_imports(source))
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute):
            names.add(ast.unparse(node))
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("import_module", "resolve_name")):
            names |= {argument.value for argument in node.args if isinstance(argument, ast.Constant)}
    return {name for name in names if name.startswith(f"{package}.")}


def find_private_ray_names(source: str) -> list[str]:
    def is_private(part: str) -> bool:
        return part in ("experimental", "v2") or (part.startswith("_") and not part.endswith("__"))

    return sorted(name for name in list_used_names(source, "ray") if any(map(is_private, name.split("."))))


def find_private_vllm_names(source: str) -> list[str]:
    exports = list_vllm_exports()
    return sorted(name for name in list_used_names(source, "vllm") if name.split(".")[1] not in exports)


def test_only_one_file_uses_private_interfaces_of_ray() -> None:
    uses = {path: find_private_ray_names((ROOT / path).read_text()) for path in FILES}
    assert uses.pop(RAY_INTERNALS)
    assert {path: names for path, names in uses.items() if names} == {}


def test_only_engines_uses_private_interfaces_of_vllm() -> None:
    others = [path for path in FILES if path.parts[1] != "engines" and path != WEIGHT_SYNC]
    uses = {path: find_private_vllm_names((ROOT / path).read_text()) for path in others}
    assert {path: names for path, names in uses.items() if names} == {}


@pytest.mark.parametrize(
    ("source", "is_private"),
    [
        ("def stop():\n    from ray.serve._private.api import shutdown", True),
        ("from ray.experimental.internal_kv import get", True),
        ("from ray import _raylet", True),
        ("import ray\nray._private.worker.global_worker", True),
        ("importlib.import_module('ray._private.worker')", True),
        ("from ray.util.metrics import Counter", False),
        ("import ray\nray.__version__", False),
        ("from vllm.v1.engine.async_llm import AsyncLLM", True),
        ("from vllm import platforms", True),
        ("import vllm\nvllm.envs.VLLM_PORT", True),
        ("from vllm import LLM, SamplingParams", False),
    ],
)
def test_each_way_to_use_a_private_name_is_found(source: str, is_private: bool) -> None:
    assert bool(find_private_ray_names(source) + find_private_vllm_names(source)) == is_private


def test_only_one_file_switches_attention() -> None:
    files = [path for path in FILES if re.search(r"\b_attn_implementation\b", (ROOT / path).read_text())]
    assert files == [Path("raylm/models/attention/switch.py")]
