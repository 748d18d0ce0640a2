"""Exports are read back and compared with the trainer, and report which fraction of the training update they keep."""

import json
import logging
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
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
from raylm.inference.generate import check_generation
from raylm.models.export import read_back, save
from raylm.models.export.comparison import compare_with_trainer
from raylm.models.export.probe import digest_probe, read_probe
from raylm.models.files.folder import resolve_model_folder
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.serving.engine_args import build_vllm_argv
from raylm.serving.plan import plan_server
from raylm.serving.verify import find_probes
from raylm.training import export
from tests.support.small_updates import GENTLE, LORA, build_bf16_model, load, train_and_export
from tests.training.support import ONE_PASS, read_checkpoint

pytestmark = pytest.mark.lengthy

FULL = ("training.method=full", "optimizer.weight_decay=0", ONE_PASS)
ONE_STEP = "training.max_steps=1"


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_bf16_model(tmp_path_factory.mktemp("base"))


@pytest.fixture(scope="module")
def gentle(base: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train_and_export(base, tmp_path_factory.mktemp("runs") / "gentle", *LORA, ONE_PASS, GENTLE)


def read(folder: Path, name: str = "verify.json") -> Any:
    return json.loads((folder / name).read_text())


@torch.no_grad()
def log_probs(model: Any, prompts: list[list[int]]) -> np.ndarray:
    """One prompt at a time, without raylm."""
    rows = [
        model.eval()(torch.tensor([ids])).logits[0].float().log_softmax(-1)[range(len(ids) - 1), ids[1:]]
        for ids in prompts
    ]
    return torch.cat(rows).numpy()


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
    assert read(gentle / "adapter")["kept_ratio"] == pytest.approx(1, abs=0.001)
    assert str(gentle.parent.parent) not in (gentle / "export/verify.json").read_text()


@pytest.mark.parametrize("folder", ["export", "adapter"])
def test_the_base_is_rejected_after_a_gentle_lora_run(base: Path, gentle: Path, folder: str) -> None:
    probe = read_probe(gentle / folder)
    assert probe is not None
    trained = load(gentle / "export") if folder == "export" else with_adapter(base, gentle)
    for model, verdict in ((load(base), "no"), (trained, "yes")):
        assert compare_with_trainer(probe, list(log_probs(model, probe.prompts)), is_fp32=True).verdict == verdict
    # The noise of a 16-bit server may hide the difference, but must not certify the base.
    in_bf16 = log_probs(load(base).bfloat16(), probe.prompts)
    assert compare_with_trainer(probe, list(in_bf16), is_fp32=False).verdict != "yes"


@pytest.mark.parametrize(
    ("settings", "num_passes"),
    [((*LORA, ONE_PASS), 4), (FULL, 4), ((*LORA, ONE_PASS, GENTLE), 5)],
    ids=["lora", "full", "gentle"],
)
def test_an_ordinary_export_takes_four_forward_passes(
    base: Path, tmp_path: Path, settings: tuple[str, ...], num_passes: int
) -> None:
    """If bf16 would lose an adapter's change, one more pass finds out whether fp16 keeps it."""
    run = train_and_export(base, tmp_path, *settings, "export.enabled=false")
    modules: list[torch.nn.Module] = []
    with register_module_forward_pre_hook(lambda module, _: modules.append(module)):
        raylm.export(run)
    assert sum(isinstance(module, LlamaModel) for module in modules) == num_passes
    for file in run.glob("*/verify.json"):
        probe = read(file.parent)
        assert probe["written"]
        assert probe["rounding"] > 0


@pytest.mark.parametrize(
    ("settings", "dtype", "num_passes"),
    [
        ((*LORA, ONE_PASS), "bf16", 0),
        ((*FULL, "optimizer.learning_rate=6e-5"), "fp16", 1),
        ((*FULL, "optimizer.learning_rate=2e-7"), "fp32", 0),
    ],
)
def test_quick_checks_protect_small_updates_and_run_the_model_only_for_fp16(
    tmp_path: Path, settings: tuple[str, ...], dtype: str, num_passes: int
) -> None:
    base = build_bf16_model(tmp_path / "base", hidden_size=256)
    run = train_and_export(base, tmp_path / "run", *settings)
    full = read(run / "export")
    modules: list[torch.nn.Module] = []
    with register_module_forward_pre_hook(lambda module, _: modules.append(module)):
        result = raylm.export(run, checks="quick")
    assert sum(isinstance(module, LlamaModel) for module in modules) == num_passes
    assert result.dtype == dtype
    assert result.kept_ratio == pytest.approx(full["kept_ratio"], abs=0.05)
    assert read(run / "export")["encodings"] == full["encodings"]


def test_a_large_model_has_no_evidence_for_verify_until_the_logged_command_is_run(
    base: Path, gentle: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    run = shutil.copytree(gentle, tmp_path / "run")
    monkeypatch.setattr(export, "_MAX_FULLY_CHECKED_PARAMETERS", load(base).num_parameters() - 1)
    step = raylm.export(run).step
    (warning,) = (record.message for record in caplog.records if record.levelno > logging.INFO)
    probes = find_probes(run)
    assert [probe.step for probe in probes if probe.explain_unusable()] == [step] * 2
    assert digest_probe(probes[0]) != digest_probe(replace(probes[0], step=step + 1))
    raylm.merge_adapter(run / "adapter", tmp_path / "merged")
    assert read(tmp_path / "merged")["step"] == step
    assert main(warning.split("`")[-2].split()[1:]) == 0
    assert [probe.explain_unusable() for probe in find_probes(run)] == [None, None]


def test_quick_checks_read_the_written_files(gentle: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write_unmerged(model: Any, tokenizer: Any, folder: Path, weights: Any, **options: Any) -> None:
        save.export_model(load(model.name_or_path), tokenizer, folder, **options)

    monkeypatch.setattr(read_back, "export_model", write_unmerged)
    assert raylm.export(shutil.copytree(gentle, tmp_path / "run"), checks="quick").kept_ratio == 0


@pytest.mark.parametrize("damage", ["weights", "scale"])
def test_an_adapter_whose_files_differ_from_the_trained_one_is_measured(
    base: Path, gentle: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str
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
    raylm.export(run)
    probe = read(run / "adapter")
    np.testing.assert_allclose(probe["written"], log_probs(with_adapter(base, run), probe["prompts"]), atol=3e-5)
    assert probe["kept_ratio"] == pytest.approx(0.5, abs=0.05)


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


def test_an_explicit_type_warns_and_the_file_has_trainer_base_and_files(
    base: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = train_and_export(base, tmp_path, *LORA, ONE_PASS, GENTLE, "export.dtype=bf16")
    probe = read(run / "export")
    models = {"trained": with_adapter(base, run), "base": load(base), "written": load(run / "export")}
    for key, model in models.items():
        np.testing.assert_allclose(probe[key], log_probs(model, probe["prompts"]), atol=3e-5)
    assert probe["kept_ratio"] < 0.5
    assert (
        f"keeps only {100 * probe['kept_ratio']:.0f}% of the fine-tuning update. Set export.dtype=auto" in caplog.text
    )
    assert raylm.export(run).kept_ratio == pytest.approx(probe["kept_ratio"])
    assert raylm.export(run, dtype="auto").kept_ratio > 0.9  # type: ignore[operator]


@pytest.mark.parametrize(
    "settings", [(), ("training.ema_decay=0.9",), ("training.method=lisa", "lisa.num_active_layers=1")]
)
def test_the_trainers_values_come_from_the_checkpoint(base: Path, tmp_path: Path, settings: tuple[str, ...]) -> None:
    run = train_and_export(base, tmp_path, *FULL, GENTLE, "export.dtype=bf16", *settings)
    state = read_checkpoint(find_newest_checkpoint(run / "checkpoints") or Path())
    model = load(base)
    for name, weight in model.named_parameters():
        weight.data = state.get(f"optimizer/{name}/ema", state.get(f"model/{name}", weight.data))
    probe = read(run / "export")
    np.testing.assert_allclose(probe["trained"], log_probs(model, probe["prompts"]), atol=3e-5)
    assert probe["kept_ratio"] < 0.9


def test_large_changes_of_a_few_rows_do_not_hide_the_loss_of_the_others() -> None:
    from raylm.models.export.weight_change import measure_weight_fractions

    before = {"rows": torch.ones(100, 8).bfloat16(), "linear": torch.ones(64, 64).bfloat16()}
    after = {"rows": torch.ones(100, 8), "linear": torch.ones(64, 64) + 1e-3}
    after["rows"][0] = 9.0
    versions = [lambda _, weight: weight.bfloat16(), lambda name, weight: before[name] + torch.randn_like(weight) / 1e3]
    assert max(measure_weight_fractions(before, after.items(), versions) or [1]) < 0.1
    assert measure_weight_fractions(before, before.items(), versions) is None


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
    assert result.kept_ratio == pytest.approx(read(gentle / "export")["kept_ratio"], abs=0.05)
    converted = load(Path(resolve_model_folder(result.file)))
    torch.testing.assert_close(converted.state_dict(), load(gentle / "export").state_dict(), rtol=0, atol=0)
    assert (raylm.export_gguf(gentle, tmp_path / "bf16.gguf", "bf16").kept_ratio or 1) < 0.9
    assert "Choose a more precise type" in caplog.text


def test_engines_keep_a_wider_export_or_warn(base: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    save = str(train_and_export(base, tmp_path, *LORA, ONE_PASS, "optimizer.learning_rate=3e-6") / "export")
    words = build_vllm_argv(ServeArgs(model=save), save, on_cpu=True, native_bf16=True)
    assert words[words.index("--dtype") + 1] == "float32"
    gpu = [Node({"CPU": 4, "GPU": 1})]
    plan_server(ServeConfig(model=str(tmp_path), dtype="float32"), gpu)
    assert "casts the weights" not in caplog.text
    plan = plan_server(ServeConfig(model=str(tmp_path)), gpu)
    assert plan.models[0].args.dtype == "auto"
    assert "casts the weights to bfloat16, which keeps only" in caplog.text
    assert "Set dtype=float32" in caplog.text
    assert "adapter=" not in caplog.text  # 16 bits would hide its change too
    lossy = {**read(tmp_path / "adapter"), "dtype_ratios": {"bf16": 0.5}}
    (tmp_path / "adapter/verify.json").write_text(json.dumps(lossy))
    plan_server(ServeConfig(model=str(base), adapter=str(tmp_path / "adapter")), gpu)
    assert "adapter adapter: an engine that computes in bfloat16 keeps only about 50%" in caplog.text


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
    assert "adapter adapter was trained with a system prompt (data.system) that the server won't add" in caplog.text
    generation = GenerateConfig.model_validate(
        {**shared, "prompts": ["Hi"], "max_tokens": 4, "output": str(tmp_path / "out.jsonl")}
    )
    assert check_generation(generation).config.system == "hello world"

    # `raylm verify` still accepts the adapter on its base.
    _, chat = read(run / "adapter")["encodings"]
    tokenizer = AutoTokenizer.from_pretrained(base)
    assert chat["ids"] == tokenizer.apply_chat_template(chat["prompt"], add_generation_prompt=True, return_dict=False)
    assert read(tmp_path / "merged")["encodings"] == read(run / "export")["encodings"]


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


def test_verify_sends_no_token_that_the_model_lacks(base: Path, tmp_path: Path) -> None:
    model = shutil.copytree(base, tmp_path / "base")
    num_rows = read(base, "config.json")["vocab_size"]
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.add_tokens([f"<extra_{number}>" for number in range(len(tokenizer), num_rows + 1)])
    tokenizer.save_pretrained(model)
    run = train_and_export(model, tmp_path / "run", *LORA, ONE_STEP)
    assert max(read(run / "export")["encodings"][0]["ids"]) == num_rows - 1


def test_a_continued_adapter_is_the_start_of_the_training(base: Path, gentle: Path, tmp_path: Path) -> None:
    run = train_and_export(base, tmp_path, "training.method=lora", f"lora.adapter={gentle / 'adapter'}", ONE_STEP)
    assert not read(gentle / "export")["start"]
    for folder in ("adapter", "export"):
        np.testing.assert_allclose(read(run / folder)["start"], read(gentle / "adapter")["trained"], atol=3e-5)
        assert read(run / folder)["base"] == read(gentle / folder)["base"]


def test_verify_finds_the_adapter_of_a_sweep(gentle: Path, tmp_path: Path) -> None:
    (tmp_path / "best").symlink_to(gentle)
    assert len(find_probes(tmp_path)) == 2
    assert len(find_probes(gentle / "adapter")) == 1


def test_fp16_is_not_chosen_for_a_model_that_has_not_run(
    base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        raise RuntimeError("needs a GPU")

    monkeypatch.setattr(export, "compute_probe_log_probs", fail)
    train_and_export(base, tmp_path, *FULL, "optimizer.learning_rate=6e-5")
    assert read(tmp_path / "export", "config.json")["dtype"] == "float32"


def test_fp16_is_not_chosen_for_a_vision_tower(vision_model_dir: Path, tmp_path: Path) -> None:
    model = shutil.copytree(vision_model_dir, tmp_path / "base")
    AutoModelForImageTextToText.from_pretrained(vision_model_dir, dtype=torch.bfloat16).save_pretrained(model)
    run = train_and_export(model, tmp_path / "run", *FULL, "optimizer.learning_rate=6e-5")
    assert read(run / "export")["written"]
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
    run = train_and_export(tmp_path / "base", tmp_path / "run", *settings, ONE_PASS, "optimizer.learning_rate=2e-5")
    assert [
        record.message
        for record in caplog.records
        if record.name.endswith("read_back") and record.levelno > logging.INFO
    ] == []
    for file in run.glob("*/verify.json"):
        probe = read(file.parent)
        assert probe["kept_ratio"] > 0.9
        np.testing.assert_allclose(probe["written"], probe["trained"], atol=2e-3)
    assert kind != "gemma2" or read(run / "export", "config.json")["dtype"] == "float32"
