"""Help and configuration errors are fast, because they import none of the heavy packages."""

import json
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import yaml

HEAVY = (
    "torch",
    "ray",
    "transformers",
    "vllm",
    "peft",
    "datasets",
    "numpy",
    "pyarrow",
    "plotly",
    "wandb",
    "mlflow",
    "aiohttp",
)


LIGHT = [
    ["--help"],
    ["train", "--help"],
    ["config", "show", "no-such.yaml"],
    ["train", "no-such.yaml"],
    ["plan", "no-such.yaml"],
    ["sweep", "--help"],
    ["sweep", "no-such.yaml"],
    ["vocab", "extend", "--help"],
    ["export", "no-such-run", "--step", "best"],
    ["optim", "list"],
    ["evaluate", "m", "taks=x"],
]


def test_no_heavy_package_is_imported() -> None:
    for arguments, (heavy, _) in zip(LIGHT, heavy_after(LIGHT), strict=True):
        assert heavy == [], arguments


def heavy_after(commands: list[list[str]]) -> list[tuple[list[str], str]]:
    """Runs commands in a new process. Returns the heavy packages that are imported, and the output of each command."""
    code = f"""
import json
import sys
from contextlib import redirect_stderr, suppress
from io import StringIO
from raylm.cli import main
found = []
for arguments in {commands!r}:
    with redirect_stderr(StringIO()) as said, suppress(SystemExit):
        main(arguments)
    found.append(([name for name in {HEAVY!r} if name in sys.modules], said.getvalue()))
print(json.dumps(found))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    found: list[tuple[list[str], str]] = json.loads(done.stdout.splitlines()[-1])
    return found


CHANGES: list[tuple[dict[str, Any], str]] = [
    ({"data": {"train": "absent.json"}}, "absent.json: there is no such file"),
    ({"optimizer": {"name": "lyon"}}, "'lyon' is not an optimizer. Did you mean lion?"),
    ({"optimizer": {"name": "schedulefree_adamw"}}, "can't be combined with schedule=cosine"),
    ({"model": {"path": "./absent"}}, "./absent: there is no such file or folder"),
]
OUTPUTS = [
    ("output=answers.txt", "answers.txt: does not end with .jsonl"),
    ("output=absent/answers.jsonl", "its folder does not exist"),
    ("output=/proc/answers.jsonl", "/proc/answers.jsonl: cannot be written"),
    ("data=absent.json", "absent.json: there is no such file or folder. Check the data setting.\n"),
]


def test_what_settings_and_names_show_is_refused_before_the_heavy_imports(tmp_path: Path) -> None:
    (tmp_path / "d.json").write_text("{}")
    tree = {"model": {"path": "m"}, "data": {"train": str(tmp_path / "d.json")}}
    cases: list[tuple[list[str], str]] = []
    for number, (change, message) in enumerate(CHANGES):
        space = {"optimizer.learning_rate": {"uniform": [1e-5, 1e-4]}}
        sweep = {"base": {**tree, **change}, "space": space, "budget": {"trials": 2}, "output": str(tmp_path / "sweep")}
        for command, content in (("train", {**tree, **change}), ("plan", {**tree, **change}), ("sweep", sweep)):
            file = tmp_path / f"{command}-{number}.yaml"
            file.write_text(yaml.safe_dump(content))
            cases.append(([command, str(file)], message))
    (tmp_path / "taken.yaml").write_text(yaml.safe_dump({**tree, "run": {"output": str(tmp_path)}}))
    taken = "is not empty and not a raylm run directory"
    cases += [([command, str(tmp_path / "taken.yaml")], taken) for command in ("train", "plan")]
    cases += [(["generate", "m", "Who are you?", setting], message) for setting, message in OUTPUTS]
    for command in ("preview", "stats"):
        cases.append((["data", command, "m", "data=absent.json"], "absent.json: there is no such file"))
    found = heavy_after([arguments for arguments, _ in cases])
    for (arguments, message), (heavy, said) in zip(cases, found, strict=True):
        assert message in said, arguments
        assert not {"torch", "ray", "transformers", "vllm"} & set(heavy), arguments


def test_a_local_dataset_needs_no_web_client(tmp_path: Path) -> None:
    (tmp_path / "rows.jsonl").write_text('{"text": "a"}\n')
    [(heavy, _)] = heavy_after([["data", "convert", str(tmp_path / "rows.jsonl"), str(tmp_path / "out.jsonl")]])
    assert (tmp_path / "out.jsonl").is_file()
    assert heavy == ["numpy", "pyarrow"]


def test_the_package_itself_is_light() -> None:
    code = "import sys, raylm.config.train, raylm.errors; print([n for n in ('torch', 'ray') if n in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.integration
@pytest.mark.skipif(
    not version("torch").endswith("+cpu"),
    reason="other builds are imported to count GPUs: install with `make setup-dev DEVICE=cpu`",
)
def test_a_server_is_planned_and_built_without_pytorch(tiny_model_dir: Path) -> None:
    """The command runs as long as the server, and PyTorch would take hundreds of MiB in it."""
    code = f"""
import sys
from raylm.serving.server import ServeConfig, build_application, plan_server
build_application(plan_server(ServeConfig(model={str(tiny_model_dir)!r})))
print("torch" in sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120, check=True)
    assert done.stdout.strip() == "False"
