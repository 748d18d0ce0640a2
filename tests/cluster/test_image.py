"""The container image, and the lock files that it installs."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
DOCKERFILE = (ROOT / "cluster/image/Dockerfile").read_text(encoding="utf-8")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def _lock(device: str) -> dict[str, str]:
    lines = (ROOT / f"requirements/{device}.lock").read_text(encoding="utf-8").splitlines()
    return dict(line.split("==") for line in lines)


def _install_line(device: str) -> str:
    """Returns the command that installs the packages, after the build argument has been inserted."""
    (line,) = re.findall(r"^RUN (make .*)", DOCKERFILE, re.MULTILINE)
    return line.replace("${DEVICE}", device)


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
    assert all(re.fullmatch(r"[\w.+]+", version) for version in versions.values())
    extras = PROJECT["optional-dependencies"]
    [included] = [Requirement(text).extras for text in extras["dev"] if text.startswith("raylm[")]
    texts = [text for name in (device, "dev", *included) for text in extras[name] if not text.startswith("raylm[")]
    for text in [*PROJECT["dependencies"], *texts]:
        requirement = Requirement(text)
        assert versions[requirement.name.lower()] in requirement.specifier, text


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


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_the_image_installs_the_versions_of_the_lock(app: Path) -> None:
    subprocess.run(_install_line("cpu"), shell=True, cwd=app, check=True)
    listed = subprocess.check_output([".venv/bin/uv", "pip", "list", "--format=freeze"], cwd=app, text=True)
    installed = dict(line.split("==") for line in listed.splitlines())
    assert {name: installed.get(name) for name in _lock("cpu")} == _lock("cpu")
    shutil.copytree(ROOT / "raylm", app / "raylm", dirs_exist_ok=True)  # as the last COPY does
    subprocess.run([".venv/bin/raylm", "--version"], cwd=app, check=True)


@pytest.mark.slow
def test_all_packages_for_gpus_exist(tmp_path: Path) -> None:
    """Resolves them only, because they need 10 GB."""
    wheels = [f"{name}=={version}" for name, version in _lock("gpu").items() if name != "deepspeed"]
    (tmp_path / "wheels.txt").write_text("\n".join(wheels))
    uv = [Path(sys.executable).with_name("uv"), "pip", "install", "--python", sys.executable]
    subprocess.run([*uv, "--dry-run", "--no-config", "--no-deps", "-r", tmp_path / "wheels.txt"], check=True)
