"""Exports are read back and compared with the trainer, and report which fraction of the training update they keep."""

import json
import logging
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file
from torch.nn.modules.module import register_module_forward_pre_hook
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, AutoTokenizer, LlamaModel

import raylm
from raylm.cli import main
from raylm.cluster.placement import Node
from raylm.config.generate import GenerateConfig
from raylm.config.serving import ServeArgs, ServeConfig
from raylm.errors import ModelError
from raylm.exporting import checkpoint as export
from raylm.exporting import read_back, save
from raylm.exporting.weight_change import measure_kept_fraction
from raylm.inference.generate import check_generation
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.serving.engine_args import build_vllm_argv
from raylm.serving.plan import plan_server
from tests.support.small_updates import GENTLE, LORA, build_bf16_model, load, train_and_export
from tests.support.tiny_model import read_gguf_model
from tests.trainer.support import ONE_MICRO_BATCH, read_checkpoint

pytestmark = pytest.mark.integration

FULL = ("training.method=full", "optimizer.weight_decay=0", ONE_MICRO_BATCH)
ONE_STEP = "training.max_steps=1"


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_bf16_model(tmp_path_factory.mktemp("base"), hidden_size=256)  # enough weights for a sample


@pytest.fixture(scope="module")
def gentle(base: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train_and_export(base, tmp_path_factory.mktemp("runs") / "gentle", *LORA, ONE_MICRO_BATCH, GENTLE)


def read(folder: Path, name: str = "raylm_export.json") -> Any:
    return json.loads((folder / name).read_text())


@torch.no_grad()
def log_probs(model: Any) -> torch.Tensor:
    return model.eval()(torch.arange(3, 60)[None]).logits[0].log_softmax(-1)


def load_trained(base: Path, run: Path) -> Any:
    """Returns the trained model without the code that merges and exports it."""
    if (run / "adapter").is_dir():
        return with_adapter(base, run)
    state = read_checkpoint(find_newest_checkpoint(run / "checkpoints") or Path())
    model = load(base)
    for name, weight in model.named_parameters():
        weight.data = state.get(f"optimizer/{name}/raylm_ema", state.get(f"model/{name}", weight.data))
    return model


def assert_trained_outputs(base: Path, run: Path) -> None:
    """The export's log-probabilities are far closer to the trained model's than the base's are."""
    trained = log_probs(load_trained(base, run))
    assert log_probs(load(run / "export")).dist(trained) < 0.1 * log_probs(load(base)).dist(trained)


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if ".export" in record.name and record.levelno > logging.INFO]


def share_of(model: Any, trained: Any, base: Any) -> float:
    """Returns the kept fraction of the change in all weights together."""
    stored, after, before = (torch.cat([w.detach().flatten() for w in m.parameters()]) for m in (model, trained, base))
    return float((stored - before) @ (after - before) / (after - before).square().sum())


def with_adapter(base: Path, run: Path) -> Any:
    return PeftModel.from_pretrained(load(base), run / "adapter")


def test_a_gentle_adapter_is_merged_into_a_type_that_keeps_it(base: Path, gentle: Path) -> None:
    share = share_of(load(gentle / "export"), with_adapter(base, gentle).merge_and_unload(), load(base))
    assert share > 0.9
    assert read(gentle / "export")["kept_ratio"] == pytest.approx(share, abs=0.03)
    assert str(gentle.parent.parent) not in (gentle / "export/raylm_export.json").read_text()


@pytest.mark.parametrize(
    ("settings", "dtype", "num_micro_batches"),
    [
        ((*LORA, ONE_MICRO_BATCH), "bf16", 0),
        ((*FULL, "optimizer.learning_rate=6e-5"), "fp16", 1),
        ((*FULL, "optimizer.learning_rate=2e-7"), "fp32", 0),
    ],
)
def test_small_updates_are_protected_and_the_model_only_runs_for_fp16(
    base: Path,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    settings: tuple[str, ...],
    dtype: str,
    num_micro_batches: int,
) -> None:
    run = train_and_export(base, tmp_path, *settings, "export.enabled=false")
    modules: list[torch.nn.Module] = []
    with register_module_forward_pre_hook(lambda module, _: modules.append(module)):
        result = raylm.export(run)
    assert sum(isinstance(module, LlamaModel) for module in modules) == num_micro_batches
    assert result.dtype == dtype
    assert list_warnings(caplog) == []


