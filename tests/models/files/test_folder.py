import hashlib
import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.files.folder import ModelLocation, locate_model, resolve_model_folder
from raylm.models.load import load_model
from tests.models.gguf_file import TOKENS, write_gguf


def test_hub_ids_and_folders(tiny_model_dir: Path) -> None:
    assert locate_model("org/name") == ModelLocation("hub", "org/name")
    assert locate_model(str(tiny_model_dir)) == ModelLocation("folder", str(tiny_model_dir))
    assert resolve_model_folder(str(tiny_model_dir)) == str(tiny_model_dir)


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        ("./absent", "there is no such file or folder"),
        ("/no/such/folder", "there is no such file or folder"),
        ("absent.gguf", "there is no such file or folder"),
    ],
)
def test_paths_that_do_not_exist(path: str, problem: str) -> None:
    with pytest.raises(ModelError, match=problem):
        locate_model(path)


def test_a_run_that_does_not_exist_is_no_hub_id(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ModelError, match=r"^runs/nope: there is no such file or folder\."):
        locate_model("runs/nope")
    (tmp_path / "org").mkdir()
    assert locate_model("org/name").kind == "hub"


def test_folders_without_weights_or_configuration(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"has no config\.json"):
        locate_model(str(tmp_path))
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(ModelError, match="has no weights"):
        locate_model(str(tmp_path))
    (tmp_path / "pytorch_model.bin").write_text("")
    with pytest.raises(ModelError, match="pickle format only"):
        locate_model(str(tmp_path))


def test_weights_that_were_not_copied_completely(tiny_model_dir: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(tiny_model_dir, tmp_path / "model")
    weights = folder / "model.safetensors"
    content = weights.read_bytes()
    for size in (0, 1000, len(content) - 1):
        weights.write_bytes(content[:size])
        with pytest.raises(ModelError, match=r"model\.safetensors: is incomplete or damaged"):
            locate_model(str(folder))
    weights.write_bytes(content)
    index = {"weight_map": {"a": "model.safetensors", "b": "model-2.safetensors"}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    with pytest.raises(ModelError, match=r"has no model-2\.safetensors, which its index lists"):
        locate_model(str(folder))


def _write_tiny(file: Path) -> dict[str, np.ndarray]:
    tokens = ["<unk>", "<s>", "</s>", *TOKENS]
    return write_gguf(file, "llama", tokens, control=["<s>", "</s>"], settings={"bos_token_id": 1, "eos_token_id": 2})


def test_a_gguf_file_becomes_a_folder_once(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    from safetensors.torch import load_file

    file = tmp_path / "tiny.gguf"
    arrays = _write_tiny(file)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder = resolve_model_folder(str(file))
    weights = load_file(Path(folder) / "model.safetensors")
    np.testing.assert_allclose(
        weights["model.embed_tokens.weight"].float().numpy(), arrays["token_embd.weight"], rtol=1e-2
    )
    assert locate_model(folder).kind == "folder"
    assert resolve_model_folder(str(file)) == folder


def test_a_gguf_file_is_hashed_again_only_after_it_has_changed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The change keeps its size and modification time, as `cp -p` of another version can."""
    monkeypatch.setattr("raylm.models.files.folder._LARGE_BYTES", 0)
    file = tmp_path / "tiny.gguf"
    _write_tiny(file)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder = resolve_model_folder(str(file))
    with monkeypatch.context() as patched:
        patched.delattr(hashlib, "file_digest")
        assert resolve_model_folder(str(file)) == folder
    before = file.stat()
    content = file.read_bytes()
    file.write_bytes(content[:-4] + b"\0\0\0\0")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert resolve_model_folder(str(file)) != folder


def test_a_new_score_head_is_not_reported_as_missing(
    tiny_model_dir: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("transformers.modeling_utils.logger.handlers", [caplog.handler])
    load_model(ModelConfig(path=str(tiny_model_dir)), torch.device("cpu"), scores=True)
    assert "score.weight" not in caplog.text
