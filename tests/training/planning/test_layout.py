"""The workers, strategy and micro-batch size that `auto` chooses on described machines."""

import runpy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raylm.cluster.hardware import Gpu
from raylm.config.load import load_config, replace_overrides
from raylm.config.train import TrainConfig
from raylm.errors import DoesNotFitError
from raylm.training.planning import estimator, network
from raylm.training.planning.advice import advise_after_failure, list_overrides
from raylm.training.planning.hardware import PROCESS_BYTES, Machines
from raylm.training.planning.layout import check_memory
from raylm.training.planning.plain_settings import find_plain_settings
from raylm.training.planning.search import LayoutEstimate, search_layouts
from raylm.utils.display import warn_once
from tests.support.machines import (
    A100,
    H100,
    MODELS,
    T4,
    describe_machines,
    describe_online_machines,
    describe_run,
    describe_workload,
    plan_step_tokens,
    trace_exactly,
)
from tests.support.model_sizes import GIB, describe_text
from tests.support.suites import slow_after
from tests.training.planning.support import FULL, GRPO, Describe, cards, get_choice

pytestmark = pytest.mark.integration

SHARDED = {"deepspeed", "fsdp"}


def choose(config: TrainConfig, machines: Machines, num_rows: int = 50_000) -> LayoutEstimate:
    estimate = search_layouts(config, describe_workload(config, num_rows), machines)
    assert estimate.has_room()
    assert estimate.layout.apply(config) == estimate.config, "nothing else depends on the hardware"
    return estimate


@pytest.mark.parametrize(
    ("settings", "machines"),
    [
        ([], cards(79, 8, 8)),
        ([], replace(cards(79, 8), free_gpus=(3,))),
        ([], replace(cards(79, 8), free_gpus=())),
        ([], cards(3, 1)),
        ([FULL], cards(79, 8)),
    ],
)
def test_a_run_that_fits_stays_unsharded_on_one_nodes_free_gpus(
    describe: Describe, settings: list[str], machines: Machines
) -> None:
    num_workers, strategy, _ = get_choice(choose(describe(*settings), machines))
    assert num_workers <= max(machines.free_gpus, default=1)
    assert strategy == ("ddp" if num_workers > 1 else "single")


def test_a_larger_dataset_gets_more_gpus(describe: Describe) -> None:
    small, medium, large = (choose(describe(), cards(79, 8), rows).memory.workers for rows in (100, 7500, 10**6))
    assert 1 == small <= medium <= large == 8


def test_a_tight_fit_is_preferred_to_waiting_for_a_busy_gpu(describe: Describe) -> None:
    config = describe()
    estimate = search_layouts(config, describe_workload(config), replace(cards(2.4, 2), free_gpus=(1,)))
    assert (estimate.memory.workers, estimate.has_room(share=1)) == (1, True)


def test_spare_memory_enlarges_micro_batches_unless_attention_needs_a_mask(describe: Describe) -> None:
    runs = [([], 3), (["attention=eager"], 79), ([], 79)]
    tight, masked, ample = (get_choice(choose(describe(*settings), cards(gib, 1)))[2] for settings, gib in runs)
    assert tight == masked < ample


def test_given_settings_win(describe: Describe) -> None:
    def choose_with(*settings: str) -> tuple[int, str, int]:
        return get_choice(choose(describe(*settings), cards(79, 8)))

    assert choose_with("num_workers=2", "strategy=fsdp", "micro_batch_tokens=512") == (2, "fsdp", 512)
    assert choose_with("num_workers=[2, 6]")[0] == 6
    assert choose_with("strategy=single")[:2] == (1, "single")


@pytest.mark.parametrize(
    ("settings", "machines", "strategies"),
    slow_after(
        3,
        [
            ([FULL], cards(12, 8), {"deepspeed"}),  # the first choice, where it fits
            ([FULL], cards(5, 8), SHARDED),
            ([FULL], describe_machines(T4, 8), {"fsdp"}),  # our DeepSpeed strategy has no fp16
            ([FULL, "ema_decay=0.99"], cards(12, 8), {"fsdp"}),
            ([FULL], cards(7, 2, 2, 2), SHARDED),
            ([], cards(2.1, 8), SHARDED),
        ],
    ),
)
def test_a_run_that_is_too_large_for_one_gpu_is_sharded(
    describe: Describe, settings: list[str], machines: Machines, strategies: set[str]
) -> None:
    num_workers, strategy, _ = get_choice(choose(describe(*settings), machines))
    assert 1 < num_workers <= sum(machines.total_gpus)
    assert strategy in strategies


