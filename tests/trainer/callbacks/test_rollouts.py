"""Training on recorded rollouts: the same steps with every strategy, and after a kill."""

import time
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest
import torch

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import UnscoredError
from raylm.rollouts.collector import ROLLOUT_SCHEMA
from raylm.rollouts.pool import choose_weights_folder
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.metrics import list_run_metrics, read_metrics
from raylm.runs.run_dir import RunDir
from raylm.trainer.callbacks.base import Callback, Run
from raylm.trainer.job import WorkerJob
from raylm.trainer.main import train_worker
from raylm.training.callbacks import StepResult
from tests.data.batching.support import WindowedRun
from tests.data.support import make_token_table
from tests.support.history import connect
from tests.support.ranks import Ranks
from tests.support.tiny_model import build_tiny_model
from tests.support.worker_data import GivenData, GivenRollouts
from tests.trainer.support import make_config, read_checkpoint

STEPS = 4
PROMPTS = 4
SAMPLES = 3


@pytest.fixture(scope="module")
def recorded(tiny_model_dir: Path) -> GivenRollouts:
    """Two generation batches of two steps: random rollouts with the tiny model's log-probabilities."""
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir)
    rng = np.random.default_rng(0)
    rewards = rng.integers(0, 3, (STEPS * PROMPTS, SAMPLES)).astype(np.float64)
    rows = []
    for group in range(STEPS * PROMPTS):
        prompt = rng.integers(3, 200, 6).tolist()
        for sample in range(SAMPLES):
            answer = rng.integers(3, 200, int(rng.integers(1, 9))).tolist()
            with torch.no_grad():
                logits = model(torch.tensor([prompt + answer])).logits[0, len(prompt) - 1 : -1]
            log_probs = logits.log_softmax(-1).gather(1, torch.tensor(answer)[:, None])[:, 0].tolist()
            rows.append(
                {
                    "step": group // PROMPTS,
                    "group": group,
                    "sample": sample,
                    "prompt_ids": prompt,
                    "completion_ids": answer,
                    "log_probs": log_probs,
                    "weights_steps": [0] * len(answer),
                    "is_truncated": False,
                    "reward": rewards[group, sample],
                    "rewards": [rewards[group, sample]],
                    "prompt": '{"prompt": "a"}',
                    "text": "b",
                }
            )
    half = len(rows) // 2
    return GivenRollouts([pa.Table.from_pylist(part, ROLLOUT_SCHEMA) for part in (rows[:half], rows[half:])])


def train_online(
    rank: int,
    world_size: int,
    recorded: GivenRollouts,
    config: TrainConfig,
    start_from: Path | None = None,
    callbacks: tuple[Callback, ...] = (),
) -> None:
    """A worker without Ray and without engines."""
    run = RunDir(Path(config.run.output))
    run.path.mkdir(parents=True, exist_ok=True)
    job = WorkerJob(
        load_config(TrainConfig, config, {"training.callbacks": list(callbacks)}),
        run,
        config.training.max_steps or STEPS,
        (STEPS,),
        start_from,
    )
    train_worker(
        job,
        GivenData(rollouts=lambda: recorded),
        torch.device("cpu"),
        connect(job.run_dir, rank),
        world_size=world_size,
    )


def online_config(model: Path, run_dir: Path, *overrides: str) -> TrainConfig:
    rollout = [
        f"rollout.{item}" for item in ("rewards=r.py:f", "num_generations=3", "max_tokens=8", "steps_per_generation=2")
    ]
    settings = [*rollout, f"training.global_batch_size={PROMPTS}", "training.max_steps=4"]
    return make_config(model, run_dir, "objective.name=grpo", *settings, "optimizer.learning_rate=1e-3", *overrides)


OBJECTIVES = {
    "kl": ["objective.kl_weight=0.5"],
    "lora": ["objective.kl_weight=0.5", "training.method=lora"],
    "dpo": ["objective.name=online_dpo"],
    "distill": ["objective.name=online_distill", "objective.teacher={teacher}"],
}


