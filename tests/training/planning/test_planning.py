"""Estimates of `raylm plan`, compared with real steps: memory of tensors, number of steps and tokens."""

import gc
import json
import shutil
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.config.trainer import OptimizerConfig
from raylm.data.batching.batch import collate
from raylm.errors import ConfigError, DataError, ModelError, RunDirError
from raylm.models.load import load_model
from raylm.models.prepare import prepare_model
from raylm.objectives.module import LossModule
from raylm.optim.build import build_optimizer
from raylm.trainer.step import train_step
from raylm.trainer.strategies.base import SingleStrategy
from raylm.training.planning.estimate import Plan
from raylm.training.planning.hardware import PROCESS_BYTES
from raylm.training.planning.memory import STRATEGY_VARIANTS, Memory, format_strategy
from raylm.training.planning.optimizer_state import estimate_state_bytes
from raylm.training.planning.plan import _format_parts, _format_totals, format_plan
from raylm.training.preflight import check_run
from tests.data.support import write_rows
from tests.support import in_process
from tests.support.conversations import PAIRS
from tests.support.settings import PLAIN_FULL
from tests.support.small_updates import build_bf16_model
from tests.support.tiny_model import build_tiny_model, build_tokenizer
from tests.trainer.support import load_module, make_config

pytestmark = pytest.mark.integration

CPU = torch.device("cpu")
SIZES = {"hidden_size": 128, "intermediate_size": 320, "max_position_embeddings": 512, "num_hidden_layers": 3}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Large enough for its tensors to outweigh counters and positions."""
    return build_tiny_model(tmp_path_factory.mktemp("planned") / "model", **SIZES)


@pytest.fixture(scope="module")
def one_block(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The default model, because a plan traces every block several times."""
    return build_tiny_model(tmp_path_factory.mktemp("planned") / "model", **{**SIZES, "num_hidden_layers": 1})


@pytest.fixture
def make_plan(one_block: Path, write_dataset: Any, tmp_path: Path) -> Any:
    data = write_dataset(PAIRS)

    def make(*overrides: str, **options: Any) -> Plan:
        base = {
            **PLAIN_FULL,
            "model": {"path": str(one_block)},
            "data": {"train": str(data), "max_seq_len": 256, "loss_on": "all", "cache": False},
            "run": {"output": str(tmp_path / "run")},
            "training": {"global_batch_size": 1, "micro_batch_tokens": 256, "num_epochs": 1, "precision": "fp32"},
        }
        return raylm.plan(base, list(overrides), tokens_per_second=100.0, **options)

    return make


@pytest.fixture
def plan_three_blocks(make_plan: Any, model: Path) -> Any:
    return partial(make_plan, f"model.path={model}")


@pytest.fixture
def large_micro_batch(tmp_path: Path) -> list[str]:
    """Block inputs outweigh the gradients here, so offloading lowers the peak. A few long sequences are much faster to
    trace than many short ones."""
    data = tmp_path / "long.jsonl"
    data.write_text("\n".join(json.dumps({"text": letter * 500}) for letter in "abcdefgh"))
    return [
        f"data.train={data}",
        "data.max_seq_len=512",
        "training.micro_batch_tokens=4096",
        "training.global_batch_size=8",
    ]


def _steps(model: Path, overrides: list[str], accumulation: int) -> tuple[int, int]:
    """Bytes of weights, gradients and optimizer state, counted over the tensors, and the most that was allocated beside
    the weights, by torch's own account of allocations."""
    config = load_config(TrainConfig, {**PLAIN_FULL, "model.path": str(model), "data.train": "unused.json"}, overrides)
    module = LossModule(prepare_model(load_model(config.model, CPU), config))
    module.train()
    strategy = SingleStrategy(module, lambda named: build_optimizer(named, config.optimizer), CPU)
    batch = collate([np.arange(64, dtype=np.int32)] * 4, [np.ones(64, bool)] * 4)
    held = 0
    update = strategy.optimizer_step

    def counted_update() -> None:
        nonlocal held
        tensors = [*module.parameters(), *(p.grad for p in module.parameters() if p.grad is not None)]
        states = [value for slots in strategy.optimizer.state.values() for value in slots.values()]
        held = sum(tensor.numel() * tensor.element_size() for tensor in [*tensors, *states])
        update()

    strategy.optimizer_step = counted_update  # type: ignore[method-assign]
    gc.collect()
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as profiler:
        for step in range(2):
            train_step(strategy, [batch] * accumulation, max_grad_norm=1.0, precision="fp32", step=step)
    live = highest = 0
    for event in sorted(profiler.profiler.kineto_results.events(), key=lambda event: event.start_ns()):
        if event.name() == "[memory]":
            live += event.nbytes()
            highest = max(highest, live)
    return held, highest


