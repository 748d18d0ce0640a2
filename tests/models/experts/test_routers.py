"""Comparisons of two passes use the same experts, so rounding raises no alarm, and faults still do."""

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from transformers import AutoModelForCausalLM

from raylm.config.trainer import TrainerConfig
from raylm.data.batching.batch import collate
from raylm.errors import ModelError
from raylm.models.attention import packed
from raylm.models.experts.routers import ExpertChoices, find_routers
from raylm.models.gradient_checkpointing import enable_checkpointing
from raylm.objectives.module import LossModule
from tests.models.experts.support import SETTINGS
from tests.support.families import BATCH, CPU, EXPERTS, IDS, build_config, build_random_model
from tests.support.gradient_check import CHECK, CHECKPOINTING, SHARDED, run_check, train_checked
from tests.support.gradient_faults import AGREE, FAULTS, plant_fault
from tests.support.probe import start_probe
from tests.support.ranks import Ranks
from tests.trainer.support import make_config

DEEP = {"num_hidden_layers": 8, "num_local_experts": 8, "num_experts_per_tok": 2, "initializer_range": 0.1}
BF16 = "training.precision=bf16"
METHODS = (["training.method=full"], ["training.method=lora"], ["training.method=lora", "lora.expert_rank=2"])
"""Trained experts, frozen ones, and frozen ones with adapters."""


def _build_deep_model(seed: int, **changes: Any) -> Any:
    """Returns a Mixtral with 8 layers."""
    attention = packed.resolve_attention("segments", CPU)
    torch.manual_seed(seed)
    config = build_config("mixtral", DEEP | {"hidden_size": 64, "head_dim": 16, "vocab_size": 320} | changes)
    return AutoModelForCausalLM.from_config(config, attn_implementation=attention).eval()


def _make_scores_close(model: Any, spread: float) -> Any:
    """Makes the scores of a token differ only by a fraction `spread`, so that rounding chooses its experts."""
    for router in find_routers(model):
        router.weight.data = router.weight.data[:1] + spread * router.weight.data
    return model


@pytest.mark.parametrize(
    "family",
    [
        "deepseek_v3",
        "llama4_text",
        *(
            pytest.param(family, marks=pytest.mark.integration)
            for family in ("mixtral", "qwen3_moe", "gpt_oss", "gemma4_text", "granitemoe", "glm4_moe", "minimax_m2")
        ),
    ],
)
def test_tokens_keep_their_experts_in_another_batch_and_in_the_recomputation(family: str) -> None:
    """The scores are almost 0. Their negation gives each token other experts, and hardly changes their weights."""
    model = build_random_model(family, SETTINGS[family])
    enable_checkpointing(model, TrainerConfig(gradient_checkpointing=True))
    module = LossModule(model).train()
    assert len(set(map(type, find_routers(model)))) == 1, "each block would be compiled separately"
    weights = [
        parameter
        for router in find_routers(model)
        for name, parameter in router.named_parameters()
        if name.endswith(("weight", "bias"))
    ]

    def compute_gradient() -> torch.Tensor:
        return torch.cat([gradient.flatten() for gradient in torch.autograd.grad(module(BATCH)[0], weights)])

    for weight in weights:
        weight.data *= 1e-5
    expected = compute_gradient()
    choices = ExpertChoices()
    with module.reuse_experts(choices), torch.no_grad():
        for ids in reversed(IDS):
            module(collate([ids], [ids >= 0]))
    for weight in weights:
        weight.data.neg_()
    with module.reuse_experts(choices):
        assert (compute_gradient() - expected).norm() < 0.01 * expected.norm()
    assert (compute_gradient() - expected).norm() > 0.3 * expected.norm()


def _mark_seeds(*fast: int) -> list[Any]:
    return [seed if seed in fast else pytest.param(seed, marks=pytest.mark.slow) for seed in range(3)]