def test_a_run_waits_for_no_more_busy_gpus_than_it_needs(describe: Describe) -> None:
    machines = replace(cards(14, 8), free_gpus=(1,))
    fewer = describe(FULL, f"num_workers={choose(describe(FULL), machines).memory.workers - 1}")
    assert not search_layouts(fewer, describe_workload(fewer), machines).has_room()


@pytest.mark.parametrize(("strategy", "share"), [("deepspeed", 0.9), ("fsdp", 0.9), ("ddp", 0.7)])
def test_a_sharded_run_spends_more_memory_on_micro_batches(describe: Describe, strategy: str, share: float) -> None:
    config = describe(FULL, f"strategy={strategy}", "gradient_checkpointing=true")
    workload = describe_workload(config)
    gib = search_layouts(config, workload, cards(79, 8)).peak_bytes / GIB / share
    assert search_layouts(config, workload, cards(gib + 0.01, 8)).config.training.micro_batch_limit == 8192
    assert search_layouts(config, workload, cards(gib - 0.01, 8)).config.training.micro_batch_limit < 8192


@pytest.mark.parametrize(("gib", "num_workers"), [(79, 1), (12, 2), (8, 3)])
def test_a_trial_takes_the_fewest_gpus(describe: Describe, gib: float, num_workers: int) -> None:
    config = describe(FULL)
    assert get_choice(search_layouts(config, describe_workload(config), cards(gib, 8), fewest=True))[0] == num_workers


@pytest.mark.parametrize(
    "settings",
    [
        [],
        ["gradient_checkpointing=false"],
        ["method=lisa"],
        ["method=lisa", "strategy=deepspeed", "micro_batch_tokens=1024"],
        [FULL],
        [FULL, "strategy=fsdp"],
        [FULL, "strategy=deepspeed"],
        [FULL, "micro_batch_tokens=1024"],
        [FULL, "micro_batch_tokens=1024", "gradient_checkpointing=false"],
    ],
    ids=str,
)
def test_the_arithmetic_is_at_least_an_exact_trace(describe: Describe, settings: list[str]) -> None:
    config = describe(*settings)
    workload = describe_workload(config)
    estimate = search_layouts(config, workload, cards(79, 2))
    assert 0.98 <= estimate.memory.peak / trace_exactly(estimate, workload).peak <= 1.5


