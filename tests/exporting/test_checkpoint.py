"""Which step a run exports, and which of its settings the files get."""

import json
import re
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

import raylm
from raylm.cli import main
from raylm.errors import CheckpointError, ConfigError, ModelError
from raylm.exporting.checkpoint import prepare_export_tokenizer
from raylm.models.files.export_record import ExportRecord, read_record
from raylm.models.tokenizer import load_tokenizer
from raylm.runs.checkpoints.layout import META_FILE, format_checkpoint_name
from raylm.runs.resolve import find_exported_step
from raylm.runs.run_dir import RunDir
from tests.data.support import user
from tests.support.in_process import train
from tests.support.stages import configure_sft
from tests.support.tiny_model import CHATML
from tests.trainer.support import list_saved_steps, make_config, read_checkpoint


@pytest.mark.parametrize("folder", ["export", "adapter"])
@pytest.mark.parametrize(("newest_step", "kept"), [(90, 9), (91, None)])
def test_the_exported_step_is_kept_unless_training_went_on(
    tmp_path: Path, folder: str, newest_step: int, kept: int | None
) -> None:
    checkpoint = tmp_path / "checkpoints" / format_checkpoint_name(newest_step)
    checkpoint.mkdir(parents=True)
    (checkpoint / META_FILE).write_text('{"files": {}}')
    assert find_exported_step(tmp_path) is None
    (tmp_path / folder).mkdir()
    ExportRecord(step=9, last_step=90).write(tmp_path / folder)
    assert find_exported_step(tmp_path) == kept


def read_weights(folder: Path) -> dict[str, torch.Tensor]:
    return load_file(folder / "model.safetensors")


def test_a_run_exports_the_step_and_type_that_its_settings_or_the_caller_choose(
    tiny_model_dir: Path, tmp_path: Path
) -> None:
    """The loss falls, so maximizing it makes the first step the best."""
    run = RunDir(tmp_path / "run")

    def check_export(step: int, dtype: torch.dtype) -> None:
        record = read_record(run.export)
        assert (record.run, record.step, record.last_step) == ("run", step, 2)
        assert f"validation loss, steps 0 and {step}" in (run.path / "report.html").read_text()
        saved = read_checkpoint(run.checkpoints / format_checkpoint_name(step))
        for name, weight in read_weights(run.export).items():
            torch.testing.assert_close(weight, saved[f"model/{name}"].to(dtype), rtol=0, atol=0)

    settings = ["method=full", f"data.eval={tmp_path}/chats.jsonl", "eval_interval_steps=1", "checkpoint.mode=max"]
    settings.append("allow_eval_overlap=true")
    train(configure_sft(tiny_model_dir, run.path), [*settings, "export.which=best", "export.dtype=bf16"])
    check_export(1, torch.bfloat16)
    raylm.export(run.path, 2, dtype="fp16")
    check_export(2, torch.float16)
    raylm.export(run.path)
    check_export(2, torch.bfloat16)
    shutil.rmtree(run.export)
    raylm.export(run.path)
    check_export(1, torch.bfloat16)


def test_an_export_succeeds_even_if_the_report_cannot_be_updated(tiny_model_dir: Path, tmp_path: Path) -> None:
    run = RunDir(tmp_path / "run")
    train(configure_sft(tiny_model_dir, run.path), ["export.enabled=false"])
    (run.path / "data.json").write_text("{")
    raylm.export(run.path)
    assert read_weights(run.export)


