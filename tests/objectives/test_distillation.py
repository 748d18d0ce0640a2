"""Distillation from a second model."""

from pathlib import Path

import pytest
import torch
from torch.nn.functional import kl_div, linear
from transformers import AutoModelForCausalLM

from raylm.config.objective import ObjectiveConfig
from raylm.errors import ConfigError
from raylm.models.structure import OutputLayer
from raylm.objectives.distillation import compute_kl_divergence
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from tests.support.tiny_model import build_tiny_model, build_tokenizer
from tests.trainer.support import Rows, make_config, read_checkpoint, run_in_process


@pytest.mark.parametrize("cap", [None, 2.0])
@pytest.mark.parametrize("reverse", [False, True])
def test_value_and_gradients_are_those_of_autograd(reverse: bool, cap: float | None) -> None:
    """The output layer of the teacher has two more rows, and its hidden states another size. The last chunk is smaller
    than the others."""
    torch.manual_seed(0)
    hidden, weight, bias = (torch.randn(*size, requires_grad=True) for size in ((7, 8), (16, 8), (16,)))
    known = torch.randn(7, 6)
    teacher = OutputLayer(torch.randn(18, 6), None, 3.0)
    logits = linear(hidden, weight, bias)
    student = (cap * torch.tanh(logits / cap) if cap else logits).log_softmax(-1)
    other = (3 * torch.tanh(linear(known, teacher.weight) / 3))[:, :16].log_softmax(-1)
    pair = (other, student) if reverse else (student, other)
    expected = kl_div(*pair, reduction="sum", log_target=True)
    found, agrees = compute_kl_divergence(
        hidden, OutputLayer(weight, bias, cap), known, teacher, reverse=reverse, chunk_tokens=3
    )
    torch.testing.assert_close(found, expected)
    assert agrees == (student.argmax(-1) == other.argmax(-1)).sum()
    wanted = [hidden, weight, bias]
    for one, right in zip(
        torch.autograd.grad(2 * found, wanted), torch.autograd.grad(2 * expected, wanted), strict=True
    ):
        torch.testing.assert_close(one, right, rtol=1e-4, atol=1e-5)


def test_a_model_learns_the_distribution_of_its_teacher(tiny_model_dir: Path, tmp_path: Path) -> None:
    """The model is the teacher with noise on its weights. The checkpoint has the weights of one model."""
    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir)
    torch.manual_seed(0)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.3 * parameter.std() * torch.randn_like(parameter) if parameter.ndim > 1 else 0
    model.save_pretrained(tmp_path / "student")
    build_tokenizer().save_pretrained(tmp_path / "student")
    settings = ["training.num_epochs=5", "objective.name=distill", f"objective.teacher={tiny_model_dir}"]
    lines = run_in_process(make_config(tmp_path / "student", tmp_path / "run", *settings), Rows())
    losses = [line["train/loss"] for line in lines if "train/loss" in line]
    assert sum(losses[-3:]) < 2 / 3 * sum(losses[:3])
    newest = find_newest_checkpoint(tmp_path / "run/checkpoints")
    assert newest is not None
    names = {name for name in read_checkpoint(newest) if name.startswith("model/")}
    assert names == {f"model/{name}" for name, _ in model.named_parameters()}


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["objective.name=distill"], "Set objective.teacher to a larger model"),
        (["objective.name=grpo", "objective.teacher=x", "rollout.rewards=r.py:f"], "Set objective.kl_weight, or"),
        (["objective.name=grpo", "rollout.max_tokens=8"], "Set rollout.rewards=file.py:function"),
        (
            ["objective.name=grpo", "rollout.rewards=r.py:f", "rollout.num_generations=1"],
            "Set rollout.num_generations=2 or more",
        ),
        (["objective.name=online_distill", "objective.teacher=x", "data.eval=x.json"], "needs rewards"),
    ],
)
def test_what_does_not_fit_is_refused(settings: list[str], message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message):
        make_config(tmp_path, tmp_path, *settings)


def test_online_distillation_needs_no_rollout_settings(tmp_path: Path) -> None:
    settings = ["objective.name=online_distill", "objective.teacher=x", "data.max_seq_len=512"]
    config = make_config(tmp_path, tmp_path, *settings)
    assert config.rollout is not None
    assert ObjectiveConfig(name="distill", teacher="x").settings.divergence == "forward"


@pytest.mark.parametrize("divergence", ["forward", "reverse"])
def test_a_run_minimizes_the_chosen_divergence(divergence: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    teacher_dir = build_tiny_model(tmp_path / "teacher", initializer_range=0.5)
    settings = ["objective=distill", f"teacher={teacher_dir}", f"objective.divergence={divergence}", "max_steps=1"]
    rows = Rows(1)
    (line,) = run_in_process(make_config(tiny_model_dir, tmp_path / "run", *settings), rows)

    def compute_log_probs(folder: Path) -> torch.Tensor:
        logits = AutoModelForCausalLM.from_pretrained(folder)(torch.tensor(rows.ids[0]).long()[None]).logits
        return logits[0, :-1][rows.masks[0][1:]].log_softmax(-1)

    folders = (tiny_model_dir, teacher_dir) if divergence == "forward" else (teacher_dir, tiny_model_dir)
    expected = kl_div(*map(compute_log_probs, folders), reduction="batchmean", log_target=True)
    assert line["train/loss"] == pytest.approx(expected.item(), rel=1e-4)