@pytest.mark.parametrize(
    ("accumulation", "overrides"),
    [
        (1, ["training.method=full", "loss.label_smoothing=0.1"]),
        (2, ["training.method=full", "loss.neftune_alpha=5"]),
        (1, ["training.method=full", "training.gradient_checkpointing=true"]),
        (2, ["training.method=lora", "lora.rank=8"]),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else str(value),
)
def test_planned_bytes_are_those_of_a_step(
    model: Path, plan_three_blocks: Any, tmp_path: Path, overrides: list[str], accumulation: int
) -> None:
    rows = write_rows(tmp_path / "rows.jsonl", [{"input_ids": [token] * 64} for token in range(5, 13)])
    plan = plan_three_blocks(*overrides, f"data.train={rows}", f"training.global_batch_size={4 * accumulation}")
    held, highest = _steps(model, overrides, accumulation)
    row = plan.chosen
    assert row.weights + row.gradients + row.optimizer == pytest.approx(held, rel=0.005)
    assert row.peak - row.weights == pytest.approx(highest, rel=0.05)


def test_models_with_experts_are_planned(make_plan: Any, tmp_path: Path) -> None:
    """Two of eight experts are active: a token has a quarter of their operations, and the step all of their memory."""
    from transformers import MixtralConfig, MixtralForCausalLM

    folder = tmp_path / "experts"
    tokenizer = build_tokenizer()
    sizes: Any = {**SIZES, "num_local_experts": 8, "num_attention_heads": 4, "num_key_value_heads": 2}
    MixtralForCausalLM(MixtralConfig(vocab_size=len(tokenizer), **sizes)).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    plan = make_plan(f"model.path={folder}")
    held, highest = _steps(folder, [], 1)
    row = plan.chosen
    assert row.weights + row.gradients + row.optimizer == pytest.approx(held, rel=0.005)
    assert row.peak - row.weights == pytest.approx(highest, rel=0.1)
    assert plan.flops_per_token < 6 * plan.parameters / 3


def test_a_folder_without_weights_is_planned_but_not_trained(
    make_plan: Any, write_dataset: Any, tmp_path: Path
) -> None:
    folder = build_bf16_model(tmp_path / "model")
    settings = ["training.method=lora", "training.precision=bf16", f"model.path={folder}"]
    settings += ["objective.name=distill", f"objective.teacher={folder}"]
    expected = make_plan(*settings).chosen
    (folder / "model.safetensors").unlink()
    assert make_plan(*settings).chosen == expected
    other = build_bf16_model(tmp_path / "other")
    for setting in (f"model.path={other}", f"objective.teacher={other}"):
        with pytest.raises(ModelError, match="model: has no weights"):
            check_run(make_config(folder, tmp_path / "run", f"data.train={write_dataset(PAIRS)}", *settings, setting))


def test_bf16_keeps_products_in_half_the_bytes(make_plan: Any) -> None:
    one = make_plan("training.global_batch_size=8").chosen
    other = make_plan("training.global_batch_size=8", "training.precision=bf16").chosen
    assert one.weights == other.weights
    assert other.activations < one.activations


def test_sharing_divides_what_is_held(plan_three_blocks: Any) -> None:
    """Exactly as ZeRO defines its stages: optimizer state, gradients too, weights too."""
    rows = {row.name: row for row in plan_three_blocks("cluster.num_workers=2", "training.global_batch_size=32").memory}
    single = rows["single"]
    assert (single.workers, rows["ddp"].workers) == (1, 2)
    assert rows["ddp"].communication == 0  # gradients lie in the buckets that are exchanged
    # The buckets outlive a micro-batch, like the gradients that `single` accumulates.
    assert rows["ddp"].peak == single.peak
    for name in ("fsdp", "fsdp reshard_after_forward=false", "deepspeed stage=3"):
        for part in ("weights", "gradients", "optimizer"):
            assert getattr(rows[name], part) == pytest.approx(getattr(single, part) / 2, rel=0.01)
    assert rows["deepspeed stage=1"].weights == single.weights
    assert rows["deepspeed stage=1"].optimizer == pytest.approx(single.optimizer / 2 + single.weights / 2, rel=0.01)
    assert rows["fsdp"].peak < rows["fsdp reshard_after_forward=false"].peak
    offloaded = rows["deepspeed stage=3 offload_optimizer=true offload_param=true"]
    assert offloaded.host > rows["deepspeed stage=3"].host


def test_layouts_are_named_as_the_command_line_accepts_them() -> None:
    for strategy, settings in STRATEGY_VARIANTS:
        section = {f"{strategy}.{key}": value for key, value in settings.items()}
        base = {"model.path": "m", "data.train": "d", "training.strategy": strategy, **section}
        name, *shown = format_strategy(load_config(TrainConfig, base)).split()
        assert (name, dict(item.split("=") for item in shown)) == (
            strategy,
            {key: str(value).lower() for key, value in settings.items()},
        )


def test_a_choice_that_the_table_lacks_gets_a_row(make_plan: Any) -> None:
    plan = make_plan("training.strategy=deepspeed", "deepspeed.stage=1", "deepspeed.offload_optimizer=true")
    assert plan.chosen.name == "deepspeed stage=1 offload_optimizer=true"
    assert len(plan.memory) > len([1 for _, settings in STRATEGY_VARIANTS if "cpu_offload" not in settings])
    assert make_plan("strategy=deepspeed", "deepspeed.stage=0").chosen.name == "ddp"


def test_lisa_holds_the_state_of_what_learns(plan_three_blocks: Any) -> None:
    lisa = plan_three_blocks("training.method=lisa", "lisa.num_active_layers=1")
    full = plan_three_blocks()
    block = (full.trainable_parameters - 320 * 128) / SIZES["num_hidden_layers"]
    assert lisa.trainable_parameters == full.trainable_parameters
    assert full.chosen.optimizer - lisa.chosen.optimizer == pytest.approx(2 * block * 8, rel=0.02)


def test_zero_3_has_two_gradients_for_a_frozen_weight_and_copies_a_sub_group(
    plan_three_blocks: Any, tmp_path: Path
) -> None:
    """With eight tokens and few gathered weights, the update is the peak."""
    short = tmp_path / "short.jsonl"
    short.write_text('{"text": "yes"}\n')
    small = "max_reuse_distance: 0, max_live_parameters: 0, reduce_bucket_size: 1000"
    settings = [
        "training.method=lisa",
        "lisa.num_active_layers=1",
        "training.micro_batch_tokens=8",
        f"data.train={short}",
    ]
    plan = plan_three_blocks(*settings, f"deepspeed.config={{zero_optimization: {{{small}}}}}")
    single = next(row for row in plan.memory if row.name == "single")
    zero = plan.chosen
    assert zero.gradients == zero.weights + (zero.weights - single.gradients)
    assert zero.peak == zero.weights + zero.gradients + zero.optimizer + 4 * 1000 + zero.weights
    in_parts = plan_three_blocks(
        *settings, f"deepspeed.config={{zero_optimization: {{{small}, sub_group_size: 0}}}}"
    ).chosen
    assert in_parts.peak < zero.peak


@pytest.mark.slow
def test_steps_and_tokens_are_the_runs(make_plan: Any, ray_cluster: Any, tmp_path: Path) -> None:
    options = ["training.global_batch_size=4", "training.num_epochs=2", "schedule.warmup_steps=3"]
    options += ["data.max_seq_len=64", "training.micro_batch_tokens=64", "export.enabled=false", "metrics.report_to=[]"]
    plan = make_plan(*options)
    assert not (tmp_path / "run").exists()
    result = in_process.train(
        {
            **PLAIN_FULL,
            "model.path": plan.model,
            "data": {"train": str(tmp_path / "data.json"), "loss_on": "all", "cache": str(tmp_path / "cache")},
            "run.output": str(tmp_path / "real"),
        },
        [*options, "training.precision=fp32"],
    )
    lines = [json.loads(line) for line in (tmp_path / "real" / "metrics.jsonl").read_text().splitlines()]
    assert (result.steps, plan.data_source) == (plan.steps, "tokenized")
    assert plan.tokens == pytest.approx(sum(line["train/tokens"] for line in lines), rel=0.01)
    assert plan.flops == pytest.approx(sum(line["train/flops"] for line in lines), rel=0.01)
    cached = make_plan(*options, f"data.cache={tmp_path / 'cache'}")
    assert (cached.data_source, cached.steps, cached.tokens) == ("cache", plan.steps, plan.tokens)
    for shard in (tmp_path / "cache").glob("tokens/[!.]*"):
        shard.write_bytes(b"")
    assert make_plan(*options, f"cache={tmp_path / 'cache'}").data_source == "tokenized"


@pytest.mark.slow
def test_large_files_are_sampled(make_plan: Any, tmp_path: Path) -> None:
    rows = [
        {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}
        for question, answer in PAIRS * 400
    ]
    path = tmp_path / "large.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    large = (f"data.train={path}", "data.piece_bytes=4096")
    plan = make_plan(*large)
    exact = make_plan(f"data.train={path}", "data.piece_bytes=9000000")
    assert (plan.data_source, exact.data_source) == ("sample", "tokenized")
    assert plan.sequences == len(rows)
    assert plan.steps == pytest.approx(exact.steps, rel=0.05)
    assert plan.tokens == pytest.approx(exact.tokens, rel=0.05)
    assert any("about" in line for line in format_plan(plan))


def test_rows_for_evaluation_are_not_trained_on(make_plan: Any) -> None:
    every = make_plan().sequences
    assert make_plan("data.eval_ratio=0.25").sequences == pytest.approx(0.75 * every, abs=3)


def test_time_and_room(make_plan: Any) -> None:
    plan = make_plan()
    assert plan.duration.min_s == plan.duration.max_s == pytest.approx(plan.tokens / 100)
    assert "for the training steps, at 100 tokens/s" in str(plan)
    assert plan.fits
    assert not replace(plan, node_limit_bytes=plan.node_bytes - 1).fits
    tight = make_plan(memory_gib=0.001)
    assert not tight.fits
    assert format_plan(tight)[-1] == "single does not fit."
    marked = [line for line in format_plan(plan) if line.startswith("* ")]
    assert len(marked) == 1
    assert marked[0].startswith("* single")


def test_a_plan_for_gpus_has_checkpointing_if_needed_and_saves_more_by_offloading(
    plan_three_blocks: Any, large_micro_batch: list[str]
) -> None:
    settings = ["cluster.use_gpu=true", *large_micro_batch]
    roomy = plan_three_blocks(*settings, "num_workers=2", memory_gib=80)
    assert "checkpointing   false" in format_plan(roomy)
    assert next(row for row in roomy.memory if row.name == "fsdp").activations == roomy.chosen.activations
    recomputing = plan_three_blocks(*settings, "gradient_checkpointing=true", memory_gib=80)
    tight = plan_three_blocks(*settings, memory_gib=recomputing.chosen.peak / 2**30 / 0.899)
    assert "checkpointing   true" in format_plan(tight)
    peak_gib = tight.chosen.peak / 2**30
    assert plan_three_blocks(*settings, "training.gradient_checkpointing=offload", memory_gib=0.99 * peak_gib).fits


def test_a_plan_for_cpus_advises_settings_only_if_memory_is_tight(
    plan_three_blocks: Any, large_micro_batch: list[str]
) -> None:
    roomy = plan_three_blocks(*large_micro_batch, memory_gib=80)
    assert (roomy.gradient_checkpointing, roomy.fitting_settings) == (False, "")
    tight = plan_three_blocks(*large_micro_batch, memory_gib=(PROCESS_BYTES + 0.99 * roomy.chosen.peak) / 2**30)
    assert tight.fitting_settings == "micro_batch_tokens=auto"


def test_the_tables_of_a_plan_have_at_most_100_characters() -> None:
    sizes = {field.name: 1234 * 2**30 for field in fields(Memory) if field.type is int} | {"workers": 64}
    name = "deepspeed stage=3 offload_optimizer=true offload_param=true"
    row = Memory(name=name, chosen=True, fits=False, **sizes)
    totals = _format_totals([row])
    parts = _format_parts(row)
    assert totals[1] == f"* {name}       64  1234.00  1234.00    no"
    assert parts[0] == "    weights  gradients  optimizer  activations     loss  communication  loading  exporting"
    assert max(map(len, totals + parts)) <= 100


def test_what_would_stop_a_run_stops_its_plan(make_plan: Any, tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no such file"):
        make_plan("data.train=absent.json")
    with pytest.raises(ModelError, match="exceeds the maximum context"):
        make_plan("data.max_seq_len=1024")
    with pytest.raises(ConfigError, match="is not an optimizer"):
        make_plan("optimizer.name=adamv")
    with pytest.raises(ConfigError, match=r"'eval/los' is not a metric of this run. Did you mean eval/loss"):
        make_plan("data.eval_ratio=0.5", "checkpoint.metric=eval/los")
    with pytest.raises(ConfigError, match="whole bucket"):
        make_plan("output=s3://bucket")
    with pytest.raises(ConfigError, match="memory_gib"):
        make_plan(memory_gib=-1)
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "other").touch()
    with pytest.raises(RunDirError, match="not a raylm run directory"):
        make_plan()


CHAT = {"messages": [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "yes"}]}


