from pathlib import Path
from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ModelError, RunDirError
from raylm.runs.naming import claim_output
from raylm.runs.run_dir import MARKER, locate_run
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.in_process import train

NAME = "smollm2-135m-instruct-chats"


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def configure(**settings: Any) -> TrainConfig:
    return load_config(TrainConfig, "HuggingFaceTB/SmolLM2-135M-Instruct", {"data": "a/chats.jsonl.gz", **settings})


def choose(**settings: Any) -> Path:
    with claim_output(configure(**settings)) as config:
        return locate_run(config).path


def fill(folder: Path, *names: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name in names:
        (folder / name).touch()


def test_each_run_gets_a_new_folder(tmp_path: Path) -> None:
    assert choose() == tmp_path / "runs" / NAME
    assert not (tmp_path / "runs").exists()
    fill(choose(), MARKER, "metrics.jsonl")
    fill(choose(), "notes.txt")
    assert choose().name == f"{NAME}-3"
    with pytest.raises(RunDirError, match="overwrite: needs a run to replace"):
        choose(overwrite=True)
    with pytest.raises(RunDirError, match=r"resume=auto: could mean .* Set output"):
        choose(resume="auto")


def test_a_generic_file_name_gets_its_folders_name() -> None:
    assert choose(data="sets/alpaca/train.jsonl").name == "smollm2-135m-instruct-alpaca-train"


def test_a_refused_start_does_not_use_up_a_name() -> None:
    fill(choose(), MARKER, "events.jsonl")
    assert choose().name == NAME


@pytest.mark.integration
def test_a_refused_start_has_no_advice_to_resume(tiny_model_dir: Path, write_dataset: WriteDataset) -> None:
    settings = {"model": str(tiny_model_dir), "data": str(write_dataset(PAIRS)), "lora.target_modules": ["nope"]}
    with pytest.raises(ModelError, match="nope") as caught:
        train(settings)
    assert "output=" not in caught.value.remedy


def test_runs_that_start_together_get_different_folders() -> None:
    with claim_output(configure()):
        assert choose().name == f"{NAME}-2"


def test_a_retried_job_finds_its_folder(tmp_path: Path) -> None:
    settings = {"resume": "auto", "storage_path": str(tmp_path / "shared")}
    fill(choose(**settings), MARKER, "metrics.jsonl")
    assert choose(**settings) == tmp_path / "shared" / NAME


def test_an_explicit_output_is_never_numbered(tmp_path: Path) -> None:
    fill(tmp_path / "mine", MARKER, "metrics.jsonl")
    assert choose(output="mine") == tmp_path / "mine"
