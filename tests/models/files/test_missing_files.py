"""A broken download, or a model in another format, stops with its cause."""

import json
import shutil
from pathlib import Path

import pytest

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.files.opened import locate_model
from raylm.models.load import load_model_config
from raylm.models.tokenizer import load_tokenizer
from tests.support.fake_hub import FakeHub

META = ["params.json", "consolidated.00.pth", "tokenizer.model"]


@pytest.fixture
def folder(tiny_model_dir: Path, tmp_path: Path) -> Path:
    return shutil.copytree(tiny_model_dir, tmp_path / "model")


@pytest.mark.parametrize(
    ("names", "cause"),
    [
        (META, "Meta's or Mistral's original format"),
        (["params.json", "consolidated.safetensors", "tekken.json"], "Meta's or Mistral's original format"),
        (["README.md", "model-Q4_K_M.gguf"], "only GGUF files"),
        (["model.safetensors", "tokenizer.json"], "has weights, but no config"),
    ],
)
def test_a_folder_without_a_config(names: list[str], cause: str, tmp_path: Path) -> None:
    for name in names:
        (tmp_path / name).touch()
    with pytest.raises(ModelError, match=cause):
        locate_model(str(tmp_path))


def test_a_hub_model_in_its_original_format(hub: FakeHub) -> None:
    hub.commit(dict.fromkeys(META, b"{}"))
    with pytest.raises(ModelError, match=r"^org/rows: .* original format"):
        load_model_config(ModelConfig(path="org/rows"))


@pytest.mark.parametrize("model_type", ["llama", "qwen2", "gemma2"])
def test_a_model_without_tokenizer_files(model_type: str, folder: Path) -> None:
    """Transformers fails for Llama, and makes up a tokenizer without a vocabulary for the others."""
    config = folder / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"model_type": model_type}))
    (folder / "tokenizer.json").unlink()
    with pytest.raises(ModelError, match=r"has no tokenizer\.json or other vocabulary file\. Copy"):
        load_tokenizer(str(folder))
    (folder / "tokenizer_config.json").unlink()
    with pytest.raises(ModelError, match=r"has no tokenizer files\. Copy"):
        load_tokenizer(str(folder))


@pytest.mark.parametrize("name", ["tokenizer.json", "tokenizer_config.json"])
def test_a_truncated_tokenizer_file(name: str, folder: Path) -> None:
    (folder / name).write_bytes((folder / name).read_bytes()[:50])
    with pytest.raises(ModelError, match=f"{name}: is not valid JSON"):
        load_tokenizer(str(folder))


def test_a_snapshot_that_was_copied_without_its_blobs(folder: Path) -> None:
    (folder / "model.safetensors").unlink()
    (folder / "model.safetensors").symlink_to("../../blobs/abc")
    with pytest.raises(ModelError, match=r"model\.safetensors: is a broken link to \.\./\.\./blobs/abc"):
        locate_model(str(folder))


def test_shards_without_their_index(folder: Path) -> None:
    (folder / "model.safetensors").rename(folder / "model-00001-of-00002.safetensors")
    with pytest.raises(ModelError, match=r"no model\.safetensors\.index\.json"):
        locate_model(str(folder))