@pytest.mark.parametrize("piece_bytes", [2**20, 256], ids=["all rows", "first rows"])
@pytest.mark.parametrize("setting", ["train", "eval"])
def test_rows_that_would_stop_a_run_stop_its_plan(
    make_plan: Any, tmp_path: Path, piece_bytes: int, setting: str
) -> None:
    make_plan = partial(make_plan, f"data.piece_bytes={piece_bytes}")
    path = tmp_path / "rows.jsonl"
    path.write_text("\n".join(map(json.dumps, [CHAT, CHAT, {"messages": []}, *[CHAT] * 6])))
    data = f"data.{setting}={path}"
    with pytest.raises(DataError, match=r"rows\.jsonl: line 3: has no messages"):
        make_plan(data)
    plan = make_plan(data, "data.on_bad_row=quarantine")
    if setting == "train":
        assert plan.rejected == {"malformed": 1}
        assert any("malformed 1" in line for line in format_plan(plan))
    path.write_text(json.dumps({"prompt": "a", "response": "yes " * 2000}))
    with pytest.raises(DataError, match=rf"data\.{setting}: has no usable rows \(too_long 1\)"):
        make_plan(data)


def test_a_small_sample_of_a_large_file_is_counted(make_plan: Any, tmp_path: Path) -> None:
    """The sample leaves out the malformed row."""
    make_plan = partial(make_plan, "data.piece_bytes=256")
    path = tmp_path / "rows.jsonl"
    path.write_text("\n".join(map(json.dumps, [CHAT, {"messages": []}, *[CHAT] * 4998])))
    num_drawn = (np.random.Generator(np.random.PCG64([0, 0])).random(5000) < 0.002).sum()
    assert make_plan(f"data.train={path}", "data.sample=0.002").sequences == num_drawn
    assert make_plan(f"data.train={path}", "data.sample=0.002", "data.max_rows=4").sequences == 4


