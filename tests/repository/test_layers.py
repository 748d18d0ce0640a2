"""Checks the layers in docs/architecture.md for all imports in raylm/, also those in functions and in strings."""

import ast
import functools
import re
from collections import defaultdict
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.support.source_files import FILES, MODULE_IN_STRING, ROOT, read_imports

LAYERS = [
    ("errors", "version"),
    ("utils",),
    ("cluster", "user_code"),
    ("storage",),
    ("stored",),
    ("config",),
    ("optim",),
    ("models",),
    ("data",),
    ("objectives", "runs", "engines"),
    ("reports", "console"),
    ("exporting",),
    ("inference", "rollouts", "serving"),
    ("evaluation",),
    ("trainer",),
    ("training",),
    ("tuning",),
    ("ui",),
    ("sdk", "schemas"),
    ("__init__",),
    ("cli",),
]
LAYER = {package: layer for layer, packages in enumerate(LAYERS) for package in packages}
DATA_STAGES = [
    ("__init__", "problems", "row_json", "schema", "column_names", "native_prompts", "stages"),
    ("files",),
    ("formats",),
    ("detection",),
    ("templates",),
    ("prompts",),
    ("copies",),
    ("snapshots",),
    ("tokenization",),
    ("dataset",),
    ("thinking", "lengths"),
    ("streaming",),
    ("batching",),
    ("duplicates",),
    ("inspection",),
]
TRAINER_STAGES = [
    ("__init__", "supervisor", "first_collective", "model_files"),
    ("job", "channel"),
    ("host_memory", "probe_key", "strategies"),
    ("step", "micro_batches", "precision"),
    ("callbacks",),
    ("methods",),
    ("data", "loop", "overview"),
    ("main",),
]
TRAINING_STAGES = [
    ("__init__", "callbacks", "supervisor"),
    ("launch",),
    ("resume",),
    ("checks",),
    ("resolve",),
    ("preflight", "snapshots", "data", "result"),
    ("score_name", "choices"),
    ("attempt",),
    ("planning",),
    ("restarts",),
    ("run", "exports"),
]
EVALUATION_STAGES = [
    ("__init__", "results", "settings"),
    ("kinds",),
    ("comparison",),
    ("questions",),
    ("measuring", "overlap"),
    ("folders", "display", "corrections"),
    ("run",),
]
STAGES = {"data": DATA_STAGES, "evaluation": EVALUATION_STAGES, "trainer": TRAINER_STAGES, "training": TRAINING_STAGES}
STAGE = {
    package: {name: stage for stage, names in enumerate(stages) for name in names} for package, stages in STAGES.items()
}


@functools.cache
def find_file(name: str) -> Path:
    """Returns the file of raylm that defines a dotted name."""
    parts = name.split(".")
    while True:
        for path in (Path(*parts).with_suffix(".py"), Path(*parts, "__init__.py")):
            if (ROOT / path).is_file():
                return path
        parts.pop()


def find_imported_files(source: str) -> set[Path]:
    return {find_file(name) for name in read_imports(source) if name.split(".")[0] == "raylm"}


def find_violations(path: Path, source: str) -> list[str]:
    """Returns the files that a file imports from another package that isn't in a lower layer, or from a later stage of
    its own package."""
    package = Path(path.parts[1]).stem
    violations = []
    for imported in sorted(find_imported_files(source)):
        other = Path(imported.parts[1]).stem
        if other == package and package in STAGE:
            stages = STAGE[package]
            points_up = stages[Path(imported.parts[2]).stem] > stages[Path(path.parts[2]).stem]
        else:
            points_up = other != package and LAYER[other] >= LAYER[package]
        if points_up:
            violations.append(imported.as_posix())
    return violations


def test_imports_point_down() -> None:
    violations = {path: find_violations(path, (ROOT / path).read_text()) for path in FILES}
    assert {path: files for path, files in violations.items() if files} == {}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("def start():\n    from raylm.training import run", ["raylm/training/run.py"]),
        ("CALLBACK = 'raylm.trainer.callbacks.tasks:TaskScores'", ["raylm/trainer/callbacks/tasks.py"]),
        ("EXTENSION = 'raylm.rollouts.weight_sync.Extension'", ["raylm/rollouts/weight_sync.py"]),
        ("import raylm", ["raylm/__init__.py"]),
        ("OPTIMIZER = 'raylm.optim.soap:Soap'", []),
    ],
)
def test_imports_in_functions_and_strings_count(source: str, expected: list[str]) -> None:
    assert find_violations(Path("raylm/serving/plan.py"), source) == expected


def test_a_stage_of_data_imports_only_earlier_ones() -> None:
    source = "import raylm.data.files.readers, raylm.data.formats.images, raylm.data.detection.rows"
    assert find_violations(Path("raylm/data/formats/parse.py"), source) == ["raylm/data/detection/rows.py"]


def test_the_trainer_cannot_import_the_driver() -> None:
    source = "import raylm.training.data.steps, raylm.trainer.job, raylm.trainer.loop"
    expected = ["raylm/trainer/loop.py", "raylm/training/data/steps.py"]
    assert find_violations(Path("raylm/trainer/step.py"), source) == expected


def test_the_trainer_leaves_the_runs_history_to_the_supervisor() -> None:
    file_access = re.compile(r"raylm\.runs\..*\.(append_\w+|read_(events|jsonl|metrics)|upload_\w+|write_\w+|\w+_FILE)")
    for path in FILES:
        if path.parts[1] == "trainer":
            assert not list(filter(file_access.fullmatch, read_imports((ROOT / path).read_text()))), path


def test_modules_in_strings_exist() -> None:
    for path in FILES:
        for node in ast.walk(ast.parse((ROOT / path).read_text())):
            if isinstance(node, ast.Constant) and MODULE_IN_STRING.fullmatch(str(node.value)):
                name = str(node.value).replace(":", ".")
                file = find_file(name)
                attribute = name.rpartition(".")[2]
                defines = re.search(rf"^(class|def) {attribute}\b", (ROOT / file).read_text(), re.MULTILINE)
                assert file.stem == attribute or defines, f"{path} names {name}"


def test_subpackages_do_not_import_each_other_in_a_cycle() -> None:
    imports = defaultdict(set)
    for path in FILES:
        for imported in find_imported_files((ROOT / path).read_text()):
            if len(path.parts) > 3 and len(imported.parts) > 3 and imported.parent != path.parent:
                imports[path.parent].add(imported.parent)
    TopologicalSorter(imports).prepare()


def test_the_files_that_the_architecture_names_exist() -> None:
    page = (ROOT / "docs/architecture.md").read_text()
    files = [path.as_posix() for folder in ("raylm", "tests", "cluster") for path in (ROOT / folder).rglob("*.py")]
    names = set(re.findall(r"[\w/]+\.py\b", page))
    assert [name for name in names if not any(file.endswith(f"/{name}") for file in files)] == []


@pytest.mark.parametrize(
    "name",
    [
        "trainer/step.py",
        "trainer/loop.py",
        "trainer/main.py",
        "objectives/module.py",
        "objectives/cross_entropy.py",
        "data/batching/batch.py",
        "runs/checkpoints/state.py",
    ],
)
def test_the_training_step_does_not_import_ray(name: str) -> None:
    imports = read_imports((ROOT / "raylm" / name).read_text())
    assert [module for module in imports if module.split(".")[0] == "ray"] == []
