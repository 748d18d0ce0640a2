"""`lora.adapter`: training continues from the weights of an adapter."""

import os
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel

import raylm
from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.errors import ModelError
from raylm.runs.run_dir import RunDir
from raylm.training.resolve import make_paths_absolute, resolve, resolve_with_tokenizer
from tests.support.tiny_model import build_tiny_model, build_tokenizer
from tests.trainer.support import Rows, make_config, run_in_process

pytestmark = pytest.mark.integration

ROWS = Rows()
WEIGHTS = "adapter_model.safetensors"


@pytest.fixture(scope="module")
def adapter(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An adapter that plain PEFT has saved."""
    return _save(tmp_path_factory.mktemp("peft") / "adapter", tiny_model_dir)


def _save(folder: Path, base: Path, **settings: Any) -> Path:
    options = {"r": 4, "lora_alpha": 12, "lora_dropout": 0.1, "target_modules": ["q_proj", "up_proj"], **settings}
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), LoraConfig(**options))
    torch.manual_seed(3)
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.2)
    model.save_pretrained(folder)
    return folder


def _config(model: Path, folder: Path, *overrides: str) -> TrainConfig:
    folder.mkdir(exist_ok=True)
    (folder / "rows.jsonl").write_text('{"text": "hello world"}\n')
    return make_config(model, folder / "run", "training.method=lora", f"data.train={folder / 'rows.jsonl'}", *overrides)


def test_the_first_step_is_that_of_the_merged_model(tiny_model_dir: Path, adapter: Path, tmp_path: Path) -> None:
    raylm.merge_adapter(adapter, tmp_path / "merged")
    assert (tmp_path / "merged/.rayignore").is_file()
    options = ("export.enabled=true", "export.dtype=fp32", "lora.dropout=0")
    continued = _config(tiny_model_dir, tmp_path / "a", f"lora.adapter={adapter}", *options)
    fresh = _config(tmp_path / "merged", tmp_path / "b")
    losses = [[line["train/loss"] for line in run_in_process(config, ROWS)] for config in (continued, fresh)]
    assert losses[0][0] == pytest.approx(losses[1][0], rel=1e-5)
    assert losses[0][-1] < losses[0][0]
    before = load_file(adapter / WEIGHTS)
    after = load_file(tmp_path / "a" / "run" / "adapter" / WEIGHTS)
    assert before.keys() == after.keys()
    assert not any(torch.equal(before[name], after[name]) for name in before)
    result = raylm.merge_adapter(tmp_path / "a" / "run" / "adapter", tmp_path / "again")
    merged, exported = (
        load_file(path / "model.safetensors") for path in (tmp_path / "again", tmp_path / "a/run/export")
    )
    assert result.base == str(tiny_model_dir)
    assert all(torch.equal(merged[name], weight) for name, weight in exported.items())


def test_an_adapter_that_cannot_be_written_does_not_cost_the_merged_model(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = _config(tiny_model_dir, tmp_path, "training.max_steps=1", "export.enabled=true")
    run = RunDir(tmp_path / "run")
    run.path.mkdir()
    run.adapter.write_text("a file in its place")
    run.adapter.with_name(f".adapter.{os.getpid()}.replaced").mkdir()
    with pytest.raises(OSError, match=r"adapter"):
        run_in_process(config, ROWS)
    assert (run.export / "model.safetensors").is_file()


def test_qlora_continues_from_the_adapter_of_a_run(tiny_model_dir: Path, tmp_path: Path) -> None:
    options = ("training.method=qlora", "export.enabled=true", "optimizer.learning_rate=1e-3")
    first = run_in_process(_config(tiny_model_dir, tmp_path / "a", "lora.rank=4", *options), ROWS)
    second_config = _config(tiny_model_dir, tmp_path / "b", f"lora.adapter={tmp_path / 'a/run/adapter'}", *options)
    second = run_in_process(second_config, ROWS)
    assert second[0]["train/loss"] < first[0]["train/loss"]
    assert (tmp_path / "b" / "run" / "export" / "model.safetensors").is_file()


def test_settings_come_from_the_adapter(tiny_model_dir: Path, adapter: Path, tmp_path: Path) -> None:
    config = make_paths_absolute(_config(tiny_model_dir, tmp_path, f"lora.adapter={adapter}", "lora.rank=4"))
    resolve_with_tokenizer(resolve(config))
    lora = config.lora
    assert (lora.rank, lora.alpha, lora.dropout, lora.target_modules) == (4, 12, 0.1, ("q_proj", "up_proj"))
    (tmp_path / "config.yaml").write_text(dump_yaml(config))
    assert (
        make_paths_absolute(load_config(TrainConfig, tmp_path / "config.yaml")) == config
    )  # as a resumed run reads it


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("lora.rank=8", r"lora\.rank: 8 conflicts with lora\.adapter=.*, which has 4"),
        ("lora.alpha=8", r"lora\.alpha: 8.0 conflicts with"),
        ("lora.target_modules=[q_proj]", r"lora\.target_modules: .* which has \['q_proj', 'up_proj'\]"),
        ("lora.use_dora=true", r"lora\.use_dora: True conflicts with"),
        ("lora.adapter=null lora.adapter=/nowhere", r"lora\.adapter=/nowhere: has no adapter_config\.json"),
    ],
)
def test_settings_that_contradict_the_adapter_are_refused(
    tiny_model_dir: Path, adapter: Path, tmp_path: Path, override: str, message: str
) -> None:
    with pytest.raises(ModelError, match=message):
        make_paths_absolute(_config(tiny_model_dir, tmp_path, f"lora.adapter={adapter}", *override.split()))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"bias": "all"}, "has biases .* Merge it"),
        ({"init_lora_weights": "pissa"}, "changed the base's weights as well"),
        ({"layer_replication": [(0, 2), (1, 2)]}, "replicates layers"),
        ({"target_modules": ["q_proj", "lm_head"]}, "contains a base model weight"),
    ],
)
def test_adapters_that_raylm_cannot_train_are_refused(
    tiny_model_dir: Path, tmp_path: Path, settings: dict[str, Any], message: str
) -> None:
    own = _save(tmp_path / "own", tiny_model_dir, **settings)
    with pytest.raises(ModelError, match=message):
        make_paths_absolute(_config(tiny_model_dir, tmp_path, f"lora.adapter={own}"))


def test_an_adapter_of_another_model_is_refused_before_weights_load(adapter: Path, tmp_path: Path) -> None:
    other = build_tiny_model(tmp_path / "other", hidden_size=64)
    save_file({}, other / "model.safetensors")
    config = make_paths_absolute(_config(other, tmp_path, f"lora.adapter={adapter}"))
    with pytest.raises(ModelError, match=r"adapter: does not fit "):
        resolve_with_tokenizer(resolve(config))


@pytest.fixture(scope="module")
def gpt2(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A tiny GPT-2. Its linear modules are of transformers' class Conv1D."""
    folder = tmp_path_factory.mktemp("gpt2") / "model"
    tokenizer = build_tokenizer()
    config = GPT2Config(vocab_size=len(tokenizer), n_embd=32, n_layer=2, n_head=4, n_positions=128)
    GPT2LMHeadModel(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


def test_linear_modules_of_gpt2_can_be_named(gpt2: Path, tmp_path: Path) -> None:
    options = ("lora.target_modules=[c_attn]", "lora.rank_pattern={attn.c_attn: 8}")
    resolve_with_tokenizer(resolve(_config(gpt2, tmp_path, *options)))


def test_an_adapter_of_gpt2_can_be_continued(gpt2: Path, tmp_path: Path) -> None:
    """Names in an adapter are not settings of the user: a pattern may match nothing."""
    own = _save(
        tmp_path / "own", gpt2, target_modules=["c_attn", "mlp.c_proj"], fan_in_fan_out=True, rank_pattern={"q_proj": 8}
    )
    resolve_with_tokenizer(resolve(_config(gpt2, tmp_path, f"lora.adapter={own}")))