def test_rows_beyond_those_that_a_run_takes_are_not_judged(make_plan: Any, tmp_path: Path) -> None:
    make_plan = partial(make_plan, "data.piece_bytes=256")
    path = tmp_path / "rows.jsonl"
    path.write_text("\n".join(map(json.dumps, [*[CHAT] * 3, *[{"messages": []}] * 9])))
    plan = make_plan(f"data.train={path}", "data.max_rows=3")
    assert (plan.sequences, plan.rejected, plan.data_source) == (3, {}, "tokenized")


def test_a_plan_needs_no_chat_template(model: Path, make_plan: Any, tmp_path: Path) -> None:
    base = tmp_path / "base"
    shutil.copytree(model, base)
    (base / "chat_template.jinja").unlink()
    assert make_plan(f"model.path={base}").sequences > 0


def test_plans_leave_out_what_an_optimizer_is_refused_with(make_plan: Any) -> None:
    free = ["optimizer.name=schedulefree_adamw", "schedule.name=constant"]
    plan = make_plan(*free, memory_gib=8.0)
    assert {row.name.split()[0] for row in plan.memory} == {"single", "ddp", "fsdp"}
    with pytest.raises(ConfigError, match=r"schedulefree_adamw can't be combined with strategy=deepspeed"):
        make_plan(*free, "training.strategy=deepspeed")


