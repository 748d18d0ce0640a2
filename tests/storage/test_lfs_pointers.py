"""Files that Git has checked out without their content are named as such."""

import shutil
from pathlib import Path

import pytest

from raylm.data.files.readers import READERS, read_rows
from raylm.data.formats.images import inspect_image
from raylm.data.problems import RowProblem
from raylm.engines.llama_cpp import serve_gguf
from raylm.errors import ModelError
from raylm.models.files.opened import locate_model
from raylm.models.lora.files import read_adapter

POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'ab' * 32}\nsize 4096\n"
MESSAGE = "is a Git LFS pointer.*`git lfs pull`"


@pytest.mark.parametrize("ending", [*READERS, ".jsonl.gz", ".csv.zst"])
def test_a_dataset(ending: str, tmp_path: Path) -> None:
    (tmp_path / f"a{ending}").write_text(POINTER)
    (row,) = read_rows(str(tmp_path / f"a{ending}"))
    assert row.index == -1
    assert "`git lfs pull`" in row.problem


def test_an_image(tmp_path: Path) -> None:
    (tmp_path / "a.png").write_text(POINTER)
    with pytest.raises(RowProblem, match=MESSAGE):
        inspect_image(str(tmp_path / "a.png"))


@pytest.mark.parametrize("name", ["model.safetensors", "tokenizer.json", "config.json"])
def test_a_model(name: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    folder = Path(shutil.copytree(tiny_model_dir, tmp_path / "model"))
    (folder / "tokenizer.model").write_text(POINTER)
    locate_model(str(folder))  # this file is not needed
    (folder / name).write_text(POINTER)
    with pytest.raises(ModelError, match=f"{name}: {MESSAGE}"):
        locate_model(str(folder))


def test_a_gguf_file(tmp_path: Path) -> None:
    (tmp_path / "a.gguf").write_text(POINTER)
    with pytest.raises(ModelError, match=MESSAGE), serve_gguf(tmp_path / "a.gguf"):
        pass


def test_an_adapter(tmp_path: Path) -> None:
    (tmp_path / "adapter_config.json").write_text("{}")
    (tmp_path / "adapter_model.safetensors").write_text(POINTER)
    with pytest.raises(ModelError, match=MESSAGE):
        read_adapter(tmp_path, "adapter")
