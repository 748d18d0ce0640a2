"""Fast layers differ from the code of Transformers and PEFT only in rounding."""

import copy
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode
from transformers.models.gemma4.modeling_gemma4 import Gemma4RMSNorm
from transformers.models.llama.modeling_llama import LlamaRMSNorm
from transformers.models.qwen4_exp.modeling_qwen4_exp import Qwen4ExpTextRMSNorm

from raylm.config.trainer import LoraConfig
from raylm.models.experts.routers import ExpertChoices
from raylm.models.fast_layers import FastLayer, use_fast_layers
from raylm.models.fast_lora import use_fast_lora
from raylm.models.lora.apply import add_lora
from raylm.models.structure import unwrap_model
from raylm.objectives.gradients import ComputePath, follow_path
from raylm.objectives.module import LossModule
from raylm.runs.run_dir import RunDir
from raylm.training.data.datasets import make_reference_caches
from raylm.training.data.workload import MicroBatchShape
from raylm.training.planning.estimator import build_meta_module
from raylm.training.planning.trace import trace_micro_batch
from raylm.utils.device import autocast
from tests.support.families import BATCH, FAMILIES, build_random_model
from tests.trainer.support import CPU, load_module, make_config

pytestmark = pytest.mark.integration

LORA = "training.method=lora"
PLAIN = "training.fast_layers=false"


def _randomize_adapters(model: nn.Module) -> None:
    torch.manual_seed(0)
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            parameter.data.normal_(std=0.05)


def _load(model: Path, *settings: str, precision: str = "bf16") -> LossModule:
    module = load_module(make_config(model, Path("unused"), *settings), CPU, precision).train()
    _randomize_adapters(module)
    return module


def _compute_gradients(module: LossModule, precision: str = "bf16") -> Tensor:
    module.zero_grad()
    torch.manual_seed(0)
    with autocast(precision, CPU):
        loss = module(BATCH)[0]
    loss.backward()
    return torch.cat([parameter.grad.flatten() for parameter in module.parameters() if parameter.grad is not None])


def _measure_error(actual: Tensor, expected: Tensor) -> float:
    return float((actual - expected).norm() / expected.norm())


def _list_fast_layers(model: nn.Module) -> list[str]:
    return [name for name, layer in model.named_modules() if isinstance(layer, FastLayer)]


@pytest.mark.parametrize("family", FAMILIES)
def test_gradients_stay_close_to_fp32(family: str) -> None:
    model = build_random_model(family, FAMILIES[family].settings | {"initializer_range": 0.1})
    module = LossModule(add_lora(model, LoraConfig(), seed=0)).eval().requires_grad_()
    _randomize_adapters(module)
    with module.reuse_experts(ExpertChoices()):
        exact = _compute_gradients(module, "fp32")
        plain = _compute_gradients(module)
        use_fast_lora(model)
        use_fast_layers(model)
        fast = _compute_gradients(module)
    assert _measure_error(fast, exact) < 2 * _measure_error(plain, exact)
    has_rms_norm = family not in ("cohere2", "gpt_neox", "opt")
    assert any(name.endswith("norm") for name in _list_fast_layers(model)) == has_rms_norm


@pytest.mark.parametrize(
    ("precision", "settings"),
    [
        ("bf16", [LORA, "lora.dropout=0.5", "lora.use_rslora=true", "training.gradient_checkpointing=true"]),
        ("bf16", [LORA, "lora.dropout=0.5", "lora.alpha=7"]),
        ("bf16", [LORA, "lora.use_dora=true"]),
        ("bf16", [LORA, "lora.modules_to_save=[input_layernorm]"]),
        ("bf16", ["training.method=qlora"]),
        ("fp16", [LORA]),
        ("fp32", [LORA, "lora.alpha=7"]),
    ],
    ids=["recomputed", "dropout", "dora", "trained norm", "qlora", "fp16", "fp32"],
)
def test_the_setting_changes_only_rounding(precision: str, settings: list[str], tiny_model_dir: Path) -> None:
    fast = _compute_gradients(_load(tiny_model_dir, *settings, precision=precision), precision)
    plain = _compute_gradients(_load(tiny_model_dir, *settings, PLAIN, precision=precision), precision)
    assert 0 < _measure_error(fast, plain) < {"bf16": 0.04, "fp16": 0.005, "fp32": 1e-5}[precision]


