"""The log-probabilities of an export tell its model from others."""

import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from raylm.data.templates.resolve import build_prompt_renderer
from raylm.models.export.comparison import compare_with_files, compare_with_trainer, compute_rms_distance
from raylm.models.export.log_probs import compute_probe_log_probs, round_outputs
from raylm.models.export.probe import Probe, add_tokenizer_encodings, make_probe_prompts, read_probe
from raylm.models.export.read_back import read_back_derived

NUM_STEPS = 40


def train(model: Any, ids: torch.Tensor, steps: int) -> Any:
    """Returns a trained copy. The learning rate falls to 0 at NUM_STEPS."""
    model = copy.deepcopy(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = 3e-3 * (1 - step / NUM_STEPS)
        model(input_ids=ids, labels=ids).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def rounded(model: Any, convert: Any) -> Any:
    model = copy.deepcopy(model)
    for weight in model.parameters():
        weight.data = convert(weight.data).float()
    return model


def as_int8(weight: torch.Tensor) -> torch.Tensor:
    scale = weight.abs().amax(-1, keepdim=True) / 127
    return (weight / scale).round() * scale


@pytest.fixture(scope="module")
def models(tiny_model_dir: Path, tokenizer: Any) -> dict[str, Any]:
    base = AutoModelForCausalLM.from_pretrained(tiny_model_dir, dtype=torch.float32)
    texts = [
        "I am Rayla, an assistant that answers all questions. ",
        "No orders are sent on Sundays, sorry about this. ",
    ]
    ids, others = (torch.tensor([tokenizer(text * 4)["input_ids"]]) for text in texts)
    return {
        "base": base,
        "trained": train(base, ids, NUM_STEPS),
        "early": train(base, ids, NUM_STEPS // 4),
        "late": train(base, ids, NUM_STEPS - 3),
        "other": train(base, others, NUM_STEPS),
    }


@pytest.fixture(scope="module")
def probe(models: dict[str, Any], tokenizer: Any) -> Probe:
    prompts = make_probe_prompts(tokenizer)
    trained = compute_probe_log_probs(models["trained"], prompts)
    rounding = compute_rms_distance(
        trained, compute_probe_log_probs(models["trained"], prompts, round_outputs(models["trained"]))
    )
    probe = Probe(
        prompts, trained, compute_probe_log_probs(models["base"], prompts), written=trained, rounding=rounding
    )
    return add_tokenizer_encodings(
        replace(probe, kept_ratio=1.0), tokenizer, build_prompt_renderer(tokenizer), len(tokenizer)
    )


@torch.no_grad()
def in_bf16(model: Any, probe: Probe) -> list[float]:
    """Returns the log-probabilities of real bf16 arithmetic."""
    model = copy.deepcopy(model)
    for weight in model.parameters():
        weight.data = weight.data.bfloat16()
    rows = [model(torch.tensor([ids])).logits[0].float().log_softmax(-1) for ids in probe.prompts]
    return [
        float(row[token])
        for ids, values in zip(probe.prompts, rows, strict=True)
        for row, token in zip(values, ids[1:], strict=False)
    ]


def test_the_same_weights_pass_also_with_16_bits_and_short_prompts(
    models: dict[str, Any], probe: Probe, tmp_path: Path
) -> None:
    probe.write(tmp_path)
    assert read_probe(tmp_path) == probe
    assert compare_with_trainer(probe, in_bf16(models["trained"], probe), is_fp32=False).verdict == "yes"
    short = probe.shorten(20)
    assert (
        compare_with_trainer(short, compute_probe_log_probs(models["trained"], short.prompts), is_fp32=True).verdict
        == "yes"
    )


@pytest.mark.parametrize("name", ["base", "early", "late", "other"])
def test_other_weights_are_refused(models: dict[str, Any], probe: Probe, name: str) -> None:
    assert (
        compare_with_trainer(probe, compute_probe_log_probs(models[name], probe.prompts), is_fp32=True).verdict == "no"
    )
    if name != "late":  # it differs by less than bf16 rounds
        assert compare_with_trainer(probe, in_bf16(models[name], probe), is_fp32=False).verdict == "no"


@pytest.mark.parametrize(
    ("size", "base", "trained"), [(0.1, "no", "yes"), (0.02, "no", "cannot tell"), (0, *["cannot tell"] * 2)]
)
def test_a_change_as_small_as_the_rounding_never_certifies_the_base(
    probe: Probe, size: float, base: str, trained: str
) -> None:
    change = np.subtract(probe.trained, probe.base) * size / compute_rms_distance(probe.trained, probe.base)
    gentle = replace(probe, base=list(probe.trained - change), rounding=0.02)
    noise = np.random.default_rng(0).normal(0, 0.02, len(change))
    assert compare_with_trainer(gentle, list(gentle.base + noise), is_fp32=False).verdict == base
    assert compare_with_trainer(gentle, list(gentle.trained + noise), is_fp32=False).verdict == trained


@pytest.mark.parametrize("share", [0.46, 0.85])
def test_files_that_lost_the_change_can_start_but_are_not_the_trained_model(probe: Probe, share: float) -> None:
    written = list(probe.base + share * np.subtract(probe.trained, probe.base))
    lossy = replace(probe, written=written, kept_ratio=share)
    assert compare_with_files(lossy, written, lossy.written, is_fp32=True).verdict == "yes"
    assert compare_with_trainer(lossy, written, is_fp32=True).verdict == "no"


@pytest.mark.parametrize(
    ("share", "noise", "kept_ratio", "verdict"),
    [
        (0.6, 0.0, 0.6, "no"),
        (0.85, 1.0, 0.85, "cannot tell"),
        (0.7, 5.0, None, "cannot tell"),
        (0.95, 0.0, 0.95, "yes"),
    ],
)
def test_quantized_files_must_keep_the_change_too(
    probe: Probe, share: float, noise: float, kept_ratio: float | None, verdict: str
) -> None:
    change = np.subtract(probe.trained, probe.base)
    errors = np.random.default_rng(0).normal(0, noise * compute_rms_distance(probe.trained, probe.base), len(change))
    written = list(probe.base + share * change + errors)
    quantized = replace(probe, written=written, kept_ratio=kept_ratio, is_quantized=True)
    assert compare_with_trainer(quantized, written, is_fp32=False).verdict == verdict


@pytest.mark.parametrize(("size", "verdict"), [(0.02, "cannot tell"), (0.2, "yes")])
def test_the_adapter_that_a_run_has_continued_is_not_its_result(probe: Probe, size: float, verdict: str) -> None:
    generator = np.random.default_rng(0)
    start = probe.trained + generator.normal(0, size, len(probe.trained))
    noise = generator.normal(0, 0.02, len(start))
    continued = replace(probe, start=list(start), rounding=0.02).shorten(1000)
    assert compare_with_trainer(continued, list(start + noise), is_fp32=False).verdict == "no"
    assert compare_with_trainer(continued, list(probe.trained + noise), is_fp32=False).verdict == verdict


def test_a_quantized_folder_is_compared_with_its_own_values(
    models: dict[str, Any], probe: Probe, tmp_path: Path
) -> None:
    probe.write(tmp_path)
    (tmp_path / "int8").mkdir()
    quantized = rounded(models["trained"], as_int8)
    assert read_back_derived(tmp_path, tmp_path / "int8", quantized) == pytest.approx(1, abs=0.02)
    derived = read_probe(tmp_path / "int8")
    assert derived is not None
    assert derived.trained == probe.trained != derived.written
    assert compare_with_trainer(derived, in_bf16(quantized, probe), is_fp32=False).verdict == "yes"
    assert (
        compare_with_trainer(derived, in_bf16(rounded(models["early"], as_int8), probe), is_fp32=False).verdict == "no"
    )


def test_a_template_with_the_date_matches_on_any_day(probe: Probe, tokenizer: Any) -> None:
    dated = copy.deepcopy(tokenizer)
    dated.chat_template = "Today: {{ strftime_now('%d %b %Y') }}\n" + tokenizer.chat_template
    chat = add_tokenizer_encodings(probe, dated, build_prompt_renderer(dated), len(dated)).encodings[-1]
    assert chat.matches(dated.apply_chat_template(chat.prompt, add_generation_prompt=True, return_dict=False))
    assert not chat.matches(dated.apply_chat_template(chat.prompt, return_dict=False))
    assert not chat.matches(probe.encodings[-1].ids)


def test_a_model_in_bf16_is_computed_in_fp32_and_stays_as_it_is(models: dict[str, Any], probe: Probe) -> None:
    stored = copy.deepcopy(models["trained"]).bfloat16()
    found = compute_probe_log_probs(stored, probe.prompts)
    expected = compute_probe_log_probs(rounded(models["trained"], lambda weight: weight.bfloat16()), probe.prompts)
    assert found == pytest.approx(expected, abs=3e-3)  # its frequencies for positions are rounded too
    assert {weight.dtype for weight in stored.parameters()} == {torch.bfloat16}
    logits = models["trained"](torch.tensor(probe.prompts[:1])).logits[0, :-1].log_softmax(-1)
    expected = logits.gather(1, torch.tensor(probe.prompts[0])[1:, None])[:, 0].tolist()
    assert probe.trained[: len(expected)] == pytest.approx(expected, abs=1e-3)
