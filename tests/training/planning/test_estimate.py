"""How the micro-batches affect a plan's memory and time."""

from collections.abc import Callable
from pathlib import Path

import pytest

import raylm
from raylm.training.planning import decide
from raylm.training.planning.layout import check_memory
from raylm.training.planning.plan import Plan
from tests.data.support import write_rows
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import make_config

pytestmark = pytest.mark.integration

MakePlan = Callable[..., Plan]


@pytest.fixture
def make_plan(tmp_path: Path) -> MakePlan:
    """Plans a run on eight examples of 200 tokens."""
    model = build_tiny_model(tmp_path / "model", max_position_embeddings=8192, num_hidden_layers=1)
    file = write_rows(tmp_path / "rows.jsonl", [{"input_ids": [5 + number] * 200} for number in range(8)])
    common = (f"data.train={file}", "data.max_seq_len=auto", "training.micro_batch_tokens=auto", "cluster.use_gpu=true")
    return lambda *settings, memory_gib=80: raylm.plan(
        make_config(model, tmp_path / "run", *common, *settings), memory_gib=memory_gib
    )


@pytest.mark.parametrize(
    "settings",
    [
        [],
        ["training.method=lisa", "lisa.num_active_layers=1", "training.precision=bf16", "training.global_batch_size=1"],
        ["training.strategy=deepspeed", "cluster.num_workers=2"],
        ["training.strategy=fsdp", "cluster.num_workers=[2, 4]"],
    ],
    ids=["larger micro-batches", "one micro-batch", "sharded", "elastic"],
)
def test_a_plan_has_the_estimate_that_a_run_acts_on(
    settings: list[str], make_plan: MakePlan, monkeypatch: pytest.MonkeyPatch
) -> None:
    candidates = []
    monkeypatch.setattr(
        decide, "find_layout", lambda *inputs: candidates.append(check_memory(*inputs)) or candidates[-1]
    )
    plan = make_plan(*settings)
    (candidate,) = candidates
    assert (plan.chosen, plan.limit_bytes) == (candidate.memory, candidate.limit_bytes)


def test_an_elastic_run_fits_if_its_most_workers_do(make_plan: MakePlan) -> None:
    sharded = ("training.strategy=fsdp", "training.micro_batch_tokens=200", "training.gradient_checkpointing=true")
    peaks = [make_plan(*sharded, f"cluster.num_workers={count}").chosen.peak for count in (2, 8)]
    between = sum(peaks) / 2 / 2**30
    assert not make_plan(*sharded, "cluster.num_workers=2", memory_gib=between).fits
    assert make_plan(*sharded, "cluster.num_workers=[2, 8]", memory_gib=between).fits


def test_a_plan_refuses_long_rows_that_leave_no_margin_as_training_does(make_plan: MakePlan, tmp_path: Path) -> None:
    rows = write_rows(tmp_path / "long.jsonl", [{"prompt": letter * 5000, "completion": "yes"} for letter in "ab"])
    settings = (f"data.train={rows}", "training.gradient_checkpointing=true", "training.micro_batch_tokens=1024")
    tight_gib = 1.05 * make_plan(*settings).chosen.peak / 2**30
    assert make_plan(*settings, "data.max_seq_len=6000", memory_gib=tight_gib).fits
    grown = make_plan(*settings, memory_gib=tight_gib)
    assert (grown.chosen.fits, grown.is_refused, grown.fits) == (True, True, False)


