"""Which adapters a 16-bit engine gets unmerged, and what a real bf16 engine samples with them."""

from contextlib import closing
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, GPT2Config

from raylm.rollouts.adapter_sync import find_servable_adapter
from raylm.rollouts.engine import PolicyWeights, Prompt, Rollout, RolloutRequest
from raylm.rollouts.pool import EnginePool, start_engines
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import Rows, make_config, read_checkpoint, run_in_process

ONLINE = ("method=lora", "objective=grpo", "rewards=unused.py:reward", "max_tokens=8")


@pytest.mark.parametrize(
    ("setting", "rank"),
    [
        ("lora.rank=4", 4),
        ("lora.rank_pattern={q_proj: 24}", 24),
        ("lora.use_dora=true", None),
        ("lora.modules_to_save=[norm]", None),
        ("lora.trainable_token_indices=[5]", None),
        ("lora.rank=513", None),
    ],
)
def test_only_adapters_that_vllm_serves_stay_unmerged(
    setting: str, rank: int | None, tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = make_config(tiny_model_dir, tmp_path, *ONLINE, setting)
    adapter = find_servable_adapter(config, str(tiny_model_dir), use_gpu=True)
    assert (adapter and adapter.rank) == rank
    assert ("rollout.engine.dtype" in caplog.text) == (rank is None)


def test_an_architecture_without_lora_in_vllm_is_merged(tmp_path: Path) -> None:
    GPT2Config(architectures=["GPT2LMHeadModel"]).save_pretrained(tmp_path)
    assert find_servable_adapter(make_config(tmp_path, tmp_path, *ONLINE), str(tmp_path), use_gpu=True) is None


@torch.no_grad()
def measure_difference(rollouts: list[Rollout], base: Path, checkpoint: Path) -> float:
    """Returns the mean difference in nats from the model with a checkpoint's adapter, merged by hand in fp32."""
    model = AutoModelForCausalLM.from_pretrained(base)
    state = read_checkpoint(checkpoint)
    for name, module in model.named_modules():
        if name.endswith("_proj"):
            a, b = (state[f"model/base_model.model.{name}.lora_{side}.default.weight"] for side in "AB")
            module.weight += 2 * b @ a
    differences = []
    for rollout in rollouts:
        [tokens] = rollout.sequences
        logits = model(torch.tensor([tokens.prompt_ids + tokens.token_ids])).logits[0, len(tokens.prompt_ids) - 1 : -1]
        losses = torch.nn.functional.cross_entropy(logits, torch.tensor(tokens.token_ids), reduction="none")
        differences.append(losses + torch.tensor(tokens.log_probs))
    return torch.cat(differences).abs().mean().item()


@pytest.mark.slow
@pytest.mark.needs_vllm
@pytest.mark.usefixtures("ray_cluster", "bf16_rollouts")
def test_a_bf16_engine_samples_from_each_version_of_the_adapter(tmp_path: Path) -> None:
    """The prompt is longer than a block of the prefix cache, so a stale prefix would show."""
    import ray

    base = build_tiny_model(tmp_path / "base", hidden_size=128)
    steps = ("max_steps=2", "schedule=constant", "checkpoint.interval_steps=1", "checkpoint.keep_last=2")
    run_in_process(make_config(base, tmp_path / "run", "method=lora", *steps), Rows())
    first, second = (PolicyWeights(step, tmp_path / f"run/checkpoints/step-{step:08d}") for step in (1, 2))
    config = make_config(base, tmp_path / "run", *ONLINE, "rollout.engine.dtype=bfloat16")
    request = RolloutRequest(Prompt(list(range(5, 39)), "{}"), "key", 8)

    [actor] = start_engines(config, use_gpu=False, gpu_fraction=1.0, send=lambda event: None)
    with closing(EnginePool([actor])) as engines:
        assert engines.start() == torch.bfloat16
        for weights, other in ((first, second), (second, first)):
            [(_, rollouts)] = engines.generate(weights, [request])
            assert {step for rollout in rollouts for step in rollout.sequences[0].weights_steps} == {weights.step}
            assert measure_difference(rollouts, base, weights.folder) < 0.05
            assert measure_difference(rollouts, base, other.folder) > 0.15
        [(_, halves)] = EnginePool([actor, actor]).generate(second, [request])
        first_tokens = [[rollout.sequences[0].token_ids[0] for rollout in group] for group in (rollouts, halves)]
        assert sum(a == b for a, b in zip(*first_tokens, strict=True)) >= 6, "a split group keeps its seeds"
        loaded = actor.__ray_call__.remote(lambda engine: [version.step for version in engine._adapters._versions])
        assert ray.get(loaded) == [2]
