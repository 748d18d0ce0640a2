"""raylm's dependencies and extras install what raylm/ imports."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from functools import cache
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
SOURCES = {path: path.read_text(encoding="utf-8") for path in (ROOT / "raylm").rglob("*.py")}


def _names(requirements: list[str]) -> set[str]:
    return {canonicalize_name(Requirement(text).name) for text in requirements}


PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
ALWAYS = _names(PROJECT["dependencies"])
EXTRAS = {name: _names(texts) for name, texts in PROJECT["optional-dependencies"].items()}


@cache
def _imported() -> dict[str, Path]:
    """Returns the third-party packages that raylm/ imports, also inside functions, each with a file that imports it."""
    found: dict[str, Path] = {}
    for path, text in SOURCES.items():
        for node in ast.walk(ast.parse(text)):
            modules = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            modules += [str(node.module)] if isinstance(node, ast.ImportFrom) else []
            found |= {module.partition(".")[0]: path.relative_to(ROOT) for module in modules}
    # IPython is imported only in a notebook's kernel, and _typeshed only by type checkers.
    available = {"raylm", "IPython", "_typeshed", *sys.stdlib_module_names}
    return {name: path for name, path in found.items() if name not in available}


def test_every_import_is_declared_or_guarded_by_an_error_that_names_its_extra() -> None:
    distributions = packages_distributions()
    named = set(re.findall(r'suggest_extra\("([\w-]+)"\)', "".join(SOURCES.values())))
    assert named <= EXTRAS.keys()
    if "gpu" in named:  # the same message names cpu
        named.add("cpu")
    faults = []
    for package, path in _imported().items():
        names = {canonicalize_name(name) for name in distributions.get(package, [package])}
        extras = {extra for extra, declared in EXTRAS.items() if names & declared}
        if not names & ALWAYS and not extras & named:
            faults.append(f"{path} imports {package}, which only these extras install: {extras or 'none'}")
    assert not faults


def test_every_dependency_is_used() -> None:
    distributions = packages_distributions()
    imported = {canonicalize_name(name) for package in _imported() for name in distributions.get(package, [])}
    # For Transformers' device_map, Starlette's uploads and PyTorch's SummaryWriter.
    assert ALWAYS - imported == {"accelerate", "python-multipart", "tensorboard"}


INSTALL_BY_NAME = re.compile(r"""(pip\s+install|uv\s+add)(\s+(#|-\S+))*\s+['"]?raylm(?![\w/-])""")


def test_no_file_says_to_install_raylm_by_name() -> None:
    """That name on PyPI is not ours."""
    for separator in (" ", " -U '", "\n# '"):
        assert INSTALL_BY_NAME.search(f"pip install{separator}raylm[gpu]")
    assert not INSTALL_BY_NAME.search("pip install raylm-0.9.0-py3-none-any.whl")
    folders = ("benchmarks", "cluster", "docs", "examples", "jobs", "raylm", "serve", "tests", "tune")
    paths = [path for folder in folders for path in (ROOT / folder).rglob("*")]
    paths = [path for path in paths if path.suffix in (".ipynb", ".jinja", ".md", ".py", ".toml", ".yaml")]
    paths += [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "CHANGELOG.md"]
    assert [path for path in paths if INSTALL_BY_NAME.search(path.read_text(encoding="utf-8"))] == []


LOAD_TWICE = """
import sys
from raylm.models.tokenizer import load_tokenizer
from raylm.errors import ModelError
from raylm.models.load import ModelConfig, load_model_config

for load in (load_tokenizer, lambda folder: load_model_config(ModelConfig(path=folder))):
    try:
        load(sys.argv[1])
    except ModelError as error:
        print(error)
"""


@pytest.mark.integration
def test_a_torchvision_that_does_not_fit_pytorch_is_named(tiny_model_dir: Path, tmp_path: Path) -> None:
    """PyPI's build next to PyTorch's CPU build: transformers then cannot import any model."""
    (tmp_path / "torchvision").mkdir()
    code = "raise RuntimeError('operator torchvision::nms does not exist')"
    (tmp_path / "torchvision/__init__.py").write_text(code)
    (tmp_path / "torchvision-0.28.0.dist-info").mkdir()
    (tmp_path / "torchvision-0.28.0.dist-info/METADATA").write_text("Name: torchvision\nVersion: 0.28.0\n")
    path = os.pathsep.join([str(tmp_path), str(ROOT)])
    command = [sys.executable, "-c", LOAD_TWICE, str(tiny_model_dir)]
    done = subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, capture_output=True, text=True)
    assert done.stdout.count("If torchvision is installed, it must match your PyTorch") == 2, done.stderr