@pytest.mark.parametrize(
    ("machines", "num_traces"), [(cards(14, 8), 2), (Machines(host_bytes=99 * GIB, use_gpu=False), 0)]
)
def test_a_choice_traces_once_per_checkpointing_mode_on_gpus_and_never_on_cpus(
    describe: Describe, machines: Machines, num_traces: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    trace = estimator.trace_micro_batch
    monkeypatch.setattr(estimator, "trace_micro_batch", lambda *args, **sizes: calls.append(1) or trace(*args, **sizes))
    estimator._load_cached.cache_clear()
    config = describe(FULL, "max_seq_len=777")
    estimate = check_memory(config, describe_workload(config), machines)
    assert (len(calls), estimate.memory.workers) == (num_traces, 8 if machines.use_gpu else 1)


@pytest.mark.parametrize(
    ("settings", "machines", "advice"),
    slow_after(
        2,
        [
            ([FULL], cards(13.4, 1), "method=lora"),
            ([FULL, "freeze=[norm]"], cards(1.6, 1), "method=qlora freeze=[]"),
            ([FULL, "learning_rate=1e-5"], cards(12, 1), "method=lora learning_rate=auto"),
            ([FULL, "num_workers=1"], cards(12, 8), "num_workers=auto"),
            ([FULL, "strategy=ddp"], cards(12, 8), "strategy=auto"),
            ([FULL], replace(cards(12, 1), can_grow=True), "num_workers=2"),
            ([FULL, "strategy=fsdp", "cpu_offload=true"], cards(79, 1, host_gib=8), "fsdp=null strategy=auto"),
            (["method=lisa"], cards(7, 1), "lisa.num_active_layers=1"),
            (["method=lisa"], cards(79, 1, host_gib=3), "method=lora"),
            ([FULL, "precision=fp32"], Machines(host_bytes=12 * GIB, use_gpu=False), "method=lora"),
            (["objective=grpo", "rewards=r.py:f"], cards(1.6, 1), ""),
        ],
    ),
)
def test_a_refusal_has_advice_that_fits(
    describe: Describe, settings: list[str], machines: Machines, advice: str, caplog: pytest.LogCaptureFixture
) -> None:
    config = describe(*settings)
    workload = describe_workload(config)
    with pytest.raises(DoesNotFitError) as caught:
        check_memory(config, workload, machines)
    assert (caught.value.where, list(caught.value.overrides)) == (config.model.path, advice.split())
    assert not advice or check_memory(describe(*settings, *advice.split()), workload, machines).has_room()
    caplog.clear()
    assert check_memory(describe(*settings, "on_shortage=warn"), workload, machines).is_impossible
    assert caught.value.problem in caplog.text


@pytest.mark.parametrize(
    ("settings", "machines"),
    slow_after(
        2,
        [
            ([FULL], cards(13.6, 1)),
            ([FULL, "strategy=fsdp", "cpu_offload=true"], cards(1, 1)),
            (["precision=bf16"], Machines(host_bytes=PROCESS_BYTES + GIB, use_gpu=False)),
            ([], Machines(free_gpus=(8,), total_gpus=(8,))),
            (["num_workers=64"], Machines(can_grow=True)),
            ([FULL, "num_workers=[1, 8]"], cards(12, 8)),
            ([], describe_machines(replace(T4, is_busy=True), 7)),
        ],
    ),
    ids=["activations", "offloaded", "memory-mapped", "unknown size", "no node", "elastic minimum", "busy"],
)
def test_what_is_uncertain_only_gets_a_warning(
    describe: Describe, settings: list[str], machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    config = describe(*settings, "export.enabled=false")
    check_memory(config, describe_workload(config), machines)
    assert [record.levelname for record in caplog.records].count("WARNING") == 1


def test_a_length_that_auto_raised_must_fit(describe: Describe) -> None:
    config = describe(FULL, "export.enabled=false")
    workload = replace(describe_workload(config), has_grown_length=True)
    with pytest.raises(DoesNotFitError, match=r"too little memory.*It fits with .*lower max_seq_len"):
        check_memory(config, workload, cards(13.6, 1))


@pytest.mark.parametrize(
    ("settings", "gpus_per_node", "warns"),
    [
        ([FULL, "strategy=deepspeed"], 8, True),
        ([FULL, "strategy=deepspeed"], 16, False),
        (["strategy=fsdp"], 8, True),
        (["strategy=fsdp", "shard_size=8"], 8, False),
        ([], 8, False),
        ([FULL], 8, True),
        ([FULL, "global_batch_size=4096"], 8, False),
    ],
    ids=str,
)
def test_gpus_that_would_mostly_wait_for_the_network_get_a_warning(
    describe: Describe, settings: list[str], gpus_per_node: int, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    config = describe("num_workers=16", *settings)
    check_memory(config, describe_workload(config), cards(79, gpus_per_node))
    assert any(record.name == network.__name__ for record in caplog.records) == warns


@pytest.mark.parametrize(
    ("settings", "gpus", "method"), [([], 1, "lora"), ([FULL], 8, "full"), ([FULL, "max_seq_len=64"], 1, "lora")]
)
def test_the_advice_after_running_out_of_memory_needs_less_on_the_same_machines(
    describe: Describe, settings: list[str], gpus: int, method: str
) -> None:
    config = describe(*settings)
    workload = describe_workload(config, 1000 if len(settings) == 2 else 50_000)
    failed = search_layouts(config, workload, cards(79, gpus))
    advised = load_config(
        TrainConfig,
        config,
        list_overrides(advise_after_failure(config, workload, failed.machines, failed.config, on_host=False)),
    )
    assert advised.training.method == method
    assert search_layouts(advised, workload, failed.machines).peak_bytes < 0.95 * trace_exactly(failed, workload).peak


def test_the_plan_covers_the_longest_row_and_unread_windows(tmp_path: Path) -> None:
    """gpt-oss stores the scores of all token pairs: 64 heads x 3,939² x 2 bytes are 1.85 GiB for each copy."""
    config = describe_run(MODELS["gpt-oss-20b"] | {"num_hidden_layers": 2}, tmp_path, "micro_batch_tokens=4096")
    short = describe_workload(config, longest=300)
    workloads = (short, describe_workload(config, longest=3939), replace(short, is_complete=False))
    peaks = [search_layouts(config, workload, cards(79, 1)).peak_bytes / GIB for workload in workloads]
    assert peaks[0] + 2 * 1.85 < peaks[1] < peaks[2]


def test_a_resumed_run_is_not_told_to_continue_with_another_method(describe: Describe) -> None:
    config = describe(FULL)
    with pytest.raises(DoesNotFitError) as caught:
        check_memory(config, describe_workload(config), cards(12, 1), resumes=True)
    assert not caught.value.overrides


def test_no_micro_batch_is_larger_than_a_step(describe: Describe) -> None:
    config = describe("global_batch_size=2")
    assert describe_workload(config, longest=20).describe_micro_batch(config).tokens == 40


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "method", "strategy", "has_room"),
    [
        ("Qwen3 8B", "full", "deepspeed", True),
        ("Llama 70B", "lora", "fsdp", True),
        ("Qwen3 32B", "full", "fsdp", False),
    ],
)
def test_real_sizes_on_eight_h100s(tmp_path: Path, model: str, method: str, strategy: str, has_room: bool) -> None:
    config = describe_run(MODELS[model], tmp_path, f"method={method}")
    estimate = check_memory(config, describe_workload(config), describe_machines(H100, 8))
    assert (*get_choice(estimate)[:2], estimate.has_room()) == (8, strategy, has_room)


@pytest.mark.slow
def test_llama_8b_takes_one_micro_batch_per_step_on_eight_40_gb_cards(tmp_path: Path) -> None:
    config = describe_run(MODELS["Llama 8B"], tmp_path, FULL)
    workload = describe_workload(config)
    estimate = search_layouts(config, workload, describe_machines(A100, 8))
    assert (estimate.config.strategy, estimate.has_room()) == ("deepspeed", True)
    assert plan_step_tokens(estimate, workload, num_steps=5).shape == (5, 8)


def plan_online(config: TrainConfig, gib: float, *gpus_by_node: int) -> LayoutEstimate:
    machines = describe_online_machines(config, Gpu("card", round(gib * GIB)), *gpus_by_node)
    estimate = check_memory(config, describe_workload(config), machines)
    assert estimate
    return estimate


@pytest.mark.parametrize(
    ("settings", "gib", "gpus", "num_workers", "is_shared"),
    slow_after(
        2,
        [
            ([], 24, [1], 1, True),
            ([], 24, [8], 8, True),
            ([], 24, [8, 8], 8, True),
            (["num_workers=2"], 24, [8], 2, True),
            ([], 4, [8], 7, False),
            (["num_engines=2"], 24, [8], 6, False),
            (["max_staleness=1"], 24, [8], 7, False),
            (["max_staleness=1"], 24, [1], 1, True),
            (["rollout.engine.tensor_parallel_size=2"], 24, [8], 6, False),
        ],
    ),
)
def test_every_gpu_generates_unless_the_engines_need_their_own(
    describe: Describe, settings: list[str], gib: float, gpus: list[int], num_workers: int, is_shared: bool
) -> None:
    estimate = plan_online(describe(*GRPO, *settings), gib, *gpus)
    assert (estimate.memory.workers, estimate.engine.is_shared, estimate.has_room()) == (num_workers, is_shared, True)


def test_a_sleeping_engines_tensors_are_pinned_in_powers_of_two(tmp_path: Path) -> None:
    """Qwen2.5-7B has 14 GiB of weights. Per layer, vLLM has 31.5, 24.5, 259 and 129.5 MiB, and each table has 1,040."""
    model = {"model_type": "qwen2", **describe_text(152064, 3584, 18944, 28, 28, 4, 128)}
    engine = plan_online(describe_run(model, tmp_path, *GRPO), 80, 1).engine
    assert engine.host == pytest.approx((28 * (32 + 32 + 512 + 256) + 2 * 2048) * 2**20, rel=0.01)


def test_an_online_run_counts_its_engine_and_reference_weights(describe: Describe) -> None:
    asleep = plan_online(describe(*GRPO), 24, 1)
    assert asleep.engine.required - 4 * 8 * 128 * 2 * 2 * 1024 == pytest.approx(1.7 * GIB, rel=0.01)
    assert asleep.peak_bytes - asleep.memory.required == pytest.approx((0.45 * 24 + 1) * GIB)
    awake = plan_online(describe(*GRPO, "max_staleness=1", "kl_weight=0.1"), 24, 1)
    assert awake.peak_bytes - awake.memory.peak == pytest.approx((0.45 * 24 + 1) * GIB)
    assert (asleep.memory.host, awake.memory.host) == (0, 8 * awake.estimator.num_trainable)


@pytest.mark.parametrize(
    ("settings", "gib", "num_gpus", "advice"),
    slow_after(
        2,
        [
            ([], 3.6, 1, ""),
            (["num_workers=2"], 3.6, 2, "num_workers=auto"),
            ([FULL], 12, 1, "method=lora"),
            (["rollout.engine.dtype=float32"], 3.6, 4, "rollout.engine.tensor_parallel_size=2"),
        ],
    ),
)
def test_an_online_refusal_has_advice_that_fits(
    describe: Describe, settings: list[str], gib: float, num_gpus: int, advice: str
) -> None:
    with pytest.raises(DoesNotFitError) as caught:
        plan_online(describe(*GRPO, *settings), gib, num_gpus)
    assert list(caught.value.overrides) == advice.split()
    assert not advice or plan_online(describe(*GRPO, *settings, advice), gib, num_gpus).has_room()


def test_after_running_out_of_memory_the_engine_gets_its_own_gpu(describe: Describe) -> None:
    config = describe(*GRPO, "micro_batch_tokens=1024")
    failed = plan_online(config, 24, 2)
    advice = advise_after_failure(config, describe_workload(config), failed.machines, failed.config, on_host=False)
    assert not plan_online(describe(*GRPO, *list_overrides(advice)), 24, 2).engine.is_shared


@pytest.mark.parametrize(
    ("settings", "gib", "strategy"),
    [
        (["num_workers=[2, 6]"], 79, "single"),
        (["num_workers=2", "sequence_parallel_size=2", "attention=segments"], 79, "single"),
        ([FULL, "strategy=deepspeed", "deepspeed.stage=3"], 10, "fsdp"),
    ],
)
def test_the_plainest_settings_fit(describe: Describe, settings: list[str], gib: int, strategy: str) -> None:
    config = describe(*settings)
    workload = describe_workload(config)
    machines = cards(gib, 8)
    advice = find_plain_settings(config, workload, machines, search_layouts(config, workload, machines).config)
    plain = search_layouts(describe(*settings, *list_overrides(advice)), workload, machines)
    assert plain.has_room()
    assert (plain.config.strategy, plain.config.model.attention) == (strategy, "sdpa")
    assert not plain.config.training.fast_layers


def test_plain_settings_keep_a_deepspeed_files_schedule(describe: Describe, tmp_path: Path) -> None:
    file = tmp_path / "zero3.json"
    file.write_text('{"zero_optimization": {"stage": 3}, "bf16": {"enabled": true}, "scheduler": {"type": "WarmupLR"}}')
    settings = [FULL, "strategy=deepspeed", f"deepspeed.config={file}"]
    config = describe(*settings)
    advice = find_plain_settings(config, describe_workload(config), cards(79, 8), config)
    plain = describe(*replace_overrides(TrainConfig, settings, list_overrides(advice)))
    assert not plain.deepspeed.config
    assert (plain.schedule.name, plain.training.precision) == ("constant", "bf16")


def test_the_lisa_job_accepts_advice_that_keeps_lisa(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With Llama's real vocabulary, the embeddings outweigh the layers."""

    def check_run(settings: dict[str, Any], overrides: list[str]) -> None:
        config = load_config(TrainConfig, settings, overrides)
        assert check_memory(config, describe_workload(config), cards(16, 1)).has_room()

    describe_run(MODELS["Llama 8B"] | {"num_hidden_layers": 4}, tmp_path)
    monkeypatch.setattr("raylm.train", check_run)
    job = runpy.run_path(str(Path(__file__).parents[3] / "jobs/train_lisa.py"))
    with pytest.raises(DoesNotFitError) as caught:
        job["main"](job["parser"].parse_args([f"--model={tmp_path}"]))
    assert caught.value.overrides == ["freeze=[embed_tokens,lm_head]"]
    job["main"](job["parser"].parse_args([f"--model={tmp_path}", *caught.value.overrides]))


@pytest.mark.parametrize(("intermediate_size", "pinned_size"), [(8192, 8192), (8200, 16384)])
def test_fsdps_pinned_shards_are_rounded_up(intermediate_size: int, pinned_size: int, tmp_path: Path) -> None:
    model = MODELS["Llama 8B"] | {"num_hidden_layers": 1, "vocab_size": 4096, "intermediate_size": intermediate_size}
    config = describe_run(model, tmp_path, FULL, "strategy=fsdp", "cpu_offload=true")
    memory = search_layouts(config, describe_workload(config), cards(79, 1)).memory
    added = 3 * 4096 * (pinned_size - intermediate_size) * 4
    assert memory.host == memory.weights + memory.gradients + memory.optimizer + 2 * added
