"""Preference losses: formulas, independence of how a batch is split, the optimum of DPO, resuming."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn.functional import log_softmax

from raylm.config.load import load_config
from raylm.config.objective import DpoSettings, KtoSettings
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch, make_empty_batch
from raylm.errors import ConfigError
from raylm.models.load import load_model
from raylm.models.structure import OutputLayer
from raylm.objectives.build import make_objective
from raylm.objectives.cross_entropy import compute_token_log_probs
from raylm.objectives.dpo import DpoObjective
from raylm.objectives.kto import KtoObjective
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.trainer.callbacks import reference
from raylm.trainer.callbacks.kto import KtoBaseline
from raylm.trainer.callbacks.reference import ReferenceLogProbs
from raylm.trainer.step import train_step
from raylm.trainer.strategies.base import SingleStrategy
from raylm.training.callbacks import Run
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import PairRows, Rows, make_config, read_checkpoint, run_in_process

CPU = torch.device("cpu")
ROWS = PairRows(12)


@pytest.mark.parametrize("chunk", [1, 3, 1024])
@pytest.mark.parametrize(("with_bias", "cap"), [(False, None), (True, None), (True, 2.0)])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_log_probabilities_and_gradients_equal_log_softmax(
    chunk: int, with_bias: bool, cap: float | None, is_frozen: bool
) -> None:
    torch.manual_seed(0)
    hidden, weight = (torch.randn(n, 8, dtype=torch.float64, requires_grad=True) for n in (7, 16))
    bias = torch.randn(16, dtype=torch.float64, requires_grad=True) if with_bias else None
    labels = torch.randint(0, 16, (7,))
    factors = torch.randn(7)
    wanted = [tensor for tensor in (hidden, weight, bias) if tensor is not None]
    if is_frozen:
        wanted = [hidden]
        weight = weight.detach()
        bias = None if bias is None else bias.detach()
    logits = torch.nn.functional.linear(hidden, weight, bias)
    logits = cap * torch.tanh(logits / cap) if cap else logits
    expected = log_softmax(logits, -1).gather(1, labels[:, None])[:, 0]
    found = compute_token_log_probs(hidden, OutputLayer(weight, bias, cap), labels, chunk_tokens=chunk)
    torch.testing.assert_close(found, expected.float(), rtol=1e-5, atol=1e-6)
    gradients = torch.autograd.grad((found * factors).sum(), wanted)
    for one, other in zip(gradients, torch.autograd.grad((expected * factors).sum(), wanted), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-5)


def _module(folder: Path, **settings: Any) -> LossModule:
    module = LossModule(
        load_model(ModelConfig(path=str(folder)), CPU),
        make_objective(load_config(TrainConfig, {"model": str(folder), "data": "rows.jsonl", "objective": settings})),
    )
    values = torch.randn(len(ROWS.sides), 2, generator=torch.Generator().manual_seed(1)) - 40
    module.objective.reference = ReferenceLogProbs(np.arange(len(ROWS.sides), dtype=np.uint64), values)  # type: ignore[attr-defined]
    return module.train()


def _log_sigmoid(value: Tensor) -> Tensor:
    return -torch.log(1 + torch.exp(-value))


def _log_prob(model: Any, ids: np.ndarray, mask: np.ndarray) -> Tensor:
    """Returns the log-probability of the completion in a sequence, from its logits."""
    tokens = torch.from_numpy(ids.astype(np.int64))
    found = log_softmax(model(tokens[None]).logits[0, :-1].double(), -1).gather(1, tokens[1:, None])[:, 0]
    return found[torch.from_numpy(mask[1:])].sum()


def _by_formula(name: str, model: Any, row: int, before: Tensor) -> Tensor:
    """Returns the loss of one pair with the formula of the paper, from the logits of each completion."""
    sums = []
    means = []
    for ids, mask in ROWS.sides[row]:
        sums.append(_log_prob(model, ids, mask))
        means.append(sums[-1] / mask.sum())
    (won, lost) = sums
    (won_mean, lost_mean) = means
    (won_before, lost_before) = before.double()
    ratio = won - won_before - (lost - lost_before)
    lengths = [int(mask.sum()) for _, mask in ROWS.sides[row]]
    if name == "dpo":
        return -_log_sigmoid(0.1 * ratio)
    if name == "conservative":
        return -0.9 * _log_sigmoid(0.1 * ratio) - 0.1 * _log_sigmoid(-0.1 * ratio)
    if name == "robust":
        return (-0.9 * _log_sigmoid(0.1 * ratio) + 0.1 * _log_sigmoid(-0.1 * ratio)) / 0.8
    if name == "normalized":
        return -_log_sigmoid(5 * ((won - won_before) / lengths[0] - (lost - lost_before) / lengths[1]))
    if name == "with nll":
        return -_log_sigmoid(0.1 * ratio) - 0.5 * won_mean
    if name == "ipo":
        return ((won - won_before) / lengths[0] - (lost - lost_before) / lengths[1] - 1 / (2 * 0.2)) ** 2
    if name == "simpo":
        return -_log_sigmoid(2 * won_mean - 2 * lost_mean - 0.6)
    odds = [torch.log(torch.exp(mean) / (1 - torch.exp(mean))) for mean in (won_mean, lost_mean)]
    return -won_mean - 0.1 * _log_sigmoid(odds[0] - odds[1])


OBJECTIVES = {
    "dpo": {"name": "dpo"},
    "conservative": {"name": "dpo", "label_smoothing": 0.1},
    "robust": {"name": "dpo", "label_smoothing": 0.1, "robust": True},
    "normalized": {"name": "dpo", "beta": 5.0, "length_normalized": True},
    "with nll": {"name": "dpo", "nll_weight": 0.5},
    "ipo": {"name": "ipo", "beta": 0.2},
    "simpo": {"name": "simpo", "beta": 2.0, "margin": 0.6},
    "orpo": {"name": "orpo"},
}


@pytest.mark.parametrize("name", OBJECTIVES)
def test_losses_and_gradients_equal_the_formulas_of_the_papers(name: str, tiny_model_dir: Path) -> None:
    """With one packed batch, and with several, one of which has no labels."""
    module = _module(tiny_model_dir, **OBJECTIVES[name])
    values = module.objective.reference.values  # type: ignore[attr-defined]
    wanted = [parameter for _, parameter in module.named_trainable_parameters()]
    expected = sum(_by_formula(name, module.model, row, values[row]) for row in range(7))
    gradients = torch.autograd.grad(expected, wanted)
    for groups in ([range(7)], [range(3), (), range(3, 4), range(4, 7)]):
        sums = sum(module(ROWS.batch(group) if len(group) else make_empty_batch()) for group in groups)
        torch.testing.assert_close(sums[0].double(), expected.detach(), rtol=1e-5, atol=1e-5, check_dtype=False)
        for one, other in zip(torch.autograd.grad(sums[0], wanted), gradients, strict=True):
            torch.testing.assert_close(one, other, rtol=1e-3, atol=float(other.abs().max()) * 1e-4)


def test_metrics_are_those_of_the_rewards(tiny_model_dir: Path) -> None:
    module = _module(tiny_model_dir, name="dpo", beta=0.5)
    won = []
    accuracy = []
    rewards = []
    for row in range(5):
        with torch.no_grad():
            _, accurate, margin, chosen, rejected = module(ROWS.batch([row])).tolist()
        assert margin == pytest.approx(chosen - rejected, abs=1e-5)
        assert accurate == float(chosen > rejected)
        won.append(margin), accuracy.append(accurate), rewards.append(chosen)
    sums = module(ROWS.batch(range(5))).tolist()
    assert sums[1:4] == pytest.approx([sum(accuracy), sum(won), sum(rewards)], abs=1e-4)


def test_dpo_reaches_its_closed_form_optimum(tiny_model_dir: Path) -> None:
    """The numbers of pairs follow the Bradley-Terry model with rewards 0, log 3 and 2 log 3. The optimum is the
    reference model times exp(reward / beta): arXiv:2305.18290, Eq. 4."""
    completions = (50, 60, 70)
    prompt = np.array([5, 9, 7], np.int32)
    counts = {(1, 0): 3, (0, 1): 1, (2, 1): 3, (1, 2): 1, (2, 0): 9, (0, 2): 1}
    rows = PairRows(0)
    for pair, count in counts.items():
        side = tuple((np.append(prompt, completions[place]).astype(np.int32), np.arange(4) == 3) for place in pair)
        rows.sides += [side] * count
    rows.margins = np.zeros(len(rows.sides), np.float32)
    settings = DpoSettings(beta=1.0)
    module = LossModule(load_model(ModelConfig(path=str(tiny_model_dir)), CPU), DpoObjective(settings)).train()

    def log_probs() -> Tensor:
        with torch.no_grad():
            logits = module.model(torch.from_numpy(prompt.astype(np.int64))[None]).logits[0, -1]
        return log_softmax(logits, -1)[list(completions)]

    before = log_probs()
    places = torch.tensor([pair for pair, count in counts.items() for _ in range(count)])
    digests = np.arange(len(rows.sides), dtype=np.uint64)
    module.objective.reference = ReferenceLogProbs(digests, before[places])  # type: ignore[attr-defined]
    strategy = SingleStrategy(module, lambda named: torch.optim.Adam([p for _, p in named], lr=3e-3), CPU)
    batch = rows.batch(range(len(rows.sides)))
    losses = [train_step(strategy, [batch], max_grad_norm=1e9, precision="fp32", step=step).loss for step in range(150)]
    assert losses[0] == pytest.approx(math.log(2), abs=1e-6)
    expected = torch.softmax(before + torch.tensor([0, math.log(3), 2 * math.log(3)]), 0)
    assert 0.5 * (torch.softmax(log_probs(), 0) - expected).abs().sum() < 0.01
    assert 0.5 * (torch.softmax(before, 0) - expected).abs().sum() > 0.1


SETTINGS = ("objective.name=dpo", "training.num_epochs=1", "optimizer.learning_rate=1e-3")


def test_a_resumed_run_is_bit_equal_and_computes_no_reference_again(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = (*SETTINGS, "training.global_batch_size=6", "checkpoint.interval_steps=1", "checkpoint.keep_last=99")
    config = make_config(tiny_model_dir, tmp_path / "straight", *settings)
    lines = run_in_process(config, ROWS)
    assert lines[0]["train/loss"] == pytest.approx(math.log(2), abs=1e-4)
    assert {"train/accuracy", "train/rewards/margins", "train/rewards/chosen", "train/rewards/rejected"} <= lines[
        -1
    ].keys()
    expected = read_checkpoint(list_checkpoints(tmp_path / "straight/checkpoints")[-1])

    config = make_config(tiny_model_dir, tmp_path / "killed", *settings)
    run_in_process(config, ROWS, stop_after=1)
    computed: list[PackedBatch] = []
    monkeypatch.setattr(reference, "compute_sequence_log_probs", lambda *states: computed.append(states[-1]))
    first = list_checkpoints(tmp_path / "killed/checkpoints")[0]
    run_in_process(config, ROWS, start_from=first, start=1)
    found = read_checkpoint(list_checkpoints(tmp_path / "killed/checkpoints")[-1])
    assert not computed
    for name, tensor in expected.items():
        assert torch.equal(found[name], tensor), name


@pytest.mark.parametrize(
    ("strategy", "objective", "method"),
    [("ddp", "dpo", "full"), ("fsdp", "reward", "lora"), ("deepspeed", "dpo", "lora"), ("deepspeed", "reward", "full")],
)
def test_two_ranks_take_the_steps_of_one(
    strategy: str, objective: str, method: str, tiny_model_dir: Path, tmp_path: Path, pool: Ranks
) -> None:
    runs = {}
    for name, ranks in (("single", 1), (strategy, 2)):
        settings = [f"objective.name={objective}", f"training.method={method}", f"training.strategy={name}"]
        settings += ["training.num_epochs=1", "optimizer.learning_rate=1e-3", f"cluster.num_workers={ranks}"]
        config = make_config(tiny_model_dir, tmp_path / name, *settings)
        if ranks == 1:
            run_in_process(config, ROWS)
        else:
            pool.run(ranks, train_rank, config, ROWS)
        runs[name] = read_checkpoint(list_checkpoints(tmp_path / name / "checkpoints")[-1])
    changed = [key for key in runs["single"] if key.startswith("model/")]
    assert objective == "dpo" or any("score" in key for key in changed)
    for key in changed:
        torch.testing.assert_close(runs[strategy][key], runs["single"][key], rtol=1e-3, atol=1e-5)


def test_kto_has_one_baseline_for_the_whole_batch(tiny_model_dir: Path) -> None:
    """Compared with the formula. The second sequence of a row has the completion of another row."""
    rows = PairRows(7)
    rows.margins = np.array([1, -1, 1, 1, -1, -1, 1], np.float32)
    settings = KtoSettings(beta=0.3, undesirable_weight=1.5)
    module = LossModule(load_model(ModelConfig(path=str(tiny_model_dir)), CPU), KtoObjective(settings)).train()
    after = torch.stack([torch.stack([_log_prob(module.model, *side) for side in sides]) for sides in rows.sides])
    before = after.detach().float() - torch.randn(7, 2, generator=torch.Generator().manual_seed(1)) - 1
    module.objective.reference = ReferenceLogProbs(np.arange(7, dtype=np.uint64), before)  # type: ignore[attr-defined]
    moved = after - before
    baseline = moved[:, 1].mean().clamp(min=0).detach()
    good = torch.from_numpy(rows.margins) > 0
    margins = 0.3 * (moved[:, 0] - baseline)
    expected = torch.where(good, 1 - torch.sigmoid(margins), 1.5 * (1 - torch.sigmoid(-margins))).sum()
    wanted = [parameter for _, parameter in module.named_trainable_parameters()]
    gradients = torch.autograd.grad(expected, wanted)
    assert baseline > 0
    strategy = SingleStrategy(module, lambda named: torch.optim.SGD([p for _, p in named]), CPU)
    for groups in ([range(7)], [range(3), range(3, 7), ()]):
        batches = [rows.batch(group) if len(group) else make_empty_batch() for group in groups]
        run = Run(None, strategy, micro_batches=batches)  # type: ignore[arg-type]
        KtoBaseline().before_step(run)
        assert sum(len(batch.seq_lengths) for batch in run.micro_batches if len(batch.margins_or_labels)) == 7
        sums = sum(module(batch) for batch in run.micro_batches)
        torch.testing.assert_close(sums[0].double(), expected.detach(), rtol=1e-5, atol=1e-5)
        assert sums[3].item() / 7 == pytest.approx(float(baseline), rel=1e-4)
        for one, other in zip(torch.autograd.grad(sums[0], wanted), gradients, strict=True):
            torch.testing.assert_close(one, other, rtol=1e-3, atol=float(other.abs().max()) * 1e-4)


def test_kto_trains_with_any_number_of_rows_in_a_micro_batch(tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = PairRows(11)
    rows.margins = np.sign(rows.margins - 0.5).astype(np.float32)
    settings = ["objective.name=kto", "training.num_epochs=3", "optimizer.learning_rate=1e-3"]
    lines = run_in_process(make_config(tiny_model_dir, tmp_path / "run", *settings), rows)
    assert lines[0]["train/loss"] == pytest.approx(0.5, abs=1e-4)  # 1 - sigmoid(0)
    assert lines[-1]["train/loss"] < 0.45
    assert lines[-1]["train/accuracy"] > 0.9


def test_a_custom_loss_is_a_function_of_log_probabilities(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Negated, they are the next-token loss."""
    (tmp_path / "own.py").write_text(
        "def nll(log_probs):\n    return -log_probs\n\ndef mean(x):\n    return x.mean()\n"
    )
    settings = ["training.max_steps=3", "data.eval=unused.json", "training.eval_interval_steps=1"]

    def losses(name: str, *more: str) -> list[float]:
        config = make_config(tiny_model_dir, tmp_path / name, *settings, *more)
        rows = Rows()
        lines = run_in_process(config, rows, evaluation=lambda: [rows.batch(range(4)), rows.batch(range(4, 8))])
        return [line[key] for line in lines for key in ("train/loss", "eval/loss") if key in line]

    expected = losses("sft")
    assert len(expected) == 6
    assert losses("own", f"objective.function={tmp_path}/own.py:nll") == pytest.approx(expected, rel=1e-5)
    with pytest.raises(
        ConfigError, match=r"own\.py:mean returned .* log-probabilities\. Return a tensor with one loss"
    ):
        losses("mean", f"objective.function={tmp_path}/own.py:mean")
    with pytest.raises(ConfigError, match=r"objective\.function can't be combined with loss\.label_smoothing"):
        losses("smooth", "objective.function=own.py:nll", "loss.label_smoothing=0.1")
