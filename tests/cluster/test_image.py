"""The ways to install raylm: the container image, make with the lock files, and uv."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
DOCKERFILE = (ROOT / "cluster/image/Dockerfile").read_text(encoding="utf-8")
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
PROJECT = PYPROJECT["project"]
EXTRAS = PROJECT["optional-dependencies"]
LOCKED_EXTRAS = ("harness", "quantization", "tracking")
TORCH_PACKAGES = {"torchaudio", "torchcodec", "torchvision"}
"""Packages that vLLM asks for, and that cpu.lock omits."""


def _lock(name: str) -> dict[str, str]:
    lines = (ROOT / f"requirements/{name}.lock").read_text(encoding="utf-8").splitlines()
    return dict(line.split("==") for line in lines)


def _install_line(device: str) -> str:
    """Returns the command that installs the packages, after the build argument has been inserted."""
    (line,) = re.findall(r"^RUN (make .*)", DOCKERFILE, re.MULTILINE)
    return line.replace("${DEVICE}", device)


def _check_versions(versions: dict[str, str], requirements: list[str]) -> None:
    for requirement in map(Requirement, requirements):
        if requirement.name not in {"raylm", *TORCH_PACKAGES}:
            assert versions[canonicalize_name(requirement.name)] in requirement.specifier, requirement


@pytest.fixture
def app(tmp_path: Path) -> Path:
    """A folder with the files that the Dockerfile copies before the installation."""
    for line in re.findall(r"^COPY --chown=1000 (.*)", DOCKERFILE.partition("RUN make")[0], re.MULTILINE):
        *sources, target = line.split()
        for source in sources:
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, tmp_path / target)
            else:
                (tmp_path / target).mkdir(exist_ok=True)
                shutil.copy(ROOT / source, tmp_path / target)
    return tmp_path


@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_locks_satisfy_the_project_and_contain_no_address(device: str) -> None:
    versions = _lock(device)
    assert all(re.fullmatch(r"[\w.+]+", version) for version in (versions | _lock("dev")).values())
    _check_versions(versions, PROJECT["dependencies"])
    for extra in (device, *LOCKED_EXTRAS):
        _check_versions(versions, EXTRAS[extra])
    _check_versions(versions | _lock("dev"), EXTRAS["dev"] + EXTRAS["llamacpp"])


@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_tools_for_development_are_added_without_changing_a_version(device: str) -> None:
    versions = _lock(device)
    assert not versions.keys() & {"ipykernel", "moto", "mypy", "pytest", "ruff", "trl"}
    assert versions.items() <= (versions | _lock("dev")).items()


def test_flash_attn_is_refused_on_cpus(app: Path) -> None:
    command = ["make", "--old-file=setup", "flash-attn", "DEVICE=cpu"]
    done = subprocess.run(command, cwd=app, capture_output=True, text=True)
    assert done.returncode != 0
    assert "flash-attn needs an NVIDIA GPU" in done.stdout


def test_flash_attn_is_in_no_lock_and_uv_knows_its_metadata() -> None:
    (metadata,) = PYPROJECT["tool"]["uv"]["dependency-metadata"]
    assert f"{metadata['name']}=={metadata['version']}" in EXTRAS["flash-attn"]
    assert "flash-attn" not in _lock("cpu") | _lock("gpu") | _lock("dev")


@pytest.mark.parametrize(("target", "has_tools"), [("quickstart", False), ("lint", True), ("test", True)])
def test_each_target_installs_what_it_needs(app: Path, target: str, has_tools: bool) -> None:
    commands = subprocess.check_output(["make", "--dry-run", target, "DEVICE=cpu"], cwd=app, text=True)
    assert "requirements/cpu.lock" in commands
    assert ("requirements/dev.lock" in commands) == has_tools


@pytest.mark.parametrize(
    ("working", "expected"),
    [
        (["python3.11", "python3.12"], "python3.11 -m venv"),
        (["python3.13", "python3"], "python3.13 -m venv"),
        ([], "Found no CPython 3.11 to 3.13"),
    ],
)
def test_make_takes_the_first_python_that_starts(app: Path, working: list[str], expected: str) -> None:
    """The other commands exist and fail, like those of pyenv. No environment is created, so make ends there."""
    for name in ("python3.11", "python3.12", "python3.13", "python3"):
        script = f'[ "$1" = -c ] || echo {name} "$@"' if name in working else "exit 127"
        (app / name).write_text(f"#!/bin/sh\n{script}\n")
        (app / name).chmod(0o755)
    environment = {"PATH": f"{app}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(["make", "setup", "DEVICE=cpu"], cwd=app, env=environment, capture_output=True, text=True)
    assert expected in done.stdout


def test_both_locks_have_equal_versions_of_the_dependencies() -> None:
    names = [Requirement(text).name.lower() for text in PROJECT["dependencies"]]
    cpu = _lock("cpu")
    gpu = _lock("gpu")
    assert {name: cpu[name].removesuffix("+cpu") for name in names} == {name: gpu[name] for name in names}


@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_the_image_has_all_files_that_the_installation_needs(app: Path, device: str) -> None:
    done = subprocess.run(f"{_install_line(device)} --dry-run", shell=True, cwd=app, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert f"-v '^deepspeed==' requirements/{device}.lock" in done.stdout
    assert "dev.lock" not in done.stdout


@pytest.mark.parametrize(
    ("output", "device"),
    [
        ("580.65.06, 7.5", "gpu"),
        ("590.10, 12.0\\n590.10, 12.0", "gpu"),
        ("575.57.08, 9.0", "cpu"),
        ("580.65.06, 7.0", "cpu"),
        ("Failed to initialize NVML: Driver/library version mismatch", "cpu"),
    ],
)
def test_setup_installs_the_gpu_packages_only_if_they_can_run(app: Path, output: str, device: str) -> None:
    (app / "nvidia-smi").write_text(f"#!/bin/sh\nprintf '{output}\\n'\n")
    (app / "nvidia-smi").chmod(0o755)
    environment = {"PATH": f"{app}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(["make", "-n", "setup"], cwd=app, env=environment, capture_output=True, text=True, check=True)
    assert set(re.findall(r"requirements/(\w+)\.lock", done.stdout)) == {device}
