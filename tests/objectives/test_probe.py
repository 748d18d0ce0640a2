"""The startup probe measures the logits, trusts an exact reference, and finds an attention that works."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForMaskedLM, AutoModelForSeq2SeqLM

from raylm.config.shared import ModelConfig
from raylm.errors import KernelError, ModelError
from raylm.models.attention import packed
from raylm.models.attention.packed import SEGMENTS
from raylm.models.attention.switch import get_attention
from raylm.models.structure import get_logit_transform
from raylm.objectives.load import freeze_model, load_checked
from raylm.objectives.module import LossModule
from raylm.objectives.roles import ModelUse, make_command_model_use
from tests.support.architectures import WINDOW_TOKENS, save_tiny_model
from tests.support.conversations import PAIRS, write_conversations
from tests.support.gradient_check import CHECK, SHARDED, run_check
from tests.support.gradient_faults import FAULTS, plant_fault
from tests.support.in_process import train
from tests.support.ranks import Ranks, train_rank
from tests.support.tiny_model import build_large_score_model
from tests.trainer.support import CPU, Rows, make_config, run_in_process

pytestmark = pytest.mark.integration


def _make_use(model: Path, max_seq_len: int | None = None, **settings: Any) -> ModelUse:
    return make_command_model_use(ModelConfig(path=str(model), **settings), max_seq_len, scores=False)


def _load(use: ModelUse, precision: str = "fp32") -> LossModule:
    return load_checked(use, CPU, precision, lambda model: freeze_model(model, precision)).module


def _break_segments(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    def fail(*arguments: Any, **options: Any) -> None:
        raise error

    monkeypatch.setattr(packed, "_check_arguments", fail)


@pytest.mark.parametrize(
    ("model_type", "settings", "expected"),
    [
        ("llama", {"logits_scaling": 3.0, "final_logit_softcapping": 2.0}, (1, None)),  # Llama ignores them
        ("granite", {"logits_scaling": 3.0}, (1 / 3, None)),
        ("hyperclovax", {"logits_scaling": 3.0}, (3, None)),
        ("minicpm3", {"dim_model_base": 24}, (24 / 64, None)),  # it scales the output layer's input
        ("recurrent_gemma", {"logits_soft_cap": 7.3}, (1, 7.3)),
    ],
)
def test_the_scale_and_cap_are_measured_exactly_in_bf16(
    model_type: str, settings: dict[str, Any], expected: tuple[float, float | None], tmp_path: Path
) -> None:
    module = _load(_make_use(save_tiny_model(model_type, tmp_path, **settings)), "bf16")
    assert tuple(get_logit_transform(module.model)) == pytest.approx(expected)


@pytest.mark.parametrize("strategy", ["fsdp", "zero3"])
def test_sharded_models_get_the_same_scale(strategy: str, pool: Ranks, tmp_path: Path) -> None:
    model = save_tiny_model("hyperclovax", tmp_path / "model", logits_scaling=3.0)
    expected = run_in_process(make_config(model, tmp_path / "one", "max_steps=1"), Rows())
    config = make_config(model, tmp_path / "two", "max_steps=1", "cluster.num_workers=2", *SHARDED[strategy])
    lines = pool.run(2, train_rank, config, Rows())[0]
    assert lines[0]["train/loss"] == pytest.approx(expected[0]["train/loss"], rel=1e-5)


@pytest.mark.parametrize(
    ("model_type", "max_seq_len", "expected"),
    [("phimoe", WINDOW_TOKENS + 1, "sdpa"), ("phimoe", WINDOW_TOKENS, SEGMENTS), ("gemma3_text", None, SEGMENTS)],
)
def test_an_ignored_window_counts_if_a_sequence_can_exceed_it(
    model_type: str, max_seq_len: int | None, expected: str, tmp_path: Path
) -> None:
    model = _load(_make_use(save_tiny_model(model_type, tmp_path), max_seq_len)).model
    assert get_attention(model) == expected
    windows = {getattr(owner, "sliding_window", None) for owner in (model.config, *model.modules())}
    assert windows == {WINDOW_TOKENS, None}


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_large_attention_scores_keep_the_fused_kernel(precision: str, tmp_path: Path) -> None:
    model = build_large_score_model(tmp_path)
    assert get_attention(_load(_make_use(model), precision).model) == SEGMENTS
    with pytest.raises(ModelError, match="attention=segments"):
        _load(_make_use(model, attention="eager"), precision)


def test_large_attention_scores_pass_the_gradient_check_but_hide_no_fault(tmp_path: Path) -> None:
    model = build_large_score_model(tmp_path / "model")
    settings = [CHECK, "precision=bf16", "method=lora"]
    run_check(model, tmp_path / "right", *settings)
    for fault in FAULTS:
        with plant_fault(fault, "segments"), pytest.raises(ModelError, match="gradient of"):
            run_check(model, tmp_path / fault, *settings)


def test_only_auto_falls_back_after_an_exception(
    tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    _break_segments(monkeypatch, TypeError("planted"))
    module = _load(_make_use(tiny_model_dir))
    assert get_attention(module.model) == "sdpa"
    assert module.packs_sequences
    assert "TypeError: planted" in caplog.text
    with pytest.raises(ModelError, match=r"planted.*attention=sdpa"):
        _load(_make_use(tiny_model_dir, attention="segments"))
    with pytest.raises(KernelError, match="planted"):  # the driver adds the advice
        _load(replace(_make_use(tiny_model_dir), is_sharded=True))


@pytest.mark.parametrize(
    "error", [torch.OutOfMemoryError(), MemoryError(), RuntimeError("CUDA error: an illegal memory access")]
)
def test_device_errors_end_the_run(error: Exception, tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    _break_segments(monkeypatch, error)
    with pytest.raises(type(error)) as raised:
        _load(_make_use(tiny_model_dir))
    assert raised.value is error


@pytest.mark.parametrize(
    ("model_type", "options"),
    [
        ("t5", {"auto_class": AutoModelForSeq2SeqLM}),
        ("bart", {"auto_class": AutoModelForSeq2SeqLM}),
        ("bert", {"auto_class": AutoModelForMaskedLM}),
        ("gemma3_text", {"use_bidirectional_attention": True}),  # as in EmbeddingGemma
    ],
)
def test_other_kinds_of_models_are_refused(model_type: str, options: dict[str, Any], tmp_path: Path) -> None:
    model = save_tiny_model(model_type, tmp_path / "model", **options)
    if "auto_class" in options:
        (model / "chat_template.jinja").unlink()
    data = write_conversations(tmp_path / "rows.json", PAIRS)
    with pytest.raises(ModelError, match="decoder-only") as raised:
        train({"model": {"path": str(model)}}, [f"data={data}", f"output={tmp_path / 'run'}"])
    assert raised.value.where == str(model)