def test_state_that_one_rank_owns_is_planned_by_owner(plan_three_blocks: Any) -> None:
    """Muon keeps one number for a matrix of a block, two elsewhere; whole tensors go to ranks."""
    rows = {row.name: row for row in plan_three_blocks("optimizer.name=muon", "cluster.num_workers=2", *BATCH).memory}
    adamw = plan_three_blocks(*BATCH).chosen.optimizer
    single = rows["single"].optimizer
    assert adamw / 2 < single < adamw
    assert single / 2 <= rows["fsdp"].optimizer < 0.75 * single
    assert rows["deepspeed stage=3"].optimizer == rows["fsdp"].optimizer


def test_the_plan_shows_what_auto_chooses(make_plan: Any, write_dataset: Any) -> None:
    data = write_dataset([(f"Question {number}", "Yes") for number in range(160)])
    automatic = ["training.global_batch_size=auto", "training.num_epochs=auto", "training.micro_batch_tokens=auto"]
    plan = make_plan(f"data.train={data}", "data.max_seq_len=512", *automatic)
    assert plan.steps == 216
    assert "each with 2 examples" in str(plan)
    chosen = "global_batch_size=2 num_epochs=2.7 micro_batch_tokens=1024"
    assert f"auto            {chosen}" in format_plan(plan)


