import hashlib
import json
import os
import re
import shlex
import shutil
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

import raylm
from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.files.folder import digest_file
from raylm.models.files.opened import locate_model
from raylm.models.load import load_model
from tests.support.tiny_model import build_tiny_model


def test_hub_ids_and_folders(tiny_model_dir: Path) -> None:
    assert locate_model("org/name") == "org/name"
    assert locate_model(str(tiny_model_dir)) == str(tiny_model_dir)
    assert locate_model(str(tiny_model_dir)) == str(tiny_model_dir)


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        ("./absent", "there is no such file or folder"),
        ("/no/such/folder", "there is no such file or folder"),
        pytest.param(__file__, "is a file", id="file"),
    ],
)
def test_paths_that_are_not_folders(path: str, problem: str) -> None:
    with pytest.raises(ModelError, match=problem):
        locate_model(path)


def test_a_run_that_does_not_exist_is_no_hub_id(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ModelError, match=r"^runs/nope: there is no such file or folder\."):
        locate_model("runs/nope")
    (tmp_path / "org").mkdir()
    assert locate_model("org/name") == "org/name"


def test_folders_without_weights_or_configuration(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"has no config\.json"):
        locate_model(str(tmp_path))
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(ModelError, match="has no weights"):
        locate_model(str(tmp_path))
    (tmp_path / "pytorch_model.bin").write_text("")
    with pytest.raises(ModelError, match=r"pickle format only.*convert_legacy_model"):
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


def test_a_large_file_is_hashed_again_only_after_it_has_changed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The change keeps its size and modification time, as `cp -p` of another version can."""
    monkeypatch.setattr("raylm.models.files.folder._LARGE_BYTES", 0)
    file = tmp_path / "model.safetensors"
    file.write_bytes(b"weights")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    digest = digest_file(file)
    with monkeypatch.context() as patched:
        patched.delattr(hashlib, "file_digest")
        assert digest_file(file) == digest
    before = file.stat()
    content = file.read_bytes()
    file.write_bytes(content[:-4] + b"\0\0\0\0")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert digest_file(file) != digest


def test_a_new_score_head_is_not_reported_as_missing(
    tiny_model_dir: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("transformers.modeling_utils.logger.handlers", [caplog.handler])
    load_model(ModelConfig(path=str(tiny_model_dir)), torch.device("cpu"), scores=True)
    assert "score.weight" not in caplog.text


@pytest.mark.parametrize(("num_shards", "is_tied"), [(1, True), (2, False)])
def test_the_advised_command_converts_a_pickled_model(
    num_shards: int, is_tied: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = build_tiny_model(tmp_path / "model", tie_word_embeddings=is_tied)
    monkeypatch.chdir(folder)
    weights = AutoModelForCausalLM.from_pretrained(folder).state_dict()
    for shard in range(num_shards):
        torch.save(dict(list(weights.items())[shard::num_shards]), f"pytorch_model-{shard}.bin")
    Path("model.safetensors").unlink()
    with pytest.raises(ModelError) as raised:
        locate_model(str(folder))
    *_, code, pattern = shlex.split(raised.value.remedy)
    monkeypatch.setattr("sys.argv", ["-c", *map(str, folder.glob(pattern))])
    exec(code, {})
    model = load_model(ModelConfig(path=str(folder)), torch.device("cpu"), precision="fp32")
    torch.testing.assert_close(model.state_dict(), weights, rtol=0, atol=0)
    assert (model.lm_head.weight is model.get_input_embeddings().weight) == is_tied


@pytest.mark.parametrize("subfolder", ["snapshots/" + "b" * 40, "unzipped"])
def test_a_model_further_down_is_suggested(subfolder: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    model = shutil.copytree(tiny_model_dir, tmp_path / subfolder)
    (tmp_path / "snapshots/empty").mkdir(parents=True)
    with pytest.raises(ModelError) as raised:
        raylm.chat(tmp_path, "Hi")
    assert re.findall(r"/[^ ?]+", raised.value.remedy) == [str(model)]
