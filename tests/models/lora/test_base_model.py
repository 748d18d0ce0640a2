"""Which models an adapter accepts as its base."""

import asyncio
import json
import shutil
import warnings
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import torch
from peft import PeftModel

import raylm
from raylm.config.generate import GenerateConfig
from raylm.config.serving import ServeArgs
from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError, ServingError
from raylm.exporting.merge import run_merge
from raylm.exporting.save import export_adapter
from raylm.inference.generate import check_generation
from raylm.models.files.export_record import ExportRecord
from raylm.models.files.folder import read_json
from raylm.models.lora.apply import add_lora
from raylm.models.lora.base_model import BASE_FILE, check_adapter_base, sample_base
from raylm.models.lora.load import continue_adapter
from raylm.models.tokenizer import load_tokenizer
from raylm.serving.lora.checks import resolve_adapters
from raylm.serving.lora.routes import serve_adapters
from tests.serving.lora.support import load_adapter, pool_of
from tests.support.small_updates import load


@pytest.fixture
def base(tiny_model_dir: Path, tmp_path: Path) -> Path:
    folder = shutil.copytree(tiny_model_dir, tmp_path / "base")
    load(tiny_model_dir).bfloat16().save_pretrained(folder)
    return folder


@pytest.fixture
def adapter(base: Path, tmp_path: Path) -> Path:
    export_adapter(add_lora(load(base), LoraConfig(), seed=0), load_tokenizer(str(base)), tmp_path / "adapter")
    return tmp_path / "adapter"


@torch.no_grad()
def retrain(base: Path) -> None:
    """Changes one layer's matrices in place, by so little that bf16 rounds most of it away."""
    model = load(base)
    for weight in model.model.layers[1].parameters():
        if weight.ndim == 2:
            weight += 1e-5
    model.bfloat16().save_pretrained(base)


def check(adapter: Path, model: Path) -> None:
    check_adapter_base(adapter, sample_base(str(model)), "here")


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
def test_a_copy_may_have_other_shards_and_any_dtype(
    tiny_model_dir: Path, adapter: Path, tmp_path: Path, dtype: torch.dtype
) -> None:
    load(tiny_model_dir).to(dtype).save_pretrained(tmp_path / "copy", max_shard_size="20KB")
    assert sample_base(str(tmp_path / "copy")).weights.keys() == read_json(adapter / BASE_FILE).keys()
    check(adapter, tmp_path / "copy")


def test_every_command_refuses_a_retrained_base(base: Path, adapter: Path, tmp_path: Path) -> None:
    retrain(base)
    settings = {"model": str(base), "adapter": str(adapter)}
    for use, where in (
        (lambda: raylm.chat(settings, "a"), str(adapter)),
        (lambda: continue_adapter(load(base), LoraConfig(adapter=str(adapter))), str(adapter)),
        (lambda: run_merge(adapter, tmp_path / "merged", None), str(adapter)),
        (lambda: check_generation(GenerateConfig(**settings, prompts=["a"])), str(adapter)),
        (lambda: resolve_adapters(ServeArgs(**settings)), "adapter adapter"),
        (lambda: load_adapter(pool_of(tmp_path, tmp_path, base)[0], "adapter"), "adapter adapter"),
    ):
        with pytest.raises(ModelError, match=BASE_FILE) as refused:
            use()
        assert refused.value.where == where
    (adapter / BASE_FILE).unlink()  # like another tool's adapter
    check(adapter, base)


def test_a_running_replica_keeps_its_base_but_a_new_one_does_not_start(
    base: Path, adapter: Path, tmp_path: Path
) -> None:
    args = ServeArgs(model=str(base), adapters=str(tmp_path))
    planned = resolve_adapters(args).accepted
    pool, _ = pool_of(tmp_path, tmp_path, base)
    retrain(base)
    load_adapter(pool, adapter.name)
    with pytest.raises(ServingError) as refused:
        asyncio.run(serve_adapters(None, None, args, AsyncExitStack(), planned))
    assert refused.value.where == str(base)


def test_a_quantized_base_is_refused_only_if_the_same_run_exported_it(base: Path, adapter: Path) -> None:
    retrain(base)
    config = read_json(base / "config.json") | {"quantization_config": {"quant_method": "compressed-tensors"}}
    (base / "config.json").write_text(json.dumps(config))
    ExportRecord(started=2.0).write(adapter)
    ExportRecord(started=1.0).write(base)
    check(adapter, base)
    ExportRecord(started=2.0).write(base)
    with pytest.raises(ModelError) as refused:
        check(adapter, base)
    assert refused.value.where == "here"


def test_peft_loads_the_adapter_without_warnings(base: Path, adapter: Path) -> None:
    model = load(base)
    with warnings.catch_warnings(action="error"):
        PeftModel.from_pretrained(model, adapter)
