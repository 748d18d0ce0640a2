"""The model card of an export."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from huggingface_hub import ModelCard
from markdown_it import MarkdownIt

from raylm.cli.entry import main
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.exporting.save import export_model
from raylm.models.files.export_record import ExportRecord
from raylm.models.files.folder import list_model_files
from raylm.reports.model_card import write_model_card
from raylm.runs.attempts import Attempt, DatasetRecord
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.recording import dump_stored_settings
from raylm.runs.run_dir import RunDir
from tests.support.tiny_model import build_tiny_model

SETTINGS = {
    "model.path": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "data.train": [{"path": "https://me:secret@example.com/rows.jsonl?token=secret", "weight": 2}],
    "training": {"method": "lora", "max_steps": 7},
}


def attempt(first_step: int, changes: dict[str, Any], *, code: str = "") -> Attempt:
    config = load_config(TrainConfig, SETTINGS, changes)
    return Attempt(
        number=0,
        first_step=first_step,
        num_steps=config.training.max_steps,
        settings=dump_stored_settings(config),
        fingerprint={},
        code={"training.callbacks": code},
        datasets=[DatasetRecord("rows.jsonl", 1200, "abc")],
    )


def card_of(folder: Path, step: int, *attempts: Attempt) -> ModelCard:
    run = RunDir(folder)
    run.export.mkdir()
    write_model_card(attempts[-1].load_config(), run, run.export, CheckpointMeta(step, attempts=attempts))
    return ModelCard.load(run.export / "README.md")


def recipe_of(card: ModelCard) -> TrainConfig:
    return load_config(TrainConfig, yaml.safe_load(card.text.partition("```yaml\n")[2].partition("```")[0]))


def test_a_card_repeats_its_run_and_keeps_what_the_user_writes(tmp_path: Path) -> None:
    (tmp_path / "metrics.jsonl").write_text('{"step": 7, "eval/loss": 1.25, "time": 1}\n')
    card = card_of(tmp_path, 7, attempt(0, {}), attempt(3, {"cluster.num_workers": 2}))
    assert card.data.base_model == "HuggingFaceTB/SmolLM2-135M-Instruct"
    assert card.data.library_name == "transformers"
    assert "secret" not in str(card)
    for part in ("- rows.jsonl: 1,200 rows, digest `abc`", "`eval/loss`: 1.25", "- torch 2."):
        assert part in card.text
    assert "Resumed from step" not in card.text, "a restart changes no step"
    assert recipe_of(card).training == load_config(TrainConfig, SETTINGS).training
    file = tmp_path / "export/README.md"
    assert file in list_model_files(file.parent)
    file.write_text(file.read_text().replace("# ", "# My "))
    assert file not in list_model_files(file.parent)  # so an export keeps it


def test_a_recipe_leaves_open_what_raylm_chose_for_the_machines(tmp_path: Path) -> None:
    chosen = {"cluster.num_workers": 1, "training.strategy": "single", "training.gradient_checkpointing": False}
    given = {"training.compile": True}
    recipe = recipe_of(card_of(tmp_path, 7, replace(attempt(0, chosen | given), given=given)))
    assert (recipe.training, recipe.cluster.num_workers) == (load_config(TrainConfig, SETTINGS, given).training, "auto")


def test_a_card_has_the_settings_of_each_attempt(tmp_path: Path) -> None:
    first = attempt(0, {"optimizer.weight_decay": 0.5})
    longer = attempt(7, {"training.max_steps": 12}, code="repaired")
    card = card_of(tmp_path, 10, first, longer)
    assert (recipe_of(card).training.max_steps, recipe_of(card).optimizer.weight_decay) == (7, 0.5)
    default = load_config(TrainConfig, SETTINGS).optimizer.weight_decay
    assert f"step 7 with `training.resume=auto training.max_steps=12 optimizer.weight_decay={default}`" in card.text
    assert "the code of training.callbacks has changed" in card.text
    assert "the weights after step 10 of 12" in card.text


def test_names_and_prompts_stay_text_in_a_card(tmp_path: Path) -> None:
    name = "`a` <img id=x> __v2__ [b](c)"
    system = "Answer like this:\n```\n<img id=x>\n````\nBe brief."
    settings = {"data.system": system, "metrics.run_name": name}
    first = replace(attempt(0, settings), datasets=[DatasetRecord(f"{name}\n\n# d.csv", 3, "abc")])
    card = card_of(tmp_path, 7, first, attempt(3, {**settings, "data.system": "`\n\n<img id=x>"}))
    markdown = MarkdownIt()
    assert not any(tag in markdown.render(card.text) for tag in ("<img", "<strong", "<a "))
    blocks = markdown.parse(card.text)
    (recipe,) = [block.content for block in blocks if block.type == "fence"]
    assert yaml.safe_load(recipe)["data.system"] == system
    spans = [part.content for block in blocks for part in block.children or [] if part.type == "code_inline"]
    assert spans[:2] == [name, f"{name}\\n\\n# d.csv"]


def test_a_card_names_the_learning_rate(tmp_path: Path) -> None:
    card = card_of(tmp_path, 7, attempt(0, {"optimizer.learning_rate": 2e-5}))
    assert recipe_of(card).optimizer.learning_rate == 2e-5


def test_a_card_names_another_precision(tmp_path: Path) -> None:
    text = card_of(tmp_path, 7, attempt(0, {}), attempt(3, {"training.precision": "fp32"})).text
    assert "step 3 with `training.resume=auto training.precision=fp32`" in text


def test_a_card_has_no_folder_of_this_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Paths in the working directory become relative, and others keep their name."""
    monkeypatch.chdir(tmp_path)
    base = build_tiny_model(tmp_path / "base")
    settings = {
        "model.path": str(base),
        "run.output": "/home/alice/runs/a",
        "data.train": [f"{tmp_path}/data/rows.js*", "/home/alice/more.jsonl"],
        "data.system": "/no_think",
        "training.callbacks": ["/home/alice/hooks.py:Hook"],
    }
    first = replace(attempt(0, settings), datasets=[DatasetRecord("/home/alice/more.jsonl", 3, "abc")])
    later = attempt(3, {**settings, "training.max_steps": 9, "data.eval": "/home/alice/eval.jsonl"})
    card = card_of(tmp_path, 9, first, later)
    assert "alice" not in str(card)
    assert str(tmp_path) not in str(card)
    recipe = recipe_of(card)
    assert [source.path for source in recipe.data.train] == ["data/rows.js*", "more.jsonl"]
    assert (recipe.model.path, recipe.data.system) == ("base", "/no_think")