def test_the_model_and_the_adapter_get_the_trained_weights_and_template(tiny_model_dir: Path, tmp_path: Path) -> None:
    run = RunDir(tmp_path / "run")
    base = shutil.copytree(tiny_model_dir, tmp_path / "base")
    (base / "chat_template.jinja").write_text("{{ greeting }}" + CHATML.replace("<|im_end|>", "<|endoftext|>"))
    settings = ["data.system=Brief", "data.chat_template_kwargs={greeting: Ahoy}", "lora.rank=4", "lora.alpha=12"]
    train(configure_sft(base, run.path), [*settings, "export.enabled=false"])
    assert not run.export.exists()
    result = raylm.export(run.path)
    assert (result.step, result.export_dir, result.adapter_dir) == (2, str(run.export), str(run.adapter))
    assert result.kept_ratio == pytest.approx(1, abs=0.01)
    for folder in (run.export, run.adapter):
        tokenizer = load_tokenizer(str(folder))
        assert tokenizer.apply_chat_template([user("a")], tokenize=False).startswith("Ahoy<|im_start|>system\nBrief")
        end_ids = json.loads((folder / "generation_config.json").read_text())["eos_token_id"]
        assert "<|endoftext|>" in tokenizer.convert_ids_to_tokens(end_ids)
        assert read_record(folder).system == "Brief"
        assert "raylm" in (folder / "README.md").read_text()
    layer = "model.layers.0.self_attn.q_proj"
    saved = read_checkpoint(run.checkpoints / format_checkpoint_name(2))
    down, up = (saved[name] for name in sorted(saved) if name.startswith("model/") and layer in name)
    change = read_weights(run.export)[f"{layer}.weight"] - read_weights(base)[f"{layer}.weight"]
    torch.testing.assert_close(change, 3 * up @ down)

    save_file({name: 2 * weight for name, weight in read_weights(tiny_model_dir).items()}, base / "model.safetensors")
    with pytest.raises(CheckpointError):
        raylm.export(run.path)


@pytest.mark.parametrize(("setting", "expected"), [("auto", "fp32"), ("bf16", "bf16")])
def test_only_auto_widens_a_type_that_would_lose_the_update(
    setting: str, expected: str, tiny_model_dir: Path, tmp_path: Path
) -> None:
    base = shutil.copytree(tiny_model_dir, tmp_path / "base")
    AutoModelForCausalLM.from_pretrained(tiny_model_dir, dtype=torch.bfloat16).save_pretrained(base)
    settings = ["method=full", "optimizer.learning_rate=1e-6", "export.enabled=false", f"export.dtype={setting}"]
    assert raylm.export(train(configure_sft(base, tmp_path / "run"), settings)).dtype == expected


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("data.template='Q: {input_text} A:'", "Q: a A:"),
        ("data.system=Brief", "Brief"),
        ("data.chat_template_kwargs={greeting: Ahoy}", "Ahoy"),
    ],
)
def test_each_template_setting_is_exported_on_its_own(
    setting: str, expected: str, tiny_model_dir: Path, tmp_path: Path
) -> None:
    tokenizer = load_tokenizer(str(tiny_model_dir))
    tokenizer.chat_template = "{{ greeting }}" + CHATML
    exported, _ = prepare_export_tokenizer(make_config(tiny_model_dir, tmp_path, setting), tokenizer)
    assert expected in exported.apply_chat_template([user("a")], tokenize=False, add_generation_prompt=True)


@pytest.mark.integration
@pytest.mark.parametrize("method", ["lora", "full"])
def test_every_epoch_can_be_kept_and_exported_next_to_the_final_model(
    method: str, tiny_model_dir: Path, tmp_path: Path
) -> None:
    run = RunDir(tmp_path / "run")
    with pytest.raises(ConfigError) as refused:
        train(configure_sft(tiny_model_dir, run.path), ["save_strategy=epoch"])
    advice = re.findall(r"checkpoint\.\w+=\w+", str(refused.value))
    settings = [f"method={method}", "schedule=constant", "warmup_steps=0", "max_steps=null"]
    train(configure_sft(tiny_model_dir, run.path), [*settings, *advice, "num_epochs=4"])
    train(configure_sft(tiny_model_dir, tmp_path / "short"), [*settings, "num_epochs=2"])
    assert list_saved_steps(run.path) == [2, 4, 6, 8]
    assert run.read_evaluation_settings().checkpoint.keep_last is None
    final = {file: file.read_bytes() for folder in (run.export, run.adapter) for file in folder.glob("*")}

    output = run.path / "step-4" if method == "lora" else tmp_path / "epochs/second"
    assert main(["export", str(run.path), "--step", "4", "--output", str(output)]) == 0
    torch.testing.assert_close(read_weights(output), read_weights(tmp_path / "short/export"))
    assert read_record(output).step == 4
    compared = raylm.evaluate(
        run.path, against=output, data=tmp_path / "chats.jsonl", metrics="loss", sample_completions=0
    )
    earlier, last = compared.results[0].scores.values()
    assert last.value < earlier.value
    for taken in (output, run.export, run.path):
        with pytest.raises(ModelError) as raised:
            raylm.export(run.path, 2, output=taken)
        assert raised.value.where == str(taken)
    assert {file: file.read_bytes() for file in final} == final
