"""Every language model type in the installed Transformers either trains correctly or is refused before step 1.

Each is shrunk, trained with LoRA as `raylm train` does it, and compared with Transformers and PEFT.
"""

import random
import re
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from transformers import AutoConfig, AutoTokenizer
from transformers.models.auto import modeling_auto

from raylm.errors import RaylmError
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from tests.support.architectures import get_auto_class, save_tiny_model
from tests.support.conversations import write_conversations
from tests.support.in_process import train

DOCS = (Path(__file__).parents[2] / "docs" / "models.md").read_text(encoding="utf-8")
_RNG = random.Random(0)
PAIRS = [
    ("PQ" * 8 + str(length), "".join(_RNG.choices("bcdfgjkmpqvxzBCDFG0123456789", k=length))) for length in (8, 130, 25)
]
"""The prompts share a prefix, and one response is longer than a sliding window."""


def _read_documented(label: str) -> set[str]:
    """Returns the model types in the list items of docs/models.md that start with a label."""
    items = re.findall(rf"^- \*\*{label}.*(?:\n  .*)*", DOCS, re.MULTILINE)
    return set(re.findall(r"`(\S+)`", " ".join(items)))


REFUSED = _read_documented("Refused")
LISTED = {*modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, *modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES}
NOT_DECODER_ONLY = {
    *modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES,
    *modeling_auto.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES,
    *("florence2", "musicgen", "musicgen_melody", "pix2struct", "pp_formulanet", "udop", "whisper"),
    "vision-encoder-decoder",
}
TRAINED = sorted(LISTED - NOT_DECODER_ONLY - REFUSED - _read_documented("Not tested"))


class FirstStep(Callback):
    """Saves the initial weights with the first step's loss and gradient norm."""

    def start(self, run: Run) -> None:
        trainable = run.strategy.module.named_trainable_parameters()
        self._weights = {name: weight.detach().clone() for name, weight in trainable}

    def after_step(self, run: Run, result: StepResult) -> None:
        if result.step == 1:
            torch.save((self._weights, result.loss, result.grad_norm), Path(run.config.model.path).parent / "first.pt")


def _train(model: Path) -> Path:
    data = write_conversations(model.parent / "rows.json", PAIRS)
    run_dir = model.parent / "run"
    settings = [f"data={data}", f"output={run_dir}", "max_steps=2", "global_batch_size=3", "learning_rate=0.003"]
    train({"model": {"path": str(model)}}, [*settings, "precision=fp32"], callbacks=[FirstStep()])
    return run_dir


def _load(folder: Path) -> Any:
    model, report = get_auto_class(AutoConfig.from_pretrained(folder)).from_pretrained(
        folder, dtype=torch.float32, attn_implementation="eager", output_loading_info=True
    )
    assert not report["missing_keys"]
    return model


def _compute_loss(model: Any, tokenizer: Any) -> torch.Tensor:
    """Returns the mean loss over the responses, from the model's own logits for one row at a time."""
    losses = []
    for prompt, response in PAIRS:
        messages = [{"role": "user", "content": prompt}, {"role": "assistant", "content": response}]
        start = len(tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True)["input_ids"])
        ids = torch.tensor([tokenizer.apply_chat_template(messages)["input_ids"][:-1]])  # without the last newline
        logits = model(input_ids=ids, attention_mask=torch.ones_like(ids), use_cache=False).logits[0]
        losses.append(torch.nn.functional.cross_entropy(logits[start - 1 : -1], ids[0, start:], reduction="none"))
    return torch.cat(losses).mean()


@pytest.mark.slow
@pytest.mark.parametrize("model_type", TRAINED)
def test_the_loss_gradient_and_export_are_right(model_type: str, tmp_path: Path) -> None:
    model = save_tiny_model(model_type, tmp_path / "model")
    run_dir = _train(model)
    initial_weights, loss, grad_norm = torch.load(tmp_path / "first.pt")
    tokenizer = AutoTokenizer.from_pretrained(model)
    adapted = PeftModel.from_pretrained(_load(model), run_dir / "adapter", is_trainable=True).eval()
    with torch.no_grad():
        trained_loss = _compute_loss(adapted, tokenizer).item()
        exported_loss = _compute_loss(_load(run_dir / "export"), tokenizer).item()
        for name, weight in initial_weights.items():
            adapted.get_parameter(name).copy_(weight)
    expected = _compute_loss(adapted.train(), tokenizer)
    expected.backward()
    gradients = [weight.grad for weight in adapted.parameters() if weight.grad is not None]
    assert loss == pytest.approx(expected.item(), rel=1e-4)
    assert grad_norm == pytest.approx(torch.nn.utils.get_total_norm(gradients).item(), rel=1e-4)
    assert abs(exported_loss - trained_loss) < 0.03 * (loss - trained_loss)  # rounding can change a token's experts


@pytest.mark.slow
@pytest.mark.parametrize("model_type", sorted(REFUSED))
def test_the_exceptions_are_refused_before_the_first_step(model_type: str, tmp_path: Path) -> None:
    model = save_tiny_model(model_type, tmp_path / "model")
    with pytest.raises(RaylmError) as raised:
        _train(model)
    assert raised.value.where == str(model)
    assert not (tmp_path / "first.pt").exists()


@pytest.mark.slow
def test_the_guide_gives_the_count() -> None:
    assert f"{len(TRAINED)} model types" in DOCS
