"""A run's micro-batches: prefix sharing (compared with eager attention), models that can't pack, and idle workers."""

import json
import logging
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from transformers import AutoConfig

import raylm
from raylm.config.train import TrainConfig
from raylm.data.batching.micro_batches import count_computed_tokens, plan_micro_batches
from raylm.data.tokenization.table import Example
from raylm.runs.metrics import read_metrics
from raylm.runs.row_log import TRAINED
from raylm.runs.run_dir import RunDir
from raylm.trainer.data import WorkerData
from raylm.trainer.job import WorkerJob
from raylm.trainer.main import train_worker
from raylm.trainer.micro_batches import make_packing_options, warn_about_split_turns
from raylm.training.callbacks import Callback, Run, StepResult
from raylm.training.data.datasets import PreparedData, prepare_data
from raylm.training.data.idle_workers import warn_about_idle_workers
from raylm.training.data.steps import choose_steps, plan_order
from raylm.training.data.workload import choose_micro_batch_tokens
from raylm.training.resolve import resolve
from tests.support.families import LINEAR, build_family
from tests.support.history import connect
from tests.support.in_process import train
from tests.support.ranks import Ranks
from tests.support.tiny_model import build_tiny_model
from tests.support.worker_data import build_table
from tests.trainer.support import CPU, Rows, make_config, run_in_process

pytestmark = pytest.mark.integration

TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n"
    "{% if loop.last and message.role == 'assistant' %}#{% endif %}{{ message.content }}"
    "{% if message.tool_calls %}{{ message.tool_calls | tojson }}{% endif %}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
"""Like Qwen3's empty thinking block, the # appears only in the last turn."""
NUM_TURNS = (6, 1, 3, 1, 4, 2, 5, 1)
MAX_SEQ_LEN = 176
Configure = Callable[..., TrainConfig]


