"""Models that need the newest Transformers, and what users of an older one are told. `make test-newest` runs all."""

import json
import logging
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from transformers import CONFIG_MAPPING, AutoModelForCausalLM, AutoModelForImageTextToText

import raylm
from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.errors import CustomCodeError, ModelError
from raylm.models.load import load_model, load_model_config
from raylm.models.lora.targets import select_targets
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.training.resolve import resolve, resolve_with_tokenizer
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.published_models import NEWER_FORMS, Published, compare_with_base
from tests.trainer.support import CPU, Rows, load_module, make_config, read_checkpoint, run_in_process

ROWS = Rows(6)
BATCH = ROWS.batch(range(6))


@pytest.fixture(params=NEWER_FORMS)
def newer_model(request: pytest.FixtureRequest, published: Published) -> Path:
    if request.param not in CONFIG_MAPPING:
        pytest.skip("needs a newer Transformers: run `make test-newest`")
    return published(request.param)


def _load_plain(folder: Path) -> Any:
    has_tower = "vision_config" in json.loads((folder / "config.json").read_text())
    auto_class = AutoModelForImageTextToText if has_tower else AutoModelForCausalLM
    return auto_class.from_pretrained(folder, dtype=torch.float32, attn_implementation="eager")


def _compute_plain_loss(model: Any) -> torch.Tensor:
    """Returns the summed loss of `ROWS` with Transformers' own forward pass, one sequence at a time."""
    losses = []
    for ids, mask in zip(ROWS.ids, ROWS.masks, strict=True):
        tokens = torch.from_numpy(ids).long()
        logits = model(input_ids=tokens[None], use_cache=False).logits[0, :-1]
        losses.append(torch.nn.functional.cross_entropy(logits, tokens[1:], reduction="none")[mask[1:]])
    return torch.cat(losses).sum()


def test_packed_examples_have_the_gradients_of_single_ones(newer_model: Path, tmp_path: Path) -> None:
    module = load_module(make_config(newer_model, tmp_path, "training.method=full"), CPU, "fp32").train()
    plain = _load_plain(newer_model)
    loss = module(BATCH)[0]
    expected = _compute_plain_loss(plain)
    torch.testing.assert_close(loss, expected, rtol=1e-5, atol=0)
    (loss + expected).backward()
    for name, parameter in module.named_trainable_parameters():
        assert parameter.grad is not None, f"DDP would wait for {name}"
        if (gradient := plain.get_parameter(name).grad) is not None:
            torch.testing.assert_close(parameter.grad, gradient, rtol=0, atol=1e-3 * gradient.abs().max(), msg=name)


def test_lora_needs_no_setting_and_the_export_matches_the_trainer(
    newer_model: Path, tmp_path: Path, write_dataset: WriteDataset, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raylm")
    settings = ["training.method=lora", f"data.train={write_dataset(PAIRS)}", "export.enabled=true"]
    config = make_config(newer_model, tmp_path / "run", *settings, "export.dtype=fp32")
    resolve_with_tokenizer(resolve(config))
    run_in_process(config, ROWS)
    assert f"attention implementation: {'segments' if newer_model.name == 'lfm3' else 'sdpa'}" in caplog.text

    trainer = load_module(config, CPU, "fp32").eval()
    untrained_loss = trainer(BATCH)[0]
    tensors = read_checkpoint(find_newest_checkpoint(tmp_path / "run/checkpoints"))
    for name, parameter in trainer.named_trainable_parameters():
        parameter.data = tensors[f"model/{name}"]
        assert parameter.any(), f"{name} wasn't trained"
    loss = trainer(BATCH)[0]
    assert loss < 0.99 * untrained_loss
    torch.testing.assert_close(_compute_plain_loss(_load_plain(tmp_path / "run/export")), loss, rtol=1e-4, atol=0)
    assert compare_with_base(newer_model, tmp_path / "run/export", trained=".").keys() <= {"dtype"}


@pytest.mark.parametrize("newer_model", ["lfm3"], indirect=True)
def test_the_default_adapter_leaves_out_the_gate_that_vllm_refuses(newer_model: Path) -> None:
    targets = select_targets(load_model(ModelConfig(path=str(newer_model)), CPU), LoraConfig()).target_modules
    attention = {name.rpartition(".")[2] for name in targets if ".self_attn." in name}
    assert attention == {"q_proj", "k_proj", "v_proj", "o_proj"}


def test_qlora_is_planned_trained_and_merged(
    newer_model: Path, tmp_path: Path, write_dataset: WriteDataset, caplog: pytest.LogCaptureFixture
) -> None:
    settings = ["training.method=qlora", f"data.train={write_dataset(PAIRS)}", "export.enabled=true"]
    config = make_config(newer_model, tmp_path / "run", *settings)
    assert raylm.plan(config).chosen.activations > 0
    dtypes = {name: weight.dtype for name, weight in load_module(config, CPU, "bf16").named_parameters()}
    assert all(dtype.is_floating_point for name, dtype in dtypes.items() if ".indexer." in name)
    assert all(dtype == torch.bfloat16 for name, dtype in dtypes.items() if ".ngram_embedding." in name)
    run_in_process(config, ROWS)
    raylm.merge_adapter(tmp_path / "run/adapter", tmp_path / "merged")
    assert "cannot be compared" not in caplog.text


@pytest.mark.parametrize(
    "config", [{"model_type": "qwen9"}, {"model_type": "llava", "text_config": {"model_type": "qwen9"}}]
)
def test_an_unknown_model_type_names_the_installed_version_and_the_command(config: Any, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(ModelError, match=f"type qwen9, .* Transformers {transformers.__version__} .*make setup-newest"):
        load_model_config(ModelConfig(path=str(tmp_path)))


def test_a_model_with_its_own_code_is_not_blamed_on_the_version(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "qwen9", "auto_map": {"AutoConfig": "a.B"}}))
    with pytest.raises(CustomCodeError):
        load_model_config(ModelConfig(path=str(tmp_path)))


def test_hub_kernels_stay_off(tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("USE_HUB_KERNELS", "1")
    assert not load_model(ModelConfig(path=str(tiny_model_dir)), CPU).use_kernels


def test_bitsandbytes_finds_no_kernel_to_download() -> None:
    kernels = pytest.importorskip("kernels", reason="needs a newer Transformers: run `make test-newest`")
    with pytest.raises(Exception, match="/dev/null"):
        kernels.get_kernel("kernels-community/quantization-bitsandbytes", version=1)
