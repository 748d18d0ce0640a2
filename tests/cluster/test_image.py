"""The image's build context has everything that raylm and the templates need, and none of the user's files."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def is_in_context(file: str) -> bool:
    """Applies Docker's rule: the last pattern that matches a file or one of its folders decides."""
    for line in reversed((ROOT / ".dockerignore").read_text().splitlines()):
        pattern = re.escape(line.removeprefix("!")).replace(r"\*\*/", "(.*/)?").replace(r"\*", "[^/]*")
        if re.fullmatch(f"{pattern}(/.*)?", file):
            return line.startswith("!")
    return True


@pytest.mark.parametrize("folder", ["", "private/", "cluster/ray_up/", "examples/data/", "jobs/", "serve/", "runs/a/"])
def test_the_users_keys_data_and_models_stay_out(folder: str) -> None:
    names = ("api.key", ".env", "keys.yaml", "cluster.pem", "chats.json", "rows.csv", "model.gguf", ".git/config")
    assert [name for name in names if is_in_context(folder + name)] == []


def test_the_package_is_complete() -> None:
    files = [str(path.relative_to(ROOT)) for path in ROOT.glob("raylm/**/[!.]*.*") if path.suffix != ".pyc"]
    assert "raylm/evaluation/questions/tasks.yaml" in files
    assert [file for file in files if not is_in_context(file)] == []


@pytest.mark.parametrize(
    ("sources", "pattern"),
    [
        ("cluster/image/Dockerfile", r"COPY --chown=1000 (\w.*) \S+"),
        ("cluster/kuberay/*.yaml", r"(?:jobs|examples)/[\w/]+\.\w+"),
        ("jobs/*.py", r'default="(examples/\S+)"'),
    ],
)
def test_the_files_that_the_build_and_the_jobs_name_are_included(sources: str, pattern: str) -> None:
    text = "".join(source.read_text() for source in ROOT.glob(sources))
    files = " ".join(re.findall(pattern, text)).split()
    assert files
    assert [file for file in files if not is_in_context(file)] == []


def test_the_image_finds_the_driver_where_gke_mounts_it() -> None:
    variables = " ".join(re.findall(r"^ENV (.*)", (ROOT / "cluster/image/Dockerfile").read_text(), re.MULTILINE))
    assert {"LD_LIBRARY_PATH=/usr/local/nvidia/lib64", "PATH=$PATH:/usr/local/nvidia/bin"} <= set(variables.split())