def test_fp16_is_not_chosen_if_an_activation_would_overflow(base: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(base, tmp_path / "base")
    model = load(base)
    model.model.norm.weight.data[0] = 50_000  # the weight itself fits
    model.bfloat16().save_pretrained(folder)
    run = train_and_export(folder, tmp_path / "run", *FULL, "optimizer.learning_rate=6e-5")
    assert read(run / "export", "config.json")["dtype"] == "float32"
    assert read(run / "export")["dtype_ratios"]["fp16"] == 0


def test_the_written_files_are_measured(gentle: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write_unmerged(model: Any, tokenizer: Any, folder: Path, weights: Any, **options: Any) -> None:
        save.export_model(load(model.name_or_path), tokenizer, folder, **options)

    monkeypatch.setattr(read_back, "export_model", write_unmerged)
    assert raylm.export(shutil.copytree(gentle, tmp_path / "run")).kept_ratio == 0


@pytest.mark.parametrize("damage", ["weights", "scale"])
def test_an_adapter_whose_files_differ_from_the_trained_one_is_not_kept(
    gentle: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    def write_half(model: Any, tokenizer: Any, folder: Path, end_tokens: list[str]) -> None:
        save.export_adapter(model, tokenizer, folder, end_tokens)
        file = folder / "adapter_model.safetensors"
        config = read(folder, "adapter_config.json")
        if damage == "weights":
            save_file({key: value / 2 if "lora_B" in key else value for key, value in load_file(file).items()}, file)
        else:
            (folder / "adapter_config.json").write_text(json.dumps({**config, "lora_alpha": config["lora_alpha"] / 2}))

    run = shutil.copytree(gentle, tmp_path / "run")
    monkeypatch.setattr(export, "export_adapter", write_half)
    for folder in ("adapter", "export"):
        shutil.rmtree(run / folder)
    with pytest.raises(ModelError, match="adapter: was not written"):
        raylm.export(run)
    assert not (run / "adapter").exists()
    assert (run / "export" / "config.json").is_file()


@pytest.mark.parametrize(("rate", "dtype"), [(1e-2, "bfloat16"), (6e-5, "float16"), (2e-7, "float32")])
def test_auto_writes_the_smallest_type_that_keeps_the_change(
    base: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, rate: float, dtype: str
) -> None:
    caplog.set_level(logging.INFO, "raylm")
    train_and_export(base, tmp_path, *FULL, f"optimizer.learning_rate={rate:.9f}")
    assert read(tmp_path / "export", "config.json")["dtype"] == dtype
    events = (tmp_path / "events.jsonl").read_text()
    assert ("MB), because bf16 would keep only" in events) == (dtype != "bfloat16")
    assert "% of the fine-tuning update" in events
    assert "of the fine-tuning update" not in caplog.text


def test_an_explicit_type_that_loses_the_update_gets_a_warning(
    base: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = train_and_export(base, tmp_path, *LORA, ONE_MICRO_BATCH, GENTLE, "export.dtype=bf16")
    record = read(run / "export")
    assert record["kept_ratio"] < 0.5
    assert (
        f"keeps only {100 * record['kept_ratio']:.0f}% of the fine-tuning update. Set export.dtype=auto" in caplog.text
    )
    assert raylm.export(run).kept_ratio == pytest.approx(record["kept_ratio"])
    assert raylm.export(run, dtype="auto").kept_ratio > 0.9  # type: ignore[operator]


@pytest.mark.parametrize(
    "settings", [(), ("training.ema_decay=0.9",), ("training.method=lisa", "lisa.num_active_layers=1")]
)
def test_the_export_has_the_checkpoints_outputs(base: Path, tmp_path: Path, settings: tuple[str, ...]) -> None:
    assert_trained_outputs(base, train_and_export(base, tmp_path, *FULL, *settings))


def test_large_changes_of_a_few_rows_do_not_hide_the_loss_of_the_others() -> None:
    before = {"rows": torch.ones(800).bfloat16(), "linear": torch.ones(4096).bfloat16()}
    after = {"rows": torch.ones(800), "linear": torch.ones(4096) + 1e-3}
    after["rows"][:8] = 9.0
    rounded = {name: weight.bfloat16() for name, weight in after.items()}
    noisy = {name: weight + torch.randn(weight.shape) / 1e3 for name, weight in before.items()}
    assert measure_kept_fraction(before, after, rounded) < 0.1
    assert measure_kept_fraction(before, after, noisy) < 0.1
    assert measure_kept_fraction(before, before, rounded) is None


def test_a_merge_keeps_the_change_and_knows_its_run(
    base: Path, gentle: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    result = raylm.merge_adapter(gentle / "adapter", tmp_path / "auto")
    assert share_of(load(tmp_path / "auto"), with_adapter(base, gentle).merge_and_unload(), load(base)) > 0.9
    assert result.kept_ratio == read(tmp_path / "auto")["kept_ratio"]
    assert read(tmp_path / "auto")["started"] == read(gentle / "adapter")["started"]
    assert not caplog.text.count("WARNING")
    assert main(["adapter", "merge", str(gentle / "adapter"), f"--output={tmp_path / 'bf16'}", "--dtype=bf16"]) == 0
    assert f"keeps           {100 * read(tmp_path / 'bf16')['kept_ratio']:.0f}%" in capsys.readouterr().out
    assert "Set --dtype=auto" in caplog.text
    with pytest.raises(ModelError) as refused:
        raylm.merge_adapter(gentle / "adapter", tmp_path / "twice", base=str(tmp_path / "auto"))
    assert refused.value.where == str(gentle / "adapter")


def test_a_gguf_file_keeps_the_change(gentle: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    result = raylm.export_gguf(gentle, tmp_path / "auto.gguf")
    assert result.type != "bf16"
    assert "raylm evaluate" not in caplog.text
    converted = read_gguf_model(Path(result.file))
    torch.testing.assert_close(converted.state_dict(), load(gentle / "export").state_dict(), rtol=0, atol=0)
    raylm.export_gguf(gentle, tmp_path / "bf16.gguf", "bf16")
    assert "raylm evaluate" in caplog.text


def test_engines_keep_a_wider_export(base: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    save = str(train_and_export(base, tmp_path, *LORA, ONE_MICRO_BATCH, "optimizer.learning_rate=3e-6") / "export")
    for on_cpu in (True, False):
        words = build_vllm_argv(ServeArgs(model=save), save, on_cpu=on_cpu, native_bf16=True)
        assert words[words.index("--dtype") + 1] == "float32"
    gpu = [Node({"CPU": 4, "GPU": 1})]
    plan_server(ServeConfig(model=str(tmp_path)), gpu)
    assert "keeps only" not in caplog.text
    plan_server(ServeConfig(model=str(tmp_path), dtype="bfloat16"), gpu)
    assert "bfloat16 keeps only" in caplog.text


def test_a_server_with_another_chat_template_is_announced(
    base: Path, gentle: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cpu = [Node({"CPU": 4})]
    for settings in ({"model": str(gentle)}, {"model": str(base), "adapter": str(gentle / "adapter")}):
        caplog.clear()
        plan_server(ServeConfig.model_validate(settings), cpu)
        assert "a different chat template" not in caplog.text
        plan_server(ServeConfig.model_validate({**settings, "engine": {"chat_template": "{{ messages }}"}}), cpu)
        assert "a different chat template" in caplog.text


def test_exports_add_the_system_prompt_and_a_shared_base_warns_that_it_does_not(
    base: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = train_and_export(base, tmp_path / "run", *LORA, ONE_STEP, "data.system=hello world")
    raylm.merge_adapter(run / "adapter", tmp_path / "merged")
    for folder in (run / "export", run / "adapter", tmp_path / "merged"):
        tokenizer = AutoTokenizer.from_pretrained(folder)
        prompt = tokenizer.apply_chat_template([{"role": "user", "content": "Hi"}], tokenize=False)
        assert prompt.startswith("<|im_start|>system\nhello world<|im_end|>"), folder

    cpu = [Node({"CPU": 4})]
    shared = {"model": str(base), "adapter": str(run / "adapter")}
    engine = {"chat_template": str(run / "adapter/chat_template.jinja")}
    plan_server(ServeConfig(model=str(run)), cpu)
    plan_server(ServeConfig.model_validate({**shared, "engine": engine}), cpu)
    assert "was trained with" not in caplog.text
    plan_server(ServeConfig.model_validate(shared), cpu)
    assert "adapter run was trained with a system prompt (data.system) that the server won't add" in caplog.text
    generation = GenerateConfig.model_validate(
        {**shared, "prompts": ["Hi"], "max_tokens": 4, "output": str(tmp_path / "out.jsonl")}
    )
    assert check_generation(generation).config.system == "hello world"


def test_adapters_of_which_none_fits_the_model_stop_the_server(gentle: Path, tmp_path: Path) -> None:
    other = build_bf16_model(tmp_path, hidden_size=64)
    with pytest.raises(ModelError, match="none of them fits"):
        plan_server(ServeConfig(model=str(other), adapters=str(gentle)), [Node({"CPU": 4})])


def test_an_adapter_that_is_refused_is_not_planned(base: Path, gentle: Path, tmp_path: Path) -> None:
    """A replica does not start if a planned adapter belongs to another model."""
    other = train_and_export(build_bf16_model(tmp_path / "base", hidden_size=64), tmp_path / "run", *LORA, ONE_STEP)
    shutil.copytree(gentle / "adapter", tmp_path / "root/fits")
    shutil.copytree(other / "adapter", tmp_path / "root/foreign")
    plan = plan_server(ServeConfig(model=str(base), name="m", adapters=str(tmp_path / "root")), [Node({"CPU": 4})])
    assert plan.names == ["m", "m:fits"]


def test_fp16_is_not_chosen_for_a_model_that_has_not_run(
    base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        raise RuntimeError("needs a GPU")

    monkeypatch.setattr(read_back, "fits_in_fp16", fail)
    train_and_export(base, tmp_path, *FULL, "optimizer.learning_rate=6e-5")
    assert read(tmp_path / "export", "config.json")["dtype"] == "float32"


def test_fp16_is_not_chosen_for_a_vision_tower(vision_model_dir: Path, tmp_path: Path) -> None:
    model = shutil.copytree(vision_model_dir, tmp_path / "base")
    AutoModelForImageTextToText.from_pretrained(vision_model_dir, dtype=torch.bfloat16).save_pretrained(model)
    run = train_and_export(model, tmp_path / "run", *FULL, "optimizer.learning_rate=6e-5")
    assert read(run / "export")["dtype_ratios"]["fp16"] == 0


def test_files_that_cannot_be_loaded_do_not_replace_an_export(
    gentle: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_wrong_size(model: Any, tokenizer: Any, folder: Path, **options: Any) -> None:
        save.export_model(model, tokenizer, folder, **options)
        (folder / "config.json").write_text(json.dumps({**read(folder, "config.json"), "intermediate_size": 8}))

    run = shutil.copytree(gentle, tmp_path / "run")
    monkeypatch.setattr(read_back, "export_model", write_wrong_size)
    with pytest.raises(ModelError, match=r"cannot load the new files.*export\.unreadable"):
        raylm.export(run)
    assert read(run / "export", "config.json") == read(gentle / "export", "config.json")
    assert list(run.glob("export.unreadable/*.safetensors"))


def test_experts_are_exported_without_room_for_their_copies(
    base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    num_rows = read(base, "config.json")["vocab_size"]
    config = AutoConfig.for_model("mixtral", vocab_size=num_rows, num_hidden_layers=1, num_local_experts=2, **sizes)
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "base")
    AutoTokenizer.from_pretrained(base).save_pretrained(tmp_path / "base")
    run = train_and_export(tmp_path / "base", tmp_path / "run", *FULL)
    assert read(run / "export")["kept_ratio"] > 0.9
    expected = load(run / "export").state_dict()
    usage = shutil.disk_usage(run)._replace(free=(run / "export/model.safetensors").stat().st_size)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr("os.posix_fallocate", fail)
    assert raylm.export(run).kept_ratio is None
    assert "of temporary files. The checkpoint is complete: free up disk space, then run `raylm export" in caplog.text
    torch.testing.assert_close(load(run / "export").state_dict(), expected)


def test_a_merged_reward_model_is_not_rounded(base: Path, tmp_path: Path) -> None:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForSequenceClassification

    scorer = AutoModelForSequenceClassification.from_pretrained(base, num_labels=1, dtype=torch.float32)
    config = LoraConfig(task_type="SEQ_CLS", target_modules=["q_proj"], init_lora_weights=False)
    get_peft_model(scorer, config).save_pretrained(tmp_path / "adapter")
    assert raylm.merge_adapter(tmp_path / "adapter", tmp_path / "merged").dtype == "fp32"


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("gemma2", FULL),
        ("gpt2", LORA),
        ("mixtral", FULL),
        ("mistral", (*LORA, "lora.use_dora=true", "lora.modules_to_save=[norm]", "lora.trainable_token_indices=[5]")),
    ],
)
def test_other_architectures_are_read_back(
    base: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: str, settings: tuple[str, ...]
) -> None:
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    tokens = {"vocab_size": 287, "bos_token_id": 0, "eos_token_id": 0}
    config = AutoConfig.for_model(kind, **sizes, **tokens, num_key_value_heads=2, head_dim=16)
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).bfloat16().save_pretrained(tmp_path / "base")
    AutoTokenizer.from_pretrained(base).save_pretrained(tmp_path / "base")
    run = train_and_export(
        tmp_path / "base",
        tmp_path / "run",
        *settings,
        ONE_MICRO_BATCH,
        "optimizer.learning_rate=2e-5",
        "export.enabled=false",
    )
    assert kind != "gemma2" or raylm.export(run).dtype == "fp32"
    raylm.export(run, dtype="fp32")
    assert list_warnings(caplog) == []
    assert_trained_outputs(tmp_path / "base", run)