BATCH = ("training.global_batch_size=2",)


def test_the_state_of_an_optimizer_by_shape() -> None:
    assert estimate_state_bytes(OptimizerConfig(), [(30, 20), (30,)]) == 2 * 4 * 630 + 2 * 4


def test_quantised_weights_and_averages_are_counted(model: Path, make_plan: Any) -> None:
    """The bytes that bitsandbytes keeps for the weights: packed elements, scales of blocks, scales of those."""
    pytest.importorskip("bitsandbytes", reason="run `make setup-dev` to install bitsandbytes")
    config = load_config(TrainConfig, {"model.path": str(model), "data.train": "x"}, ["training.method=qlora"])
    held = 0
    for parameter in load_module(config, CPU, "fp32").parameters():
        held += parameter.numel() * parameter.element_size()
        state = getattr(parameter, "quant_state", None)
        if state is not None:
            held += sum(t.numel() * t.element_size() for t in (state.absmax, state.state2.absmax))
    quantised = make_plan("training.method=qlora", f"model.path={model}")
    assert quantised.chosen.weights == pytest.approx(held, rel=0.02)
    assert not any(row.name.startswith("deepspeed") for row in quantised.memory)
    plain = make_plan().chosen
    averaged = make_plan("training.ema_decay=0.9").chosen
    assert averaged.optimizer - plain.optimizer == plain.weights


def test_copies_of_a_sharded_model_need_more_memory(make_plan: Any) -> None:
    """Four ranks with two copies hold as much as two ranks."""
    fsdp = ["training.strategy=fsdp", "training.global_batch_size=4"]
    copies = make_plan(*fsdp, "cluster.num_workers=4", "fsdp.shard_size=2").chosen
    two = make_plan(*fsdp, "cluster.num_workers=2").chosen
    assert (copies.weights, copies.gradients, copies.optimizer) == (two.weights, two.gradients, two.optimizer)


@pytest.mark.parametrize("output", ["auto", "runs/mine"])
def test_a_plan_in_a_job_needs_no_shared_output(make_plan: Any, output: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    assert make_plan(f"run.output={output}").fits