@pytest.mark.parametrize("seed", _mark_seeds(0, 1))
def test_the_check_of_outputs_raises_no_alarm_in_bf16(seed: int) -> None:
    """Without the same experts, the seeds of the fast suite raise one."""
    module = LossModule(_build_deep_model(seed))
    start_probe(module, "bf16").check_attention(packing=True)


@pytest.mark.parametrize("seed", _mark_seeds(0))
def test_the_check_of_outputs_finds_an_ignored_window(seed: int) -> None:
    attend = packed.segments_attention

    def ignore_window(*arguments: Any, **options: Any) -> Any:
        return attend(*arguments, **options | {"sliding_window": None})

    with mock.patch.object(packed, "segments_attention", ignore_window):
        module = LossModule(_build_deep_model(seed, sliding_window=16))
        with pytest.raises(ModelError, match=r"wrong outputs.*Set attention=sdpa"):
            start_probe(module, "bf16").check_attention(packing=True)


def test_prompts_are_shared_although_rounding_chooses_the_experts() -> None:
    """The CPU rounds both ways alike, so noise stands for the other kernels of a GPU."""
    model = _make_scores_close(build_random_model("mixtral", EXPERTS | {"initializer_range": 0.2}), 1e-7)
    model.get_input_embeddings().register_forward_hook(lambda *call: call[-1] * (1 + 1e-6 * torch.randn_like(call[-1])))
    module = LossModule(model)
    assert start_probe(module).can_share_prefixes()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(METHODS)))
def test_the_check_of_gradients_raises_no_alarm_in_bf16(seed: int, tmp_path: Path) -> None:
    _build_deep_model(seed).bfloat16().save_pretrained(tmp_path / "model")
    settings = [CHECK, BF16, "model.attention=segments", "data.max_seq_len=256", *METHODS[seed]]
    [message] = run_check(tmp_path / "model", tmp_path / "run", *settings)
    assert message.startswith(AGREE)


@pytest.fixture(scope="module")
def undecided_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model in which bf16 chooses the experts of most tokens."""
    folder = tmp_path_factory.mktemp("undecided")
    _make_scores_close(_build_deep_model(0, num_hidden_layers=3), 0.01).save_pretrained(folder)
    return folder


def test_the_check_of_gradients_has_a_result_although_rounding_chooses_the_experts(
    undecided_model: Path, tmp_path: Path
) -> None:
    [message] = run_check(undecided_model, tmp_path, CHECK, BF16, CHECKPOINTING, "model.attention=segments")
    assert message.startswith(AGREE)


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_the_check_of_gradients_finds_faults(fault: str, undecided_model: Path, tmp_path: Path) -> None:
    with plant_fault(fault, "segments"), pytest.raises(ModelError, match="differs by"):
        run_check(undecided_model, tmp_path, CHECK, BF16)


@pytest.mark.integration
def test_the_check_of_gradients_finds_an_ignored_window(tmp_path: Path) -> None:
    model = _build_deep_model(0, num_hidden_layers=3, sliding_window=16)
    _make_scores_close(model, 0.01).save_pretrained(tmp_path / "model")
    [message] = run_check(tmp_path / "model", tmp_path / "right", CHECK, BF16)
    assert message.startswith(AGREE)
    with plant_fault("window", "segments"), pytest.raises(ModelError, match="differs by"):
        run_check(tmp_path / "model", tmp_path / "wrong", CHECK, BF16)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", SHARDED)
def test_the_check_of_gradients_passes_with_two_ranks(
    strategy: str, pool: Ranks, undecided_model: Path, tmp_path: Path
) -> None:
    settings = [*SHARDED[strategy], "cluster.num_workers=2", "training.max_steps=1", CHECK, BF16, CHECKPOINTING]
    config = make_config(undecided_model, tmp_path, *settings, "model.attention=segments")
    for [message] in pool.run(2, train_checked, config):
        assert message.startswith(AGREE)