def test_a_long_plan_says_that_it_compiles(make_plan: MakePlan, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "compile" not in make_plan("training.precision=bf16").auto_settings
    monkeypatch.setattr("raylm.training.planning.compilation.MIN_DURATION_S", 0)
    assert "compile=true" in str(make_plan("training.precision=bf16"))


def test_a_generous_length_limit_costs_short_data_no_memory(make_plan: MakePlan) -> None:
    plan = make_plan()
    assert plan.micro_batch_tokens == 8 * 200
    assert plan.chosen == make_plan("data.max_seq_len=256").chosen


def test_memory_is_planned_for_an_example_above_the_micro_batch_size(make_plan: MakePlan) -> None:
    plan = make_plan("training.micro_batch_tokens=16")
    assert "micro-batches   up to 200 tokens" in str(plan)
    assert plan.chosen == make_plan("training.micro_batch_tokens=200").chosen


def test_the_time_includes_idling(make_plan: MakePlan, caplog: pytest.LogCaptureFixture) -> None:
    busy = make_plan("cluster.num_workers=2", "training.global_batch_size=2")
    assert "will be idle" not in caplog.text
    idle = make_plan("cluster.num_workers=2", "training.global_batch_size=1")
    assert "will be idle 50%" in caplog.text
    assert "workers are idle 50% of the time" in str(idle)
    assert idle.duration.max_s == pytest.approx(2 * busy.duration.max_s)


def test_a_long_shared_prefix_leads_to_advice_that_works(
    make_plan: MakePlan, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    rows = [{"input_ids": [4] * 1000 + [token] * 20, "labels": [-100] * 1000 + [token] * 20} for token in range(5, 13)]
    settings = (f"data.train={write_rows(tmp_path / 'tools.jsonl', rows)}", "training.num_epochs=1")
    assert make_plan(*settings, "training.micro_batch_tokens=2048").computed_tokens == 1160
    assert "Long shared prefixes" not in caplog.text
    assert make_plan(*settings, "training.micro_batch_tokens=1024").computed_tokens == 8160
    assert "7.0 times as many tokens as it would with micro_batch_tokens=2048" in caplog.text


def test_a_plan_says_if_a_larger_batch_would_share_a_prefix(make_plan: MakePlan, tmp_path: Path) -> None:
    rows = [{"input_ids": [4] * 80 + [token] * 20} for token in range(5, 13)]
    data = f"data.train={write_rows(tmp_path / 'tools.jsonl', rows)}"
    advice = "saves nothing at this batch size; global_batch_size=4 would save 60% of the tokens"
    assert advice in str(make_plan(data, "training.global_batch_size=1"))
    assert "prefix sharing  saves 60% of the tokens" in str(make_plan(data, "training.global_batch_size=4"))
    unrelated = write_rows(tmp_path / "texts.jsonl", [{"input_ids": [token] * 100} for token in range(5, 13)])
    assert "saves nothing on this data" in str(make_plan(f"data.train={unrelated}", "training.global_batch_size=1"))


@pytest.mark.parametrize(("value", "warns"), [(1, False), (4, True)])
def test_a_batch_size_given_as_the_micro_batch_size_gets_a_warning(
    value: int, warns: bool, make_plan: MakePlan, caplog: pytest.LogCaptureFixture
) -> None:
    make_plan(f"training.micro_batch_tokens={value}")
    assert ("counts tokens, not examples" in caplog.text) == warns


@pytest.mark.parametrize("is_small", [True, False])
def test_an_online_plan_reads_prompts_and_covers_the_engine(
    is_small: bool, make_plan: MakePlan, tmp_path: Path
) -> None:
    file = write_rows(tmp_path / "prompts.jsonl", [{"prompt": f"Say {number}", "answer": "1"} for number in range(8)])
    rewards = Path(__file__).parents[3] / "examples/recipes/gsm8k_rewards.py"
    settings = (f"data.train={file}", "objective=grpo", f"rewards={rewards}:correct_answer", "rollout.max_tokens=64")
    plan = make_plan(
        *settings,
        f"data.window_bytes={2**20 if is_small else 256}",
        f"rollout.engine.gpu_memory_utilization={0.5 if is_small else 0.01}",
    )
    assert (plan.sequences, plan.engine.is_shared, plan.fits) == (8, True, is_small)
    assert plan.tokens_per_step > plan.global_batch_size * 8 * 32
    assert plan.engine.describe() in str(plan)


@pytest.mark.parametrize("setting", ["data.eval_ratio=0.25", "data.eval_ratio=0"])
def test_an_evaluation_fills_its_micro_batch_even_if_steps_are_small(make_plan: MakePlan, setting: str) -> None:
    small_steps = (setting, "training.global_batch_size=1", "training.gradient_checkpointing=true")
    small, large = (make_plan(*small_steps, f"training.micro_batch_tokens={size}").chosen for size in (200, 8192))
    assert (large.peak > 2 * small.peak) if setting.endswith("25") else (large.peak == small.peak)