@pytest.mark.parametrize("fixture", ["tiny_model_dir", "vision_model_dir"])
def test_no_uploaded_file_has_the_path_of_the_base(
    fixture: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    from transformers import AutoModelForCausalLM, AutoModelForImageTextToText, AutoTokenizer

    base = request.getfixturevalue(fixture)
    loader: Any = AutoModelForCausalLM if fixture == "tiny_model_dir" else AutoModelForImageTextToText
    model = loader.from_pretrained(base)
    export_model(model, AutoTokenizer.from_pretrained(base), tmp_path / "export", dtype=model.dtype, end_tokens=[])
    assert not [file for file in list_model_files(tmp_path / "export") if str(base).encode() in file.read_bytes()]


def test_a_card_has_no_digest_of_unknown_data(tmp_path: Path) -> None:
    datasets = [DatasetRecord(f"https://example.com/{name}.jsonl", None, "") for name in "ab"]
    text = card_of(tmp_path, 7, replace(attempt(0, {}), datasets=datasets)).text
    assert text.count(".jsonl`: streamed in windows, version unknown") == 2


def test_the_run_of_a_model_is_found_also_after_a_move(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = tmp_path / "runs/moved"
    model = tmp_path / "model"
    run.mkdir(parents=True)
    model.mkdir()
    (run / "config.yaml").touch()
    (run / "events.jsonl").write_text('{"phase": "starting Ray", "time": 17.5}\n')
    ExportRecord(run="/former/place", started=17.5, step=3).write(model)
    assert main(["runs", str(tmp_path / "runs"), "--of", str(model)]) == 0
    assert capsys.readouterr().out == f"{run}  step 3\n"
    assert main(["runs", str(model), "--of", str(model)]) == 2
    assert "error: place: produced" in capsys.readouterr().err
    assert main(["runs", str(tmp_path / "runs"), "--of", str(run)]) == 2


def test_a_card_has_a_default_that_replaces_a_value_of_a_deepspeed_file(tmp_path: Path) -> None:
    settings = {"deepspeed.config": {"zero_optimization": {"stage": 2}}, "deepspeed.stage": 3}
    assert recipe_of(card_of(tmp_path, 7, attempt(0, settings))).deepspeed.stage == 3
