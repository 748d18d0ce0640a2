"""Checks the layers in docs/architecture.md for all imports in raylm/, including those inside functions."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1] / "raylm"
LAYERS = {
    "errors": 0,
    "words": 0,
    "version": 0,
    "addresses": 0,
    "files": 0,
    "dtypes": 0,
    "code_files": 0,
    "locks": 1,
    "sockets": 1,
    "config": 1,
    "ray_session": 2,
    "data": 3,
    "models": 3,
    "optim": 3,
    "identity": 4,
    "runs": 4,
    "engines": 4,
    "training": 5,
    "inference": 5,
    "merging": 5,
    "vocabulary": 5,
    "planning": 6,
    "scoring": 6,
    "distillation": 7,
    "publishing": 7,
    "quantizing": 8,
    "tuning": 7,
    "alignment": 7,
    "evaluation": 6,
    "serving": 7,
    "session": 7,
    "": 9,
    "cli": 10,
}


def _imports(path: Path) -> set[str]:
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            module = node.module or ""
            found |= {f"{module}.{alias.name}" for alias in node.names} if module == "raylm" else {module}
    return {name for name in found if name == "raylm" or name.startswith("raylm.")}


def _room(name: str) -> str:
    parts = name.split(".")
    return parts[1] if len(parts) > 1 and parts[1] in LAYERS else ""


@pytest.mark.parametrize("path", sorted(ROOT.rglob("*.py")), ids=lambda path: str(path.relative_to(ROOT)))
def test_imports_point_down(path: Path) -> None:
    room = path.relative_to(ROOT).parts[0].removesuffix(".py")
    room = "" if room == "__init__" else room
    for name in _imports(path):
        other = _room(name)
        allowed = other == room or LAYERS[other] < LAYERS[room]
        assert allowed, f"raylm/{path.relative_to(ROOT)} (layer {LAYERS[room]}) imports {name} (layer {LAYERS[other]})"


def test_the_loop_knows_no_ray() -> None:
    for name in ("loop", "worker", "module", "losses", "batch", "state"):
        tree = ast.parse((ROOT / "training" / f"{name}.py").read_text())
        modules = {node.module for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
        modules |= {alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names}
        assert not any(module and module.split(".")[0] == "ray" for module in modules), name