@pytest.fixture(scope="module")
def configure(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Configure:
    folder = tmp_path_factory.mktemp("conversations")
    model = shutil.copytree(tiny_model_dir, folder / "model")
    (model / "chat_template.jinja").write_text(TEMPLATE)
    with (folder / "chats.jsonl").open("w") as file:
        for row, num_turns in enumerate(NUM_TURNS):
            messages = []
            for turn in range(num_turns):
                messages.append({"role": "user", "content": f"{row}+{turn}"})
                messages.append({"role": "assistant", "content": f"{row + turn:04}"})
            print(json.dumps({"messages": messages}), file=file)
    settings = [f"data.{name}={folder}/chats.jsonl" for name in ("train", "eval")]
    settings += [f"data.max_seq_len={MAX_SEQ_LEN}", f"training.micro_batch_tokens={MAX_SEQ_LEN}", "data.shuffle=false"]
    settings += ["training.global_batch_size=4", "training.num_epochs=1", "optimizer.name=sgd"]
    return lambda *more: make_config(model, tmp_path_factory.mktemp("run"), *settings, *more)


@pytest.fixture(scope="module")
def unshared(configure: Configure) -> Path:
    return Path(train(configure("model.attention=eager")).run_dir)


@pytest.fixture(scope="module")
def shared(configure: Configure) -> Path:
    return Path(train(configure()).run_dir)


def prepare(config: TrainConfig) -> PreparedData:
    return prepare_data(resolve(config), Path(config.run.output), Path(config.run.output, "scratch"))


def read_curve(run_dir: Path | str, metric: str) -> list[float]:
    return [line[metric] for line in read_metrics(Path(run_dir)) if metric in line]


def read_rows(run_dir: Path | str) -> np.ndarray:
    records = [np.fromfile(file, TRAINED) for file in RunDir(Path(run_dir)).rows.glob("*/*")]
    return np.sort(np.concatenate(records), order=["step", "row"])


def assert_same_run(actual: Path | str, expected: Path | str) -> None:
    for metric in ("train/loss", "train/grad_norm", "train/tokens", "eval/loss", "eval/loss_tokens"):
        assert read_curve(actual, metric) == pytest.approx(read_curve(expected, metric), rel=1e-4), metric
    assert read_rows(actual)[["step", "row"]].tolist() == read_rows(expected)[["step", "row"]].tolist()
    assert read_rows(actual)["loss"] == pytest.approx(read_rows(expected)["loss"], rel=1e-4)


def test_sharing_changes_only_the_work(shared: Path, unshared: Path) -> None:
    assert_same_run(shared, unshared)
    assert read_curve(unshared, "train/computed_tokens") == read_curve(unshared, "train/tokens")
    for metric in ("train/computed_tokens", "train/flops"):
        assert sum(read_curve(shared, metric)) < 0.7 * sum(read_curve(unshared, metric))
    assert len({row.loss for row in raylm.explain(shared, row="chats.jsonl:1")}) == NUM_TURNS[0]


def test_a_conversation_is_in_one_step_even_if_it_needs_several_micro_batches(
    configure: Configure, shared: Path
) -> None:
    assert prepare(configure()).table.example_lengths.max() > MAX_SEQ_LEN
    records = read_rows(shared)
    assert len(set(records["step"])) > 1
    for row, num_turns in enumerate(NUM_TURNS):
        steps = records["step"][records["row"]["index"] == row]
        assert (len(steps), len(set(steps))) == (num_turns, 1)


def test_a_cpu_gets_room_for_the_last_turns_of_the_longest_conversation(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.training.data.workload.MIN_AUTO_MICRO_BATCH_TOKENS", 1)
    config = configure("training.micro_batch_tokens=auto")
    table = prepare(config).table
    longest = table.lengths.max()
    assert choose_micro_batch_tokens(config, table, on_gpu=True) == longest
    assert longest < choose_micro_batch_tokens(config, table, on_gpu=False) <= 1.25 * longest + 1
    single_turns = table.take(table.lengths == table.example_lengths)
    assert choose_micro_batch_tokens(config, single_turns, on_gpu=False) == single_turns.lengths.max()


@pytest.mark.parametrize(
    "settings",
    ["training.gradient_checkpointing=offload", "training.micro_batch_tokens=352", "training.micro_batch_tokens=1"],
)
def test_other_micro_batches_give_the_same_run(settings: str, configure: Configure, unshared: Path) -> None:
    assert_same_run(train(configure(settings)).run_dir, unshared)


@pytest.mark.parametrize(
    "settings",
    ["optimizer.name=sophia optimizer.learning_rate=1e-4", "objective.name=distill objective.teacher={model}"],
)
def test_other_losses_on_trees(settings: str, configure: Configure, tmp_path: Path) -> None:
    teacher = build_tiny_model(tmp_path / "teacher", initializer_range=0.2)
    overrides = settings.format(model=teacher).split()
    trees, plain = (train(configure(*overrides, f"model.attention={name}")).run_dir for name in ("segments", "eager"))
    assert_same_run(trees, plain)
    assert read_curve(trees, "train/computed_tokens") < read_curve(plain, "train/computed_tokens")


def test_a_plan_weighs_the_samples_of_large_files_by_their_size(configure: Configure, tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    for name, prefix, count in (("small", "7" * 60, 32), ("large", "", 3200)):
        texts = (prefix + rng.bytes(20).hex() for _ in range(count))
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    config = configure(f"data.train={tmp_path}", "training.global_batch_size=32", "training.micro_batch_tokens=2048")
    plan = raylm.plan(config, piece_bytes=8192, tokens_per_second=1000)
    assert (plan.data_source, plan.computed_tokens) == ("sample", plan.tokens)


def test_the_pieces_of_a_long_text_are_not_a_unit(configure: Configure, tmp_path: Path) -> None:
    (tmp_path / "book.jsonl").write_text(json.dumps({"text": " ".join(map(str, range(300)))}))
    table = prepare(configure(f"data.train={tmp_path}/book.jsonl")).table
    assert len(table.lengths) > 2
    assert table.example_lengths.tolist() == table.lengths.tolist()


class CountMicroBatches(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        assert len(set(run.strategy.gather(len(run.micro_batches)))) == 1
        assert max(batch.num_computed_tokens for batch in run.micro_batches) <= MAX_SEQ_LEN
        saved = run.strategy.gather(sum(batch.num_tokens - batch.num_computed_tokens for batch in run.micro_batches))
        run.log({"my/imbalance": max(saved) - min(saved), "my/micro_batches": len(run.micro_batches)})


def train_rank(rank: int, world_size: int, config: TrainConfig, data: WorkerData) -> None:
    job = WorkerJob(config, RunDir(Path(config.run.output)), data.order.num_steps, data.order.steps_per_epoch, None)
    train_worker(job, data, CPU, connect(job.run_dir, rank), world_size=world_size)


@pytest.mark.parametrize(
    "settings",
    [
        "training.strategy=fsdp training.gradient_checkpointing=true",
        "training.strategy=deepspeed deepspeed.stage=3 training.check_gradients=true",
        "training.strategy=deepspeed deepspeed.stage=2 deepspeed.offload_optimizer=true",
        "training.strategy=fsdp training.sequence_parallel_size=2 model.attention=segments",
    ],
)
def test_two_ranks_that_share_different_amounts_match_one_worker(
    settings: str, configure: Configure, unshared: Path, pool: Ranks
) -> None:
    config = configure(
        "cluster.num_workers=2", f"training.callbacks=['{__name__}:CountMicroBatches']", *settings.split()
    )
    data = prepare(config)
    pool.run(2, train_rank, config, WorkerData(data.table, data.order, evaluation=data.evaluation))
    assert_same_run(config.run.output, unshared)
    assert max(read_curve(config.run.output, "my/micro_batches")) > 1
    assert any(read_curve(config.run.output, "my/imbalance")) == ("sequence_parallel" not in settings)


class StopAfterOneStep(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        run.stop("enough")


def test_resuming_is_exact(configure: Configure, shared: Path) -> None:
    config = configure("training.resume=auto")
    train(config, callbacks=[StopAfterOneStep()])
    train(config)
    assert read_rows(config.run.output).tolist() == read_rows(shared).tolist()


@pytest.mark.parametrize("batch_size", [4, 2])
def test_the_plan_and_the_log_show_the_saving(
    batch_size: int, configure: Configure, caplog: pytest.LogCaptureFixture
) -> None:
    config = configure(f"training.global_batch_size={batch_size}")
    plan = raylm.plan(config, tokens_per_second=1000)
    with caplog.at_level(logging.INFO, "raylm"):
        train(config)
    computed = sum(read_curve(config.run.output, "train/computed_tokens"))
    saving = 1 - computed / sum(read_curve(config.run.output, "train/tokens"))
    assert (plan.examples, plan.sequences) == (len(NUM_TURNS), sum(NUM_TURNS))
    assert plan.computed_tokens == computed
    assert plan.flops == pytest.approx(sum(read_curve(config.run.output, "train/flops")), rel=0.01)
    assert f"saves {saving:.0%} of the tokens" in str(plan)
    events = Path(config.run.output, "events.jsonl").read_text()
    assert f"steps 1 to {plan.steps}: shared prefixes saved {saving:.0%}" in events
    assert "rewrites earlier turns" not in caplog.text


def test_a_setting_that_prevents_sharing_is_named(configure: Configure, caplog: pytest.LogCaptureFixture) -> None:
    run_dir = train(configure("loss.neftune_alpha=5", "training.max_steps=1")).run_dir
    assert len(re.findall(r"up to 2\.\d times .* with loss\.neftune_alpha\. Remove that", caplog.text)) == 1
    assert read_curve(run_dir, "train/computed_tokens") == read_curve(run_dir, "train/tokens")


@pytest.mark.parametrize("advice", ["loss_on=last_assistant", "template=qwen2_5"])
def test_the_advice_for_a_model_that_cannot_share_works_with_tool_calls(
    advice: str, configure: Configure, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = configure()
    warn_about_split_turns(config, prepare(config).table, "attention=sdpa")
    assert advice in caplog.text
    call = {"type": "function", "function": {"name": "add", "arguments": {"x": 1}}}
    exchange = [
        {"role": "user", "content": "1+1"},
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": "2"},
        {"role": "assistant", "content": "2"},
    ]
    (tmp_path / "calls.jsonl").write_text(json.dumps({"messages": exchange * 2}))
    assert len(prepare(configure(f"data.train={tmp_path}/calls.jsonl", "data.max_seq_len=999", advice)).table.rows) == 1


@pytest.mark.parametrize("system", ["", "9" * 40])
def test_kto_shares_only_what_its_rows_have_in_common(system: str, configure: Configure, tmp_path: Path) -> None:
    """Each prompt is also stored with another row's completion, but only for the baseline."""
    rows = ({"prompt": system + str(n) * 90, "completion": f"{n}!", "label": n % 2 == 0} for n in range(4))
    (tmp_path / "rated.jsonl").write_text("\n".join(map(json.dumps, rows)))
    settings = ["objective.name=kto", *(f"data.{name}={tmp_path}/rated.jsonl" for name in ("train", "eval"))]
    settings += ["training.global_batch_size=2", f"training.micro_batch_tokens={2 * MAX_SEQ_LEN}"]
    trees, plain = (train(configure(*settings, f"model.attention={name}")).run_dir for name in ("segments", "eager"))
    assert_same_run(trees, plain)
    assert (read_curve(trees, "train/computed_tokens") < read_curve(trees, "train/tokens")) == bool(system)


def test_a_hybrid_model_shares_in_dpo_as_planned(configure: Configure, tmp_path: Path) -> None:
    model = build_family(
        tmp_path / "model", "qwen3_5_text", intermediate_size=48, head_dim=8, num_key_value_heads=2, **LINEAR
    )
    rows = ({"prompt": "9" * 40 + str(n), "chosen": f"{n}!", "rejected": f"{n}?"} for n in range(4))
    (tmp_path / "pairs.jsonl").write_text("\n".join(map(json.dumps, rows)))
    settings = ["objective.name=dpo", *(f"data.{name}={tmp_path}/pairs.jsonl" for name in ("train", "eval"))]
    settings += [f"model.path={model}", "training.global_batch_size=2"]
    trees, plain = (train(configure(*settings, f"model.attention={name}")).run_dir for name in ("segments", "eager"))
    assert_same_run(trees, plain)
    plan = raylm.plan(configure(*settings), tokens_per_second=1000)
    assert plan.computed_tokens == sum(read_curve(trees, "train/computed_tokens")) < plan.tokens / 2


class CountSequences(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        run.log({"my/sequences": max(len(batch.seq_lengths) for batch in run.micro_batches)})


@pytest.mark.parametrize(("kind", "expected"), [("bloom", 1), ("dynamic", 1), ("linear", 4)])
def test_a_model_that_cannot_pack_gets_one_sequence_per_micro_batch(
    kind: str, expected: int, tiny_model_dir: Path, tmp_path: Path
) -> None:
    model = build_family(tmp_path / "model", kind) if kind == "bloom" else tiny_model_dir
    settings = [] if kind == "bloom" else [f"model.rope.type={kind}", "model.rope.factor=2", "data.max_seq_len=512"]
    settings += ["training.micro_batch_tokens=auto", f"training.callbacks=['{__name__}:CountSequences']"]
    run_in_process(make_config(model, tmp_path / "run", *settings), Rows(4))
    assert read_curve(tmp_path / "run", "my/sequences") == [expected] * 2


@pytest.mark.parametrize(
    ("num_examples", "group_size", "advice"),
    [
        (1000, 1, "global_batch_size=8"),
        (1000, 2, "global_batch_size=8"),
        (100, 1, "num_workers=4"),
        (100, 2, "num_workers=8"),
    ],
)
def test_following_the_advice_for_idle_workers_ends_the_warning(
    num_examples: int, group_size: int, advice: str, tiny_model_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    table = build_table({"input_ids": [token] * 10, "loss_mask": [True] * 10} for token in range(num_examples))
    settings = [f"cluster.num_workers={8 * group_size}", f"training.sequence_parallel_size={group_size}"]
    settings += ["model.attention=segments", "training.global_batch_size=4"]

    def warn(*more: str) -> str:
        caplog.clear()
        config = make_config(tiny_model_dir, Path("run"), *settings, *more)
        warn_about_idle_workers(config, table, plan_order(choose_steps(config, table), table))
        return caplog.text

    warning = warn()
    assert f"the {8 * group_size} workers will be idle 50% of the time" in warning
    assert f"set {advice} " in warning
    assert not warn(advice)
    assert not warn("training.global_batch_size=7"), "a little idling is fine"


@pytest.mark.parametrize(
    ("model_type", "settings", "on_gpu", "num_computed"),
    [
        ("llama", {}, False, [95, 85]),
        ("mistral", {"sliding_window": MAX_SEQ_LEN}, False, [95, 85]),
        ("llama", {}, True, [100, 85]),
        ("mistral", {"sliding_window": 16}, False, [100, 100]),
        ("gpt2", {}, False, [100, 100]),  # it has dropout
        ("qwen3_5_text", {}, False, [100, 100]),
    ],
)
def test_a_prefix_is_shared_only_if_that_pays(
    model_type: str, settings: dict[str, int], on_gpu: bool, num_computed: list[int], configure: Configure
) -> None:
    hf_config = AutoConfig.for_model(model_type, **settings)
    options = make_packing_options(configure(), hf_config, shares_prefixes=True, on_gpu=on_gpu)
    for num_shared, expected in zip((5, 15), num_computed, strict=True):
        examples = [Example([np.array([0] * num_shared + [rest] * (50 - num_shared))], 1) for rest in (1, 2)]
        [planned] = plan_micro_batches(examples, options)
        assert count_computed_tokens(examples, planned) == expected
