"""LoRA trains the embeddings beside its adapters, tied or not, and every form of the result is the trained model."""

from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel

import raylm
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, ModelError
from raylm.runs.metrics import read_metrics
from tests.support import in_process
from tests.support.published_models import build_published
from tests.support.ranks import Ranks, train_rank
from tests.support.stages import configure_sft
from tests.support.tiny_model import build_tiny_model, build_tokenizer
from tests.trainer.strategies.support import SEND_FP32
from tests.trainer.support import Rows, make_config

pytestmark = pytest.mark.integration

BOTH = ["embed_tokens", "lm_head"]
ROWS = Rows(count=8)
RATE = 0.5


def build_base(kind: str, folder: Path) -> Path:
    if kind == "gpt2":  # PEFT doesn't know that `wte` is an embedding
        tokenizer = build_tokenizer()
        torch.manual_seed(0)
        dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0)
        config = GPT2Config(vocab_size=len(tokenizer), n_embd=32, n_layer=2, n_head=2, **dropout)
        GPT2LMHeadModel(config).save_pretrained(folder)
        tokenizer.save_pretrained(folder)
        return folder
    if kind in ("tied", "untied"):
        return build_tiny_model(folder, tie_word_embeddings=kind == "tied")
    return build_published(kind, folder)


def load(folder: Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def compute_loss(model: Any) -> torch.Tensor:
    """Returns the mean loss over the labels of ROWS, one sequence at a time."""
    total = torch.zeros(())
    for ids, mask in zip(ROWS.ids, ROWS.masks, strict=True):
        tokens = torch.from_numpy(ids).long()
        losses = torch.nn.functional.cross_entropy(model(tokens[None]).logits[0, :-1], tokens[1:], reduction="none")
        total = total + losses[mask[1:]].sum()
    return total / sum(int(mask.sum()) for mask in ROWS.masks)


def configure(base: Path, output: Path, *overrides: str) -> TrainConfig:
    settings = ["method=lora", "global_batch_size=8", "micro_batch_tokens=1024", "data.eval=unused.json"]
    settings += ["export.enabled=true", "export.dtype=fp32", "schedule=constant", "warmup_steps=0"]
    return make_config(base, output, *settings, *overrides)


def read_final_loss(lines: list[dict[str, Any]]) -> float:
    return [line["eval/loss"] for line in lines if "eval/loss" in line][-1]


def assert_every_form_has_loss(base: Path, run: Path, logged: float, tolerance: float = 1e-4) -> None:
    merged = Path(raylm.merge_adapter(run / "adapter", run.with_name(f"{run.name}-merged"), dtype="fp32").output)
    for model in (load(run / "export"), load(merged), PeftModel.from_pretrained(load(base), run / "adapter")):
        assert compute_loss(model).item() == pytest.approx(logged, abs=tolerance)
        is_tied = model.get_output_embeddings().weight is model.get_input_embeddings().weight
        assert is_tied == load(base).config.tie_word_embeddings


@pytest.mark.parametrize(
    ("kind", "layers"),
    [
        ("tied", BOTH),
        ("untied", BOTH),
        ("gpt2", ["wte"]),
        pytest.param("tied", ["lm_head"], marks=pytest.mark.slow),
        pytest.param("qwen3_tied", ["embed_tokens"], marks=pytest.mark.slow),
        pytest.param("gemma4_moe", BOTH, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_a_step_equals_pytorchs(kind: str, layers: list[str], tmp_path: Path) -> None:
    """Adapters start at zero, so the first gradient is the plain model's."""
    base = build_base(kind, tmp_path / "base")
    rates = ", ".join(f"{layer}: {RATE}" for layer in layers)
    settings = ["max_steps=1", "optimizer=sgd", "weight_decay=0", "max_grad_norm=1e9", f"learning_rates={{{rates}}}"]
    lines = train_rank(0, 1, configure(base, tmp_path / "run", f"modules_to_save={layers}", *settings), ROWS)
    plain = load(base)
    compute_loss(plain).backward()
    exported = load(tmp_path / "run/export")
    for getter in ("get_input_embeddings", "get_output_embeddings"):
        before = getattr(plain, getter)().weight
        update = getattr(exported, getter)().weight - before
        assert (update + RATE * before.grad).norm() < 1e-3 * update.norm()
    assert_every_form_has_loss(base, tmp_path / "run", read_final_loss(lines))


@pytest.mark.parametrize(
    ("strategy", "kind", "precision"),
    [
        ("fsdp", "tied", "fp32"),
        ("deepspeed", "tied", "fp32"),
        *(pytest.param(strategy, "untied", "fp32", marks=pytest.mark.slow) for strategy in ("fsdp", "deepspeed")),
        *(pytest.param(strategy, "qwen3_tied", "bf16", marks=pytest.mark.slow) for strategy in SEND_FP32),
    ],
)
def test_two_ranks_train_what_one_does(strategy: str, kind: str, precision: str, tmp_path: Path, pool: Ranks) -> None:
    base = build_base(kind, tmp_path / "base")
    settings = [f"modules_to_save={BOTH}", "learning_rates={embed_tokens: 3e-3, lm_head: 3e-3}", "max_steps=3"]
    settings.append(f"precision={precision}")
    expected = read_final_loss(train_rank(0, 1, configure(base, tmp_path / "one", *settings), ROWS))
    settings += [f"strategy={strategy}", "num_workers=[1,2]", *SEND_FP32[strategy]]
    logged = read_final_loss(pool.run(2, train_rank, configure(base, tmp_path / "two", *settings), ROWS)[0])
    tolerance = 1e-3 if precision == "fp32" else 0.03
    assert logged == pytest.approx(expected, abs=tolerance)
    assert_every_form_has_loss(base, tmp_path / "two", logged, tolerance)


@pytest.mark.parametrize(("kind", "layers"), [("tied", BOTH), pytest.param("gpt2", ["wte"], marks=pytest.mark.slow)])
def test_the_adapter_trains_on_but_is_not_served(kind: str, layers: list[str], tmp_path: Path) -> None:
    base = build_base(kind, tmp_path / "base")
    data = configure_sft(base, tmp_path / "first")
    settings = {**data, "data.eval": data["data.train"], "precision": "fp32", "modules_to_save": layers[:1]}
    in_process.train(settings)
    in_process.train(settings, {"output": tmp_path / "second", "lora.adapter": tmp_path / "first"})
    first, second = (
        [line["eval/loss"] for line in read_metrics(tmp_path / run) if "eval/loss" in line]
        for run in ("first", "second")
    )
    assert second[0] == pytest.approx(first[-1], abs=1e-5)
    assert_every_form_has_loss(base, tmp_path / "second", compute_loss(load(tmp_path / "second/export")).item())
    with pytest.raises(ModelError) as raised, raylm.serve(base, adapter=tmp_path / "second"):
        pass
    assert "raylm adapter merge" in raised.value.remedy


@pytest.mark.parametrize(("kind", "layers"), [("tied", BOTH), ("untied", ["embed_tokens"])], ids=str)
def test_new_tokens_are_trained_in_both_layers(kind: str, layers: list[str], tmp_path: Path) -> None:
    base = tmp_path / "extended"
    raylm.extend_vocabulary(build_base(kind, tmp_path / "base"), tokens="<new>", output=base)
    lines = train_rank(0, 1, configure(base, tmp_path / "run", f"modules_to_save={layers}", "max_steps=2"), ROWS)
    assert not load(tmp_path / "run/export").lm_head.weight[-1].equal(load(base).lm_head.weight[-1])
    assert_every_form_has_loss(base, tmp_path / "run", read_final_loss(lines))


def test_one_matrix_cannot_have_two_rates(tiny_model_dir: Path, tmp_path: Path) -> None:
    rates = {"embed_tokens": 1e-4, "lm_head": 2e-4}
    with pytest.raises(ConfigError) as raised:
        in_process.train(configure_sft(tiny_model_dir, tmp_path / "run"), {"method": "full", "learning_rates": rates})
    assert raised.value.where == "optimizer.learning_rates"
