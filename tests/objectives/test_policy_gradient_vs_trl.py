"""Losses and gradients against TRL's GRPOTrainer, with an engine whose probabilities differ from the trainer's."""

from pathlib import Path

import pyarrow as pa
import pytest
import torch
from transformers import AutoModelForCausalLM

from raylm.data.batching.micro_batches import PackingOptions
from raylm.rollouts.batches import build_step_batches
from raylm.rollouts.collector import ROLLOUT_SCHEMA
from tests.trainer.support import CPU, load_module, make_config

pytestmark = pytest.mark.integration

PROMPTS = torch.tensor([[5, 6, 7]] * 4)
COMPLETIONS = torch.arange(10, 34).view(4, 6)
MASK = torch.arange(6) < torch.tensor([[2], [6], [3], [5]])
REWARDS = torch.tensor([1.0, 0.0, 0.25, 2.0])
TRL_SETTINGS = {
    "grpo": {},
    "dr_grpo": {"loss_type": "dr_grpo"},
    "dapo": {"epsilon_high": 0.28},
    "gspo": {"loss_type": "grpo", "importance_sampling_level": "sequence", "epsilon": 3e-4, "epsilon_high": 4e-4},
    "cispo": {"loss_type": "cispo", "epsilon_high": 5.0},
}


@pytest.mark.parametrize("is_on_policy", [True, False])
@pytest.mark.parametrize("name", TRL_SETTINGS)
def test_a_step_matches_trl(name: str, is_on_policy: bool, tiny_model_dir: Path, tmp_path: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir).train()
    logits = model(torch.cat([PROMPTS, COMPLETIONS], 1)).logits[:, 2:-1].detach()
    log_probs = logits.log_softmax(-1).gather(2, COMPLETIONS[..., None])[..., 0]
    mismatch = torch.randn(4, 6, generator=torch.Generator().manual_seed(0)) / 2
    mismatch[0, 0] = 2  # beyond the cap
    sampled = log_probs - mismatch
    expected = compute_trl_loss(name, model, log_probs if is_on_policy else sampled, sampled, tmp_path)
    expected.backward()

    rows = [
        {
            "step": 1,
            "group": 0,
            "sample": index,
            "prompt_ids": PROMPTS[index].tolist(),
            "completion_ids": COMPLETIONS[index, mask].tolist(),
            "log_probs": sampled[index, mask].tolist(),
            "weights_steps": [1 if is_on_policy else 0] * int(mask.sum()),
            "is_truncated": False,
            "reward": REWARDS[index].item(),
        }
        for index, mask in enumerate(MASK)
    ]
    config = make_config(tiny_model_dir, tmp_path, f"objective={name}", "rewards=a.py:f", "max_tokens=6")
    options = PackingOptions(64, shares_prefixes=False, world_size=1)
    [batch] = build_step_batches(pa.Table.from_pylist(rows, ROLLOUT_SCHEMA), 1, config, options, rank=0)
    module = load_module(config, CPU, "fp32")
    loss, clip_ratio, *_ = module(batch.to(CPU)) / batch.loss_tokens
    loss.backward()

    assert (clip_ratio == 0) == is_on_policy
    torch.testing.assert_close(loss, expected, rtol=1e-3, atol=1e-4, check_dtype=False)
    for ours, theirs in zip(module.parameters(), model.parameters(), strict=True):
        torch.testing.assert_close(ours.grad, theirs.grad, rtol=1e-3, atol=1e-4)


def compute_trl_loss(
    name: str, model: torch.nn.Module, old_log_probs: torch.Tensor, sampled_log_probs: torch.Tensor, folder: Path
) -> torch.Tensor:
    """Returns TRL's loss, given what its generation step would pass on in `token_truncate` mode."""
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    settings = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "max_completion_length": 6}
    arguments = GRPOConfig(str(folder), report_to="none", **settings, **TRL_SETTINGS[name])
    trainer = GRPOTrainer(model, lambda **_: [], arguments, Dataset.from_dict({"prompt": ["unused"]}))
    trainer.use_vllm = True
    trainer.current_gradient_accumulation_steps = 1
    mismatch = (old_log_probs - sampled_log_probs).exp()
    inputs = {
        "prompt_ids": PROMPTS,
        "prompt_mask": torch.ones_like(PROMPTS),
        "completion_ids": COMPLETIONS,
        "completion_mask": MASK.long(),
        "advantages": (REWARDS - REWARDS.mean()) / (1 if name == "dr_grpo" else REWARDS.std() + 1e-4),
        "old_per_token_logps": old_log_probs,
        "importance_sampling_ratio": mismatch.clamp(max=arguments.vllm_importance_sampling_clip_max),
        "num_items_in_batch": MASK.sum(),
    }
    return trainer.compute_loss(model, inputs)
