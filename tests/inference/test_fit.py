"""How a run and its base are loaded, for published models on described machines."""

from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cluster.hardware import Gpu, Hardware
from raylm.config.evaluation import EvaluateConfig
from raylm.config.inference import InferenceConfig
from raylm.errors import ModelError
from raylm.evaluation.measuring.candidates import locate_models
from raylm.inference.fit import can_load_together, fit_models, fit_to_vllm
from raylm.inference.plan import GenerationLoad, plan_engines
from raylm.models.files.export_record import ExportRecord
from raylm.models.resolved import ResolvedModel
from tests.support import in_process
from tests.support.machines import H100, MODELS, RTX_4090, T4, write_model
from tests.support.stages import configure_sft

pytestmark = pytest.mark.integration

FILE_GIB = {"Llama 8B": 15, "gpt-oss-20b": 39, "Qwen3 32B": 61, "Llama 70B": 132}


def describe_run(folder: Path, name: str, method: str, lost_in: tuple[str, ...] = ()) -> list[ResolvedModel]:
    """Returns a base, and a run whose export loses its update in the precisions `lost_in`."""
    base = write_model(folder / "base", MODELS[name], FILE_GIB[name])
    unquantized = {key: value for key, value in MODELS[name].items() if key != "quantization_config"}
    export = write_model(folder / "export", unquantized, FILE_GIB[name])
    (folder / "adapter").mkdir()
    ExportRecord(kept_ratio=1.0, dtype_ratios=dict.fromkeys(lost_in, 0.5)).write(folder / "export")
    run = ResolvedModel("run", export, str(folder / "adapter"), base, is_qlora=method == "qlora")
    return [ResolvedModel("base", base), run]


def fit(
    models: list[ResolvedModel], gpu: Gpu | None, count: int = 1, *, can_split: bool = True, **settings: Any
) -> list[InferenceConfig]:
    configs = [InferenceConfig(model=str(model.weights), use_gpu=True, **settings) for model in models]
    return fit_models(models, configs, Hardware(gpu, (count,), (count,)), is_here=False, can_split=can_split)


@pytest.mark.parametrize(
    ("name", "method", "lost_in", "gpu", "count", "expected"),
    [
        ("Llama 8B", "qlora", (), RTX_4090, 1, ("export", "bfloat16", False, 1)),
        ("Llama 8B", "qlora", (), T4, 1, ("base", "float16", True, 1)),
        ("Llama 8B", "qlora", (), T4, 2, ("export", "float16", False, 2)),
        ("gpt-oss-20b", "qlora", (), RTX_4090, 1, ("base", "bfloat16", True, 1)),
        ("Qwen3 32B", "qlora", (), RTX_4090, 1, ("base", "bfloat16", True, 1)),
        ("Llama 70B", "lora", (), H100, 8, ("export", "bfloat16", False, 2)),
        ("Llama 8B", "lora", ("bf16",), H100, 1, ("export", "float16", False, 1)),
        ("Llama 8B", "lora", ("bf16", "fp16"), H100, 1, ("export", "float32", False, 1)),
        ("Llama 8B", "lora", ("bf16", "fp16"), RTX_4090, 2, ("base", "bfloat16", False, 1)),
        ("Llama 8B", "lora", ("bf16", "fp16"), T4, 2, ("base", "float16", False, 2)),
        ("Llama 8B", "lora", (), None, 1, ("export", "auto", False, 1)),
        ("Llama 8B", "lora", ("bf16",), None, 1, ("export", "float16", False, 1)),
    ],
)
def test_a_run_gets_the_first_form_that_fits_and_its_base_the_same_precision(
    tmp_path: Path, name: str, method: str, lost_in: tuple[str, ...], gpu: Gpu | None, count: int, expected: object
) -> None:
    base, run = fit(describe_run(tmp_path, name, method, lost_in), gpu, count)
    assert (Path(run.model).name, run.dtype, run.load_in_4bit, run.engine.get("tensor_parallel_size", 1)) == expected
    assert bool(run.adapter) == (run.model == base.model)
    assert (base.dtype, base.load_in_4bit, base.adapter) == (run.dtype, run.load_in_4bit, None)


def test_a_model_that_cannot_fit_is_refused_with_advice_that_works(tmp_path: Path) -> None:
    models = describe_run(tmp_path, "Llama 8B", "lora")[1:]
    with pytest.raises(ModelError, match="load_in_4bit=true") as raised:
        fit(models, T4)
    assert raised.value.where == "run"
    assert fit(models, T4, load_in_4bit=True)[0].adapter == models[0].adapter
    with pytest.raises(ModelError, match="raylm serve"):
        fit(models, T4, 2, can_split=False)


@pytest.mark.parametrize(
    ("gpu", "count", "in_process", "expected"),
    [(T4, 1, True, True), (RTX_4090, 1, True, False), (H100, 1, False, False), (RTX_4090, 2, False, True)],
)
def test_two_models_need_room_on_one_device_or_their_own_gpus(
    tmp_path: Path, gpu: Gpu, count: int, in_process: bool, expected: bool
) -> None:
    configs = fit(describe_run(tmp_path, "Llama 8B", "qlora"), gpu, count)
    assert can_load_together(configs, Hardware(gpu, (count,), (count,)), uses_ray=not in_process) == expected


def test_asking_for_vllm_does_not_load_an_fp32_export_that_cannot_fit(tmp_path: Path) -> None:
    run = describe_run(tmp_path, "Llama 8B", "lora", ("bf16", "fp16"))[1]
    (fitted,) = fit([run], RTX_4090, backend="vllm")
    assert (fitted.adapter, fitted.dtype) == (run.adapter, "bfloat16")


def test_an_earlier_stage_is_quantized_as_the_later_one_saw_it(tmp_path: Path) -> None:
    first = describe_run(tmp_path, "Llama 8B", "lora")[1]
    export = write_model(tmp_path / "second", MODELS["Llama 8B"], 15)
    old, new = fit([first, ResolvedModel("second", export, first.adapter, first.weights, is_qlora=True)], T4)
    assert (old.model, old.adapter, old.load_in_4bit) == (new.model, None, True)


def test_vllm_gets_no_4bit_files_in_fp32(tmp_path: Path) -> None:
    for quantization, dtype in (({"quantization_config": {"quant_method": "awq"}}, "bfloat16"), ({}, "float32")):
        model = write_model(tmp_path, MODELS["Llama 8B"] | quantization, 1)
        config = InferenceConfig(model=model, dtype="float32", use_gpu=False)
        assert fit_to_vllm([config], Hardware(), may_change_dtype=True)[0].dtype == dtype


def test_a_real_qlora_run_chats_with_its_rope_in_less_memory_than_its_export(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = tmp_path / "run"
    in_process.train(configure_sft(tiny_model_dir, run), ["method=qlora", "model.rope={type: linear, factor: 2}"])
    room = 0.9 * (tiny_model_dir / "model.safetensors").stat().st_size
    monkeypatch.setattr("raylm.inference.fit.read_free_host_bytes", lambda: room)
    for name in (run, run / "adapter"):
        (plan,) = plan_engines([InferenceConfig(model=str(name), dtype="float32")], GenerationLoad())
        assert (plan.config.load_in_4bit, plan.config.rope.factor) == (True, 2)
    assert locate_models(EvaluateConfig(model=str(run)))[0].config.rope.factor == 2
    raylm.chat(run, "Q" * 300, max_tokens=2, dtype="float32")
    with pytest.raises(ModelError):
        raylm.chat(run, "hello", load_in_4bit=False, dtype="float32")
