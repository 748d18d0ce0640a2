"""Outputs in object storage."""

from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli.entry import main
from raylm.config.evaluation import EvaluateConfig
from raylm.errors import ConfigError, ModelError, StorageError
from raylm.evaluation.settings import choose_output
from raylm.models.files.opened import open_model
from raylm.models.resolved import ResolvedModel
from raylm.runs import outputs
from raylm.runs.outputs import parse_output, stage_output
from raylm.storage.files import get_user_cache
from raylm.storage.paths import AnyPath, copy_file, list_names, parse_path
from tests.support.in_process import train
from tests.support.stages import configure_sft

pytestmark = pytest.mark.usefixtures("bucket")

URI = "s3://data/models/one"


@pytest.fixture(autouse=True)
def own_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("raylm.storage.retries.RETRY_DELAYS_S", ())


def write_model(folder: Path) -> None:
    folder.mkdir()
    for name in ("a.safetensors", "config.json", "z.safetensors"):
        (folder / name).write_text(name)


@pytest.mark.parametrize("lost", ["a.safetensors", "z.safetensors"])
def test_a_failed_upload_is_no_model_and_keeps_the_result(lost: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def copy(source: Path, target: AnyPath) -> None:
        copy_file(source, parse_path("s3://deleted/file") if source.name == lost else target)

    monkeypatch.setattr(outputs, "copy_file", copy)
    with pytest.raises(StorageError) as raised, stage_output(parse_output(URI)) as folder:
        write_model(folder)
    assert "config.json" not in list_names(parse_path(URI))
    (kept,) = get_user_cache("outputs").iterdir()
    assert len(list_names(kept)) == 3
    assert str(kept) in raised.value.remedy


def test_an_interrupted_upload_leaves_no_truncated_file(monkeypatch: pytest.MonkeyPatch) -> None:
    def copy(source: Path, target: AnyPath) -> None:
        target.write_bytes(b"GG")
        raise KeyboardInterrupt

    monkeypatch.setattr(outputs, "copy_file", copy)
    with pytest.raises(KeyboardInterrupt), stage_output(parse_output(f"{URI}.gguf")) as file:
        file.write_bytes(b"GGUF")
    assert not parse_path(f"{URI}.gguf").is_file()


def test_a_uri_that_was_taken_in_the_meantime_is_left_alone() -> None:
    target = parse_output(URI)
    (target / "config.json").write_bytes(b"other")
    with pytest.raises(StorageError), stage_output(target) as folder:
        write_model(folder)
    assert (list_names(target), (target / "config.json").read_bytes()) == (["config.json"], b"other")


@pytest.mark.parametrize(
    ("output", "error_class"),
    [
        (URI, ModelError),
        (f"{URI}/notes.txt", ModelError),
        ("s3://missing/a", StorageError),
        ("gs://data/a?key=hunter2", ConfigError),
        ("s3://me:hunter2@data/a", ConfigError),
        ("https://example.com/a", ConfigError),
    ],
)
def test_an_output_is_checked_before_the_model_is_opened(output: str, error_class: type[raylm.RaylmError]) -> None:
    (parse_path(URI) / "notes.txt").write_bytes(b"mine")
    for command in (
        lambda: raylm.merge_adapter("/missing", output),
        lambda: raylm.export_gguf("/missing", output),
        lambda: raylm.extend_vocabulary(model="/missing", tokens=["a"], output=output),
    ):
        with pytest.raises(error_class) as raised:
            command()
        assert "://" in raised.value.where
        assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("run", "settings", "expected"),
    [
        ("s3://data/run", {"data": "s3://data/test.jsonl"}, "s3://data/run/evals"),
        ("s3://data/run", {"tasks": "piqa"}, "s3://data/run/evals"),
        ("s3://data/run", {"tasks": "lm_eval:gpqa"}, "runs/evals"),
        ("s3://data/run", {"tasks": "piqa", "against": "private"}, "runs/evals"),
        ("s3://data/run", {"tasks": "piqa", "system": "A private prompt."}, "runs/evals"),
        ("s3://data/run", {"data": "private.jsonl"}, "runs/evals"),
        ("s3://data/run", {"data": "s3://private/test.jsonl"}, "runs/evals"),
        ("s3://data/run", {"tasks": "private.yaml"}, "runs/evals"),
        ("s3://data/run", {"data": "private.jsonl", "output": URI}, URI),
        ("s3://data/run", {"output": "runs/evals"}, "runs/evals"),
        ("s3://unwritable/run", {}, "runs/evals"),
    ],
)
def test_a_bucket_run_gets_its_evaluations_unless_that_would_leak_rows(
    run: str, settings: dict[str, Any], expected: str
) -> None:
    config = EvaluateConfig.model_validate({"model": run, **settings})
    assert str(choose_output(config, config, ResolvedModel(run, f"{run}/export", run=run))) == expected


@pytest.mark.integration
def test_every_model_is_written_to_its_uri(
    tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    train(configure_sft(tiny_model_dir, tmp_path / "run"))
    weights = Path("run/export/model.safetensors").read_bytes()

    assert main(["export", "run", "--output", URI, "--gguf", f"{URI}.gguf"]) == 0
    assert {URI, f"{URI}.gguf"} <= set(capsys.readouterr().out.split())
    assert parse_path(f"{URI}.gguf").read_bytes().startswith(b"GGUF")
    merged = raylm.merge_adapter("run/adapter", "s3://data/merged").output
    assert merged == "s3://data/merged"
    for uri in (URI, merged):
        assert Path(open_model(uri).fetch(weights=True), "model.safetensors").read_bytes() == weights
    assert raylm.extend_vocabulary(model=URI, special=["<|a|>"], output="s3://data/more").output == "s3://data/more"
    assert "<|a|>" in parse_path("s3://data/more/tokenizer.json").read_text()
    assert list_names(get_user_cache("outputs")) == []
    with pytest.raises(ModelError):
        raylm.export("run", output=URI)
