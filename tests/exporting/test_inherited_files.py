"""Every model folder that raylm writes keeps its base's license, and its vocabulary files if they still apply."""

import shutil
from pathlib import Path

import pytest
from transformers import AutoTokenizer

import raylm
from raylm.config.shared import ModelConfig
from raylm.exporting.read_back import load_memory_mapped
from raylm.exporting.save import copy_base_files
from raylm.models.files.opened import open_model
from raylm.models.tokenizer import load_tokenizer
from raylm.runs.deletion import delete_model
from tests.support.fake_hub import serve_hub
from tests.support.small_updates import LORA, build_bf16_model, train_and_export

LICENSES = {"LICENSE": "free", "USE_POLICY.md": "be kind"}
INHERITED = {**LICENSES, "tokenizer.model": "pieces"}
FILES = {**INHERITED, "notes.txt": "private"}


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = build_bf16_model(tmp_path_factory.mktemp("base"))
    for name, text in FILES.items():
        (folder / name).write_text(text)
    return folder


@pytest.fixture(scope="module")
def run(base: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train_and_export(base, tmp_path_factory.mktemp("run"), *LORA, "training.max_steps=1")


def read_files(folder: Path) -> dict[str, str]:
    return {name: (folder / name).read_text() for name in FILES if (folder / name).exists()}


def test_every_writer_keeps_the_files(run: Path, tmp_path: Path) -> None:
    raylm.merge_adapter(run / "adapter", tmp_path / "merged")
    second = train_and_export(run / "export", tmp_path / "second", "training.max_steps=1")
    for folder in (run / "export", run / "adapter", tmp_path / "merged", second / "export"):
        assert read_files(folder) == INHERITED, folder


def test_a_changed_vocabulary_keeps_only_the_licenses(base: Path, tmp_path: Path) -> None:
    raylm.extend_vocabulary({"model": str(base), "tokens": ["<sum>"], "output": str(tmp_path / "extended")})
    assert read_files(tmp_path / "extended") == LICENSES
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "extended")
    copy_base_files(load_memory_mapped(ModelConfig(path=str(base)), None), tmp_path, tokenizer)
    assert read_files(tmp_path) == LICENSES


def test_an_edited_license_outlives_the_model_but_a_copy_does_not(run: Path, tmp_path: Path) -> None:
    run = shutil.copytree(run, tmp_path / "run")
    (run / "export/LICENSE").write_text("mine")
    raylm.export(run)
    assert read_files(run / "export") == {**INHERITED, "LICENSE": "mine"}
    delete_model(run / "export")
    assert [file.name for file in (run / "export").iterdir()] == ["LICENSE"]


def test_the_files_of_a_hub_model_come_from_its_loaded_commit(base: Path, tmp_path: Path) -> None:
    with serve_hub(tmp_path / "cache") as hub:
        commit = hub.commit({file.name: file.read_bytes() for file in base.iterdir()})
        snapshot = open_model("org/rows", commit).fetch(weights=True)
        assert read_files(snapshot) == INHERITED
        model = load_memory_mapped(ModelConfig(path="org/rows", revision=commit), None)
        tokenizer = load_tokenizer("org/rows", revision=commit)
        hub.commit({"LICENSE": b"newer"})
        for name in INHERITED:
            (snapshot / name).unlink()
        copy_base_files(model, tmp_path, tokenizer)
    assert read_files(tmp_path) == INHERITED
