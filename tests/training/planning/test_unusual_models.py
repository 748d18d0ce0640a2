"""Plans for models that can't be traced, or whose blocks share weights."""

from pathlib import Path

import pytest

import raylm
from raylm.models.attention.switch import get_attention
from raylm.training.planning.estimator import MemoryEstimator
from raylm.training.planning.layout import check_memory
from raylm.utils.display import warn_once
from tests.data.support import write_rows
from tests.support.architectures import save_tiny_model
from tests.support.machines import RTX_4090, describe_machines, describe_run, describe_workload
from tests.trainer.support import make_config

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("method", "strategy"), [("lora", "ddp"), ("full", "deepspeed")])
def test_a_run_without_a_trace_gets_a_layout_and_one_warning(
    tmp_path: Path, method: str, strategy: str, caplog: pytest.LogCaptureFixture
) -> None:
    model = {"model_type": "gpt2", "n_embd": 6144, "n_head": 48, "n_layer": 3, "max_position_embeddings": 1024}
    model["pad_token_id"] = 0  # GPT-2 then looks for it in the input, which has no values
    config = describe_run(model, tmp_path, f"method={method}")
    warn_once.cache_clear()
    for _ in range(2):  # as for a sweep's sample trials
        estimate = check_memory(config, describe_workload(config), describe_machines(RTX_4090, 8))
    assert (estimate.layout.num_workers, estimate.config.strategy) == (8, strategy)
    assert estimate.config.training.micro_batch_tokens == 1024
    assert caplog.messages.count(estimate.caveat) == 1


@pytest.mark.parametrize("has_teacher", [False, True])
def test_a_plan_without_a_trace_says_so(tmp_path: Path, has_teacher: bool) -> None:
    model = save_tiny_model("gpt2", tmp_path / "model")
    file = write_rows(tmp_path / "rows.jsonl", [{"input_ids": [5 + number] * 20} for number in range(8)])
    settings = [f"data.train={file}", "cluster.use_gpu=true"]
    if has_teacher:
        settings += ["objective.name=distill", f"objective.teacher={model}"]
    plan = raylm.plan(make_config(model, tmp_path / "run", *settings), memory_gib=80)
    assert (plan.chosen.activations, plan.gradient_checkpointing) == (0, True)
    assert str(plan).count(plan.caveat) == 1


def test_sparse_attention_is_planned_without_sdpa(tmp_path: Path) -> None:
    config = describe_run({"model_type": "hy_v4", "num_hidden_layers": 2}, tmp_path, "gradient_checkpointing=false")
    assert get_attention(MemoryEstimator(config, "bf16").module.model) == "eager"


def test_weights_that_blocks_share_count_once(tmp_path: Path) -> None:
    model = {"model_type": "zamba2", "num_hidden_layers": 4, "layers_block_type": ["hybrid"] * 4}
    config = describe_run(model, tmp_path, "method=full", "strategy=single", "gradient_checkpointing=false")
    memory = MemoryEstimator(config, "fp32").estimate(config, None, tokens=1024, accumulated=False, on_gpu=True)
    assert memory.peak == memory.weights + memory.gradients + memory.optimizer
