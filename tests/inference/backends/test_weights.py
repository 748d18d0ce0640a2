"""A model that's loaded in 4 bits computes what it did during QLoRA training."""

from pathlib import Path

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.config.evaluation import EvaluateConfig
from raylm.config.inference import InferenceConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import collate
from raylm.evaluation.measuring.local_scorer import LocalScorer
from raylm.exporting.save import export_adapter
from raylm.inference.backends.weights import load_network
from raylm.objectives.build import make_module
from raylm.objectives.load import load_weights
from raylm.objectives.roles import make_policy_use
from tests.support.model_sizes import describe_text
from tests.support.tiny_model import build_tokenizer

CPU = torch.device("cpu")


@pytest.mark.parametrize(
    ("model_type", "setting"),
    [("llama", "lora.rank=4"), ("llama", "lora.modules_to_save=[down_proj]"), ("mixtral", "lora.rank=4")],
)
@torch.no_grad()
def test_generating_and_scoring_use_trainings_weights(model_type: str, setting: str, tmp_path: Path) -> None:
    torch.manual_seed(0)
    base = str(tmp_path / "base")
    tokenizer = build_tokenizer()
    tokenizer.save_pretrained(base)
    sizes = describe_text(len(tokenizer), 64, 64, 1, 2, 2, 32)
    hf_config = AutoConfig.for_model(model_type, **sizes, initializer_range=0.1)
    AutoModelForCausalLM.from_config(hf_config, dtype=torch.bfloat16).save_pretrained(base)
    run = load_config(TrainConfig, {"model": base, "data.train": "unused", "method": "qlora"}, [setting])
    trained = make_module(load_weights(make_policy_use(run), CPU, "fp32"), run, CPU, "fp32").eval()
    for weight in trained.parameters():
        if weight.requires_grad:
            weight.normal_(std=0.05)
    export_adapter(trained.model, tokenizer, tmp_path / "adapter", [])
    ids = torch.arange(10, 30)
    batch = collate([ids.numpy()], [(ids > 0).numpy()])
    expected = float(trained(batch)[0])

    def measure(**settings: object) -> list[float]:
        config = InferenceConfig.model_validate({"model": base, "adapter": str(tmp_path / "adapter"), **settings})
        loss = load_network(config, CPU, tokenizer)(ids[None], labels=ids[None]).loss
        scorer = LocalScorer(EvaluateConfig(model=base), [])
        scorer.load(config, needs_chat=False)
        return [float(loss) * (len(ids) - 1), float(scorer._module(batch)[0])]

    assert measure(load_in_4bit=True, dtype="float32") == pytest.approx([expected] * 2, abs=2e-3)
    assert all(abs(loss - expected) > 2e-2 for loss in measure(dtype="float32"))
