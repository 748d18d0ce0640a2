"""A run survives the run that it started from."""

import errno
import shutil
from pathlib import Path

import pytest
from safetensors.torch import load_file

import raylm
from raylm.config.ui import UiConfig
from raylm.runs.resolve import resolve_model
from raylm.ui.commands.spec import build_spec
from tests.support import in_process
from tests.support.stages import configure_dpo, configure_sft

pytestmark = pytest.mark.integration


@pytest.fixture
def sft(tiny_model_dir: Path, tmp_path: Path) -> Path:
    return Path(in_process.train(configure_sft(tiny_model_dir, tmp_path / "sft")).run_dir)


def test_a_run_resumes_on_its_old_parent_after_that_was_overwritten(
    sft: Path, tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    dpo = tmp_path / "dpo"
    settings = configure_dpo(sft, dpo)
    in_process.train(settings, ["export.enabled=false"])
    assert (dpo / "parent-export/model.safetensors").samefile(sft / "export/model.safetensors")
    parent = load_file(sft / "export/model.safetensors")
    in_process.train(configure_sft(tiny_model_dir, sft), ["overwrite=true", "learning_rate=0.05"])
    assert "raylm.runs.parents" not in {record.name for record in caplog.records}

    assert in_process.train(settings, ["resume=auto", "max_steps=3"]).exported_step == 3
    assert [record.levelname for record in caplog.records if record.name == "raylm.runs.parents"] == ["WARNING"]
    weights = [load_file(run / "export/model.safetensors") for run in (dpo, sft)]
    name = "model.layers.0.self_attn.q_proj.weight"
    assert weights[0][name].dist(parent[name]) < weights[0][name].dist(weights[1][name]) / 2
    assert resolve_model(str(dpo)).base == f"{dpo}/parent-export"
    assert build_spec(UiConfig(folder=str(tmp_path)), "evaluate", "dpo").base == f"{dpo}/parent-export"
    assert "parent-export" not in (dpo / "config.yaml").read_text() + (dpo / "export/README.md").read_text()

    result = raylm.evaluate(dpo, data=tmp_path / "chats.jsonl", output=tmp_path / "scores", sample_completions=0)
    assert any(str(sft) in note and "not checked" in note for note in result.near_duplicates.format_notes())

    in_process.train(settings, ["overwrite=true", "export.enabled=false"])
    assert (dpo / "parent-export/model.safetensors").samefile(sft / "export/model.safetensors")


def test_a_continued_adapter_outlives_its_run(sft: Path, tiny_model_dir: Path, tmp_path: Path) -> None:
    dpo = tmp_path / "dpo"
    in_process.train(configure_dpo(tiny_model_dir, dpo), [f"lora.adapter={sft}", "export.enabled=false"])
    shutil.rmtree(sft)
    assert raylm.export(dpo).step == 2
    assert [(run.location, run.is_gone) for run in resolve_model(str(dpo)).ancestors] == [
        (str(dpo), False),
        (str(sft), True),
    ]


def test_without_hard_links_nothing_is_copied(
    sft: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_: Path) -> None:
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    monkeypatch.setattr(Path, "hardlink_to", refuse)
    caplog.set_level("INFO", "raylm")
    dpo = tmp_path / "dpo"
    in_process.train(configure_dpo(sft, dpo), ["export.enabled=false"])
    assert not list(dpo.glob("*parent*"))
    assert [record.args for record in caplog.records if record.name == "raylm.runs.parents"] == [(f"{sft}/export",)]