@pytest.fixture(scope="module")
def options(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Returns the settings of an objective. The teacher is larger than the model, and has its own output layer."""
    folder = tmp_path_factory.mktemp("teacher")
    build_tiny_model(folder, hidden_size=64, tie_word_embeddings=False)
    return lambda objective: [one.format(teacher=folder) for one in OBJECTIVES[objective]]


@pytest.fixture(scope="module")
def alone(tiny_model_dir: Path, recorded: GivenRollouts, options: Any, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Runs in one process, by objective."""
    folder = tmp_path_factory.mktemp("alone")
    done: dict[str, Path] = {}

    def get(objective: str) -> Path:
        if objective not in done:
            done[objective] = folder / objective
            settings = [*options(objective), "checkpoint.interval_steps=1", "checkpoint.keep_last=9"]
            train_online(0, 1, recorded, online_config(tiny_model_dir, done[objective], *settings))
        return done[objective]

    return get


@pytest.mark.integration
@pytest.mark.parametrize("estimate", [1, 3, 9])
def test_an_estimated_epoch_of_prompts_ends_with_its_data(
    tiny_model_dir: Path, recorded: GivenRollouts, tmp_path: Path, estimate: int
) -> None:
    """Asking for a generation batch beyond the end would fail, because it isn't recorded."""
    config = online_config(tiny_model_dir, tmp_path, "rollout.max_staleness=1")
    run = RunDir(tmp_path)
    order = WindowedRun([5, 5, 5], PROMPTS).open(estimate=estimate).order
    window = make_token_table(range(5))
    data = GivenData(window, order, lambda _: window, rollouts=lambda: recorded)
    job = WorkerJob(config, run, estimate, (estimate,), None)
    result = train_worker(job, data, torch.device("cpu"), connect(job.run_dir), world_size=1)
    assert (result.steps, result.stopped) == (STEPS, None)


def assert_same(run: Path, other: Path) -> None:
    found, expected = (read_checkpoint(find_newest_checkpoint(one / "checkpoints")) for one in (run, other))  # type: ignore[arg-type]
    for name, tensor in expected.items():
        torch.testing.assert_close(found[name], tensor, rtol=1e-4, atol=1e-4, msg=lambda text, name=name: name + text)
    for key in ("train/loss", "train/grad_norm"):
        curves = [[line[key] for line in read_metrics(one) if key in line] for one in (run, other)]
        np.testing.assert_allclose(*curves, rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize(
    ("strategy", "objective"),
    [("ddp", "lora"), ("fsdp", "dpo"), ("fsdp", "lora"), ("deepspeed", "kl"), ("fsdp", "distill")],
)
def test_ranks_take_the_steps_of_one_process(
    pool: Ranks,
    alone: Any,
    options: Any,
    recorded: GivenRollouts,
    tiny_model_dir: Path,
    tmp_path: Path,
    strategy: str,
    objective: str,
) -> None:
    settings = [*options(objective), f"training.strategy={strategy}", "cluster.num_workers=2"]
    pool.run(2, train_online, recorded, online_config(tiny_model_dir, tmp_path, *settings))
    assert_same(tmp_path, alone(objective))


def list_requested_bytes(rank: int, world_size: int, recorded: GivenRollouts, config: TrainConfig) -> list[int]:
    with mock.patch("raylm.trainer.callbacks.rollouts.choose_weights_folder", wraps=choose_weights_folder) as choose:
        train_online(rank, world_size, recorded, config)
    return [call.args[1] for call in choose.call_args_list]


def test_zero3_asks_for_room_for_the_full_weights(
    pool: Ranks, recorded: GivenRollouts, tiny_model_dir: Path, tmp_path: Path
) -> None:
    settings = ["training.strategy=deepspeed", "deepspeed.stage=3", "cluster.num_workers=2", "training.max_steps=2"]
    [requested], _ = pool.run(2, list_requested_bytes, recorded, online_config(tiny_model_dir, tmp_path, *settings))
    state = read_checkpoint(tmp_path / "checkpoints/step-00000002")
    assert requested == 3 * sum(state[name].nbytes for name in state if name.startswith("model/"))


class FailsInTheThirdStep(Callback):
    def before_step(self, run: Run) -> None:
        if run.step == 2:
            raise UnscoredError("rollout", "no answer has a reward.")


def train_until_rewards_fail(rank: int, world_size: int, recorded: GivenRollouts, config: TrainConfig) -> None:
    """Rank 0 completes the checkpoint late, as with a large model."""
    complete = CheckpointWriter._complete

    def complete_late(writer: CheckpointWriter, *arguments: Any) -> None:
        time.sleep(0.5)
        complete(writer, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CheckpointWriter, "_complete", complete_late)
        with pytest.raises(UnscoredError):
            train_online(rank, world_size, recorded, config, callbacks=(FailsInTheThirdStep(),))
    assert Path(config.run.output, "checkpoints/step-00000002").is_dir(), "Ray Train now ends all workers"


def test_no_rank_reports_failed_rewards_before_the_checkpoint_is_complete(
    pool: Ranks, recorded: GivenRollouts, tiny_model_dir: Path, tmp_path: Path
) -> None:
    pool.run(2, train_until_rewards_fail, recorded, online_config(tiny_model_dir, tmp_path, "cluster.num_workers=2"))


def test_the_kl_term_has_a_value_after_the_first_step(alone: Any) -> None:
    values = [line["train/kl"] for line in read_metrics(alone("kl")) if "train/kl" in line]
    assert values[0] == pytest.approx(0, abs=1e-6)
    assert min(values[1:]) > 1e-6


@pytest.mark.integration
@pytest.mark.parametrize("objective", ["kl", "dpo", "distill"])
def test_each_metric_can_select_a_checkpoint(
    alone: Any, options: Any, tiny_model_dir: Path, tmp_path: Path, objective: str
) -> None:
    logged = {name for line in read_metrics(alone(objective)) for name in line} - {"step", "time"}
    assert logged <= set(list_run_metrics(online_config(tiny_model_dir, tmp_path, *options(objective))))


def test_only_runs_that_generate_rollouts_have_their_metrics(tiny_model_dir: Path, tmp_path: Path) -> None:
    def select(*settings: str) -> list[str]:
        known = list_run_metrics(make_config(tiny_model_dir, tmp_path, *settings))
        return [name for name in ("train/reward", "eval/completions/mean_length", "eval/perplexity") if name in known]

    agent = ("rollout.agent=a.py:solve", "rollout.max_tokens=8")
    assert select("eval=e.json") == ["eval/perplexity"]
    assert select("eval=e.json", *agent) == ["eval/completions/mean_length", "eval/perplexity"]
    assert select("objective=grpo", *agent) == ["train/reward"]
    assert select("objective=grpo", "eval=e.json", *agent) == ["train/reward", "eval/completions/mean_length"]


@pytest.mark.integration
@pytest.mark.parametrize("shares_prefixes", [True, False])
def test_micro_batches_exceed_the_limit_only_if_prompts_are_computed_once(
    alone: Any, recorded: GivenRollouts, tiny_model_dir: Path, tmp_path: Path, shares_prefixes: bool
) -> None:
    class Sizes(Callback):
        def after_step(self, run: Run, result: StepResult) -> None:
            run.log({"my/tokens": max(batch.num_tokens for batch in run.micro_batches)})

    settings = [
        *OBJECTIVES["kl"],
        "training.micro_batch_tokens=20",
        f"model.attention={'segments' if shares_prefixes else 'sdpa'}",
    ]
    train_online(0, 1, recorded, online_config(tiny_model_dir, tmp_path, *settings), callbacks=(Sizes(),))
    sizes = [line["my/tokens"] for line in read_metrics(tmp_path) if "my/tokens" in line]
    assert (max(sizes) > 20) == shares_prefixes
    assert_same(tmp_path, alone("kl"))


def test_the_kl_term_can_have_a_teacher(
    alone: Any, recorded: GivenRollouts, tiny_model_dir: Path, tmp_path: Path
) -> None:
    """Here, the teacher is the reference model, which the term uses by default."""
    settings = [*OBJECTIVES["kl"], f"objective.teacher={tiny_model_dir}"]
    train_online(0, 1, recorded, online_config(tiny_model_dir, tmp_path, *settings))
    assert_same(tmp_path, alone("kl"))


@pytest.mark.integration
def test_a_model_does_not_differ_from_itself(recorded: GivenRollouts, tiny_model_dir: Path, tmp_path: Path) -> None:
    """The common prompt of several rollouts is computed once by both models."""
    settings = ["objective.name=online_distill", f"objective.teacher={tiny_model_dir}", "optimizer.learning_rate=1e-9"]
    train_online(0, 1, recorded, online_config(tiny_model_dir, tmp_path, *settings))
    lines = [line for line in read_metrics(tmp_path) if "train/loss" in line]
    assert max(line["train/loss"] for line in lines) < 1e-5
    assert min(line["train/teacher_agrees"] for line in lines) == 1


def test_a_resumed_run_takes_the_same_step_given_the_same_rollouts(
    alone: Any, recorded: GivenRollouts, tiny_model_dir: Path, tmp_path: Path
) -> None:
    """From step 3, which is in the middle of a generation batch. The reference model is the base model."""
    config = online_config(tiny_model_dir, tmp_path, *OBJECTIVES["kl"])
    train_online(0, 1, recorded, config, alone("kl") / "checkpoints/step-00000003")
    found, expected = (read_checkpoint(run / "checkpoints/step-00000004") for run in (tmp_path, alone("kl")))
    assert all(torch.equal(found[name], tensor) for name, tensor in expected.items())