@pytest.mark.parametrize("precision", ["bf16", "fp32"])
def test_the_gradient_checks_reference_runs_the_original_code(precision: str, tiny_model_dir: Path) -> None:
    results = []
    for settings in ([], [PLAIN]):
        module = _load(tiny_model_dir, LORA, "lora.alpha=7", *settings, precision=precision)
        with follow_path(module, ComputePath(), label_smoothing=0, epsilon=0):
            results.append(_compute_gradients(module, precision))
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.parametrize(("settings", "num_outputs"), [([], 2), ([PLAIN], 4)])
def test_a_lora_layer_allocates_half_as_much(settings: list[str], num_outputs: int, tiny_model_dir: Path) -> None:
    module = _load(tiny_model_dir, LORA, "lora.rank=1", *settings, precision="fp32")
    layer = unwrap_model(module.model).model.layers[0].mlp.up_proj
    states = torch.ones(1, 8, layer.in_features)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as profile:
        output = layer(states)
    allocated = sum(max(0, event.self_cpu_memory_usage) for event in profile.events())
    assert allocated // output.nbytes == num_outputs


class Operations(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        self.counts[operator.overloadpacket.__name__] += 1
        return operator(*args, **(kwargs or {}))


def test_an_adapter_adds_only_matmuls_and_one_sum_and_its_modules_are_called(tiny_model_dir: Path) -> None:
    counts = []
    for targets in ("[q_proj]", "[q_proj,up_proj]"):
        module = _load(tiny_model_dir, LORA, f"lora.target_modules={targets}")
        called = set()
        for name, layer in module.named_modules():
            layer.register_forward_hook(lambda *_, name=name, called=called: called.add(name))
        with Operations() as operations:
            _compute_gradients(module)
        counts.append(operations.counts)
        assert {name.rpartition(".")[0] for name, weight in module.named_parameters() if "_proj" in name} <= called
    added = counts[1] - counts[0]
    kernels = {name: count for name, count in added.items() if not name.endswith(("t", "view", "empty_like", "detach"))}
    assert kernels == {"mm": 2 * 5, "addmm_": 2, "add": 2}  # in two blocks


def test_an_adapter_that_does_not_run_gets_no_gradient(tiny_model_dir: Path) -> None:
    module = _load(tiny_model_dir, LORA)
    mlp = unwrap_model(module.model).model.layers[0].mlp
    mlp.forward = lambda states: mlp.down_proj(mlp.up_proj(states))
    _compute_gradients(module)
    missing = {name for name, weight in module.named_parameters() if weight.requires_grad and weight.grad is None}
    assert {name.partition("layers.")[2].partition(".lora")[0] for name in missing} == {"0.mlp.gate_proj"}


def test_checkpointing_skips_each_blocks_last_matmul(tiny_model_dir: Path) -> None:
    flops = []
    for settings in ([], [PLAIN]):
        module = _load(tiny_model_dir, LORA, "lora.rank=4", "training.gradient_checkpointing=true", *settings)
        with FlopCounterMode(display=False) as counter:
            _compute_gradients(module)
        flops.append(counter.get_total_flops())
    # Each of the two blocks recomputes down_proj's B matrix instead of its frozen one.
    assert flops[1] - flops[0] == 2 * 2 * BATCH.num_tokens * (64 * 32 - 4 * 32)


@pytest.mark.parametrize(("family", "dtype"), [("llama", torch.bfloat16), ("olmo2", torch.float32)])
def test_rotary_tables_are_rounded_as_in_a_bf16_model(family: str, dtype: torch.dtype) -> None:
    model = build_random_model(family, {})
    arguments = (torch.ones(1, 2, 32), torch.tensor([[3, 100_001]]))
    expected = [table.to(dtype) for table in model.model.rotary_emb(*arguments)]
    use_fast_layers(model)
    with autocast("bf16", CPU):
        torch.testing.assert_close(model.model.rotary_emb(*arguments), expected, rtol=0, atol=0)


class CustomRMSNorm(LlamaRMSNorm):
    """Differs from its base class only for values that a test input wouldn't have."""

    def forward(self, hidden_states: Tensor) -> Tensor:
        """Clips the input first."""
        return super().forward(hidden_states.clamp(max=1000))


@pytest.mark.parametrize(
    "norm",
    [
        Qwen4ExpTextRMSNorm(32, group_size=8),
        Gemma4RMSNorm(32, with_scale=False),
        LlamaRMSNorm((4, 8)),
        CustomRMSNorm(32),
    ],
    ids=["grouped", "no weight", "weights per head", "custom code"],
)
def test_other_norms_keep_their_code(norm: nn.Module) -> None:
    model = build_random_model("llama", {"num_hidden_layers": 1})
    model.model.layers[0].input_layernorm = norm
    use_fast_layers(model)
    assert _list_fast_layers(model) == ["model.layers.0.post_attention_layernorm", "model.rotary_emb"]


@pytest.mark.parametrize(
    ("options", "change"),
    [
        ({"lora_bias": True}, lambda layer: None),
        ({}, lambda layer: layer.enable_adapters(False)),
        ({}, lambda layer: layer.merge()),
        ({}, lambda layer: layer.set_adapter("other")),
    ],
    ids=["bias", "disabled", "merged", "inactive"],
)
def test_other_adapters_keep_their_code(options: dict[str, bool], change: Callable[[Any], None]) -> None:
    plain = build_random_model("qwen2", {})
    peft.get_peft_model(plain, peft.LoraConfig(target_modules=["q_proj"], lora_alpha=20, **options))
    _randomize_adapters(plain)
    fast = copy.deepcopy(plain)
    use_fast_lora(fast)
    outputs = []
    for model in (plain, copy.deepcopy(fast)):  # a copy must not refer to the original's layers
        layer = model.model.layers[0].self_attn.q_proj
        change(layer)
        with autocast("bf16", CPU):
            outputs.append(layer(torch.ones(2, 32)))
    assert torch.equal(*outputs)


def test_a_vision_tower_keeps_its_norms_and_positions(published: Callable[[str], Path]) -> None:
    module, _ = build_meta_module(make_config(published("gemma4_e"), Path("unused")), "bf16")
    assert {name.split(".")[1] for name in _list_fast_layers(unwrap_model(module.model))} == {"language_model"}


def test_the_planner_traces_the_same_layers(tiny_model_dir: Path) -> None:
    activations = []
    for settings in ([LORA], [LORA, PLAIN]):
        module, _ = build_meta_module(make_config(tiny_model_dir, Path("unused"), *settings), "bf16")
        assert _list_fast_layers(module) == _list_fast_layers(_load(tiny_model_dir, *settings))
        traced = trace_micro_batch(
            module, MicroBatchShape(tokens=64, loss_tokens=64, seq_len=64), precision="bf16", accumulated=False
        )
        activations.append(traced.activations)
    # In each of the two blocks, five adapters share two bf16 inputs instead of keeping a copy each.
    assert activations[1] - activations[0] >= 2 * 3 * 64 * 32 * 2


def test_reference_log_probs_are_not_shared_between_roundings(tiny_model_dir: Path, tmp_path: Path) -> None:
    configs = [make_config(tiny_model_dir, tmp_path, "objective.name=dpo", *more) for more in ([], [PLAIN])]
    fast, plain = (make_reference_caches(config, RunDir(tmp_path), [None])[0].key for config in configs)
    assert fast != plain
