"""All strategies take the same steps as a single process."""

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from raylm.errors import ConfigError
from raylm.models.vocabulary import NEW_TOKENS_KEY
from raylm.runs.checkpoints.layout import find_newest_checkpoint, read_meta
from raylm.runs.checkpoints.reader import SavedState
from tests.support.ranks import Ranks, train_rank
from tests.support.tiny_model import build_tiny_model
from tests.trainer.strategies.support import SEND_FP32
from tests.trainer.support import Rows, make_config, num_elements, read_checkpoint, run_in_process

ROWS = Rows(60)
COMMON = ("training.num_epochs=2", "optimizer.learning_rate=1e-3", "optimizer.max_grad_norm=0.5")
METHODS = {
    "full": ["training.method=full"],
    "lora": ["training.method=lora"],
    "qlora": ["training.method=qlora", "lora.use_dora=true"],
    "lisa": ["training.method=lisa", "lisa.num_active_layers=1", "lisa.interval_steps=3"],
}


def _curve(lines: list[dict[str, Any]]) -> np.ndarray:
    return np.array([(line["train/loss"], line["train/grad_norm"]) for line in lines if "train/loss" in line])


def _state(run_dir: Path) -> dict[str, torch.Tensor]:
    newest = find_newest_checkpoint(run_dir / "checkpoints")
    assert newest is not None
    return read_checkpoint(newest)


def _assert_same_run(run: Path, lines: list[dict[str, Any]], reference: Path, expected: list[dict[str, Any]]) -> None:
    curve = _curve(lines)
    wanted = _curve(expected)
    assert len(wanted) >= 8
    np.testing.assert_allclose(curve, wanted, rtol=1e-5, atol=1e-5)
    drift = (curve - wanted).mean(0)
    assert np.all(np.abs(drift) < 2e-6), drift
    state = _state(run)
    target = _state(reference)
    assert state.keys() == target.keys()
    for name, tensor in target.items():
        torch.testing.assert_close(state[name], tensor, rtol=1e-4, atol=1e-4, msg=lambda text, name=name: name + text)


@pytest.fixture(scope="module")
def reference(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Runs in one process, by method."""
    folder = tmp_path_factory.mktemp("reference")
    done: dict[str, Any] = {}

    def get(method: str) -> tuple[Path, list[dict[str, Any]]]:
        if method not in done:
            config = make_config(tiny_model_dir, folder / method, *COMMON, *METHODS[method])
            done[method] = (folder / method, run_in_process(config, ROWS))
        return done[method]

    return get


FAST = pytest.mark.fast
SLOW = pytest.mark.slow
FSDP = ["training.strategy=fsdp"]
DDP = ["training.strategy=ddp"]
SINGLE = ["training.strategy=single"]


@pytest.mark.parametrize(
    ("world_size", "options", "method"),
    [
        *((2, strategy, method) for strategy in (DDP, FSDP) for method in ("full", "lora", "lisa")),
        (2, [*FSDP, "fsdp.reshard_after_forward=false"], "full"),
        (2, [*FSDP, "training.gradient_checkpointing=true"], "full"),
        (3, DDP, "full"),
        (3, FSDP, "full"),
    ],
    ids=lambda value: "-".join(part.rpartition(".")[2] for part in value) if isinstance(value, list) else str(value),
)
def test_ranks_take_the_steps_of_one_process(
    pool: Ranks, reference: Any, tiny_model_dir: Path, tmp_path: Path, world_size: int, options: list[str], method: str
) -> None:
    """Includes different numbers of labels per rank, accumulation, clipping, and short last batches. With three
    ranks, as in elastic runs, 16 examples cannot be divided evenly."""
    settings = [*COMMON, *options, *METHODS[method], f"cluster.num_workers=[1,{world_size}]"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    lines = pool.run(world_size, train_rank, config, ROWS)[0]
    _assert_same_run(tmp_path, lines, *reference(method))


@pytest.mark.parametrize(
    "options",
    [["ddp"], ["fsdp"], pytest.param(["fsdp", "training.gradient_checkpointing=true"], marks=SLOW)],
    ids="-".join,
)
def test_ranks_over_quantized_weights_take_the_steps_of_one_process(
    pool: Ranks, reference: Any, tiny_model_dir: Path, tmp_path: Path, options: list[str]
) -> None:
    """FSDP also shards packed weights and their scales."""
    settings = [*COMMON, f"training.strategy={options[0]}", *options[1:], *METHODS["qlora"], "cluster.num_workers=2"]
    lines = pool.run(2, train_rank, make_config(tiny_model_dir, tmp_path, *settings), ROWS)[0]
    _assert_same_run(tmp_path, lines, *reference("qlora"))


def _zero(*options: str) -> list[str]:
    return ["training.strategy=deepspeed", *(f"deepspeed.{option}" for option in options)]


OFFLOADED = ["offload_optimizer=true", "offload_param=true"]


@pytest.mark.parametrize(
    ("world_size", "options", "method"),
    [
        pytest.param(2, _zero("stage=3"), "full", marks=FAST),
        (2, [*_zero("stage=3"), "training.gradient_checkpointing=true"], "lora"),  # the default on GPUs
        pytest.param(2, _zero("stage=3"), "lisa", marks=FAST),
        (2, _zero("stage=2"), "full"),
        pytest.param(1, _zero("stage=3"), "full", marks=SLOW),
        pytest.param(3, _zero("stage=3"), "full", marks=SLOW),
        pytest.param(3, _zero("stage=2"), "lisa", marks=SLOW),
        pytest.param(2, _zero("stage=1"), "lisa", marks=SLOW),
        pytest.param(2, _zero("stage=2"), "lora", marks=SLOW),
        pytest.param(2, [*_zero("stage=3"), "training.gradient_checkpointing=true"], "lisa", marks=SLOW),
        pytest.param(2, _zero("stage=3", *OFFLOADED), "full", marks=SLOW),
        pytest.param(2, _zero("stage=1", "offload_optimizer=true"), "lisa", marks=SLOW),
    ],
    ids=lambda value: "-".join(part.rpartition(".")[2] for part in value) if isinstance(value, list) else str(value),
)
def test_zero_takes_the_steps_of_one_process(
    pool: Ranks, reference: Any, tiny_model_dir: Path, tmp_path: Path, world_size: int, options: list[str], method: str
) -> None:
    settings = [*COMMON, *options, *METHODS[method], f"cluster.num_workers=[1,{world_size}]"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    lines = pool.run(world_size, train_rank, config, ROWS)[0]
    _assert_same_run(tmp_path, lines, *reference(method))


@pytest.mark.parametrize(
    "zero",
    [
        {"stage": 3, "sub_group_size": 0, "max_live_parameters": 0, "max_reuse_distance": 0},
        pytest.param({"stage": 2, "offload_optimizer": {"device": "cpu"}, "reduce_bucket_size": 2e6}, marks=SLOW),
        pytest.param({"stage": 3, "offload_param": {"device": "cpu"}, "sub_group_size": 1e4}, marks=SLOW),
        pytest.param({"stage": 3, "offload_optimizer": {"device": "cpu"}, "sub_group_size": 1e4}, marks=SLOW),
    ],
    ids=["a sub-group for each weight", "stage 2", "offloaded weights", "offloaded optimizer"],
)
def test_a_deepspeed_file_does_not_change_the_steps(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, zero: dict[str, Any]
) -> None:
    file = tmp_path / "zero.json"
    content = {"zero_optimization": {**zero, "overlap_comm": True}, "steps_per_print": 2}
    file.write_text(json.dumps(content))
    common = ["optimizer.learning_rate=1e-3", *METHODS["lisa"]]
    common += [
        "optimizer.options={betas: [0.8, 0.9], eps: 1e-6}",
        "optimizer.max_grad_norm=0.3",
        "training.max_steps=8",
    ]
    common += ["schedule={name: linear, warmup_steps: 3, warmup_type: log}"]
    expected = run_in_process(make_config(tiny_model_dir, tmp_path / "one", *common), ROWS)
    config = make_config(tiny_model_dir, tmp_path / "two", *common, f"deepspeed.config={file}", "cluster.num_workers=2")
    assert config.strategy == "deepspeed"
    _assert_same_run(tmp_path / "two", pool.run(2, train_rank, config, ROWS)[0], tmp_path / "one", expected)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [["training.strategy=fsdp"], _zero("stage=3")], ids="-".join)
def test_ranks_that_continue_from_an_adapter_take_the_steps_of_one_process(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, strategy: list[str]
) -> None:
    first = make_config(tiny_model_dir, tmp_path / "first", "training.method=lora", "export.enabled=true")
    run_in_process(first, ROWS)
    settings = [*COMMON, "training.method=lora", f"lora.adapter={tmp_path / 'first' / 'adapter'}"]
    expected = run_in_process(make_config(tiny_model_dir, tmp_path / "one", *settings), ROWS)
    config = make_config(tiny_model_dir, tmp_path / "two", *settings, *strategy, "cluster.num_workers=2")
    lines = pool.run(2, train_rank, config, ROWS)[0]
    _assert_same_run(tmp_path / "two", lines, tmp_path / "one", expected)


@pytest.mark.slow
@pytest.mark.parametrize("method", [["full"], ["full", "training.precision=bf16"], ["trainable_tokens"]], ids="-".join)
def test_zero_with_an_output_layer_of_its_own(pool: Ranks, tmp_path: Path, method: list[str]) -> None:
    """The loss reads the weight of the output layer directly, and not in the forward pass of that layer."""
    model = build_tiny_model(tmp_path / "model", tie_word_embeddings=False, **{NEW_TOKENS_KEY: [200, 80]})
    found = []
    for number, strategy in enumerate([DDP, [*_zero("stage=3"), *SEND_FP32["deepspeed"]]]):
        settings = [*COMMON, *strategy, "cluster.num_workers=2", f"training.method={method[0]}", *method[1:]]
        lines = pool.run(2, train_rank, make_config(model, tmp_path / str(number), *settings), ROWS)[0]
        found.append((_curve(lines), _state(tmp_path / str(number))))
    (wanted, target), (curve, state) = found
    close = 2e-3 if "training.precision=bf16" in method else 1e-5
    np.testing.assert_allclose(curve, wanted, rtol=close, atol=close)
    assert state.keys() == target.keys()
    assert all(torch.allclose(state[name], target[name], rtol=0, atol=10 * close) for name in target)


WAYS = {
    "fsdp": [(FSDP, 3, 2), (FSDP, 2, 4), (DDP, 3, 6), (SINGLE, 1, None)],
    "to-zero": [(FSDP, 2, 2), (_zero("stage=3"), 2, 4), (_zero("stage=1"), 2, 6), (SINGLE, 1, None)],
    "zero": [(DDP, 2, 2), (_zero("stage=2"), 4, 4), (_zero("stage=3"), 4, 6), (_zero("stage=3"), 2, None)],
}
"""Strategies and numbers of ranks one after the other, each up to a step."""


@pytest.mark.parametrize(
    ("way", "method"),
    [
        ("fsdp", "lora"),
        ("fsdp", "lisa"),
        pytest.param("to-zero", "full", marks=SLOW),
        pytest.param("zero", "lora", marks=SLOW),
        pytest.param("zero", "lisa", marks=SLOW),
    ],
)
def test_a_checkpoint_of_some_ranks_goes_on_with_others(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, way: str, method: str
) -> None:
    options = [*COMMON, *METHODS[method]]
    lines: list[dict[str, Any]] = []
    for strategy, world_size, until in WAYS[way]:
        stop = [f"training.max_steps={until}"] if until else []
        settings = [*options, *stop, *strategy, f"cluster.num_workers={[1, world_size] if world_size > 1 else 1}"]
        # A shorter run would have a steeper schedule: a constant rate has none.
        config = make_config(tiny_model_dir, tmp_path, *settings, "schedule.name=constant")
        newest = find_newest_checkpoint(tmp_path / "checkpoints")
        start = int(newest.name.removeprefix("step-")) if newest else 0
        if world_size == 1:
            lines = run_in_process(config, ROWS, start_from=newest, start=start)
        else:
            lines = pool.run(world_size, train_rank, config, ROWS, start, newest)[0]
    whole = make_config(tiny_model_dir, tmp_path / "whole", *options, "schedule.name=constant")
    _assert_same_run(tmp_path, lines, tmp_path / "whole", run_in_process(whole, ROWS))


@pytest.mark.parametrize("method", ["full", pytest.param("lora", marks=SLOW), pytest.param("lisa", marks=SLOW)])
def test_copies_of_a_sharded_model_take_the_steps_of_one_process(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, method: str
) -> None:
    """Four ranks have two copies of the model, and a checkpoint has one. Two ranks resume from it, and then four."""
    options = [*COMMON, *METHODS[method], "schedule.name=constant"]
    copies = [*FSDP, "fsdp.shard_size=2", "cluster.num_workers=4"]
    lines: list[dict[str, Any]] = []
    for settings, world_size, until in ((copies, 4, 3), ([*FSDP, "cluster.num_workers=2"], 2, 6), (copies, 4, 8)):
        config = make_config(tiny_model_dir, tmp_path, *options, *settings, f"training.max_steps={until}")
        newest = find_newest_checkpoint(tmp_path / "checkpoints")
        start = int(newest.name.removeprefix("step-")) if newest else 0
        lines = pool.run(world_size, train_rank, config, ROWS, start, newest)[0]
    whole = make_config(tiny_model_dir, tmp_path / "whole", *options, "training.max_steps=8")
    _assert_same_run(tmp_path, lines, tmp_path / "whole", run_in_process(whole, ROWS))


@pytest.mark.parametrize("strategy", [DDP, FSDP, _zero("stage=2"), _zero("stage=3")], ids="-".join)
def test_a_step_can_be_too_small_for_the_workers(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, strategy: list[str]
) -> None:
    options = [*COMMON, "training.global_batch_size=1", "training.max_steps=8"]
    config = make_config(tiny_model_dir, tmp_path, *options, *strategy, "cluster.num_workers=2")
    lines = pool.run(2, train_rank, config, ROWS)[0]
    whole = make_config(tiny_model_dir, tmp_path / "whole", *options)
    expected = run_in_process(whole, ROWS)
    _assert_same_run(tmp_path, lines, tmp_path / "whole", expected)
    assert [line.get("train/tokens") for line in lines] == [line.get("train/tokens") for line in expected]


DROPOUT = ["lora", "lora.dropout=0.1"]
INTERVALS = ["lisa", "lisa.num_active_layers=1", "lisa.interval_steps=4"]


@pytest.mark.parametrize(
    ("strategy", "method"),
    [
        (FSDP, DROPOUT),
        pytest.param(_zero("stage=3"), INTERVALS, marks=FAST),
        pytest.param(FSDP, INTERVALS, marks=SLOW),
        pytest.param(_zero("stage=3"), DROPOUT, marks=SLOW),
        pytest.param(_zero("stage=2"), DROPOUT, marks=SLOW),
        pytest.param(_zero("stage=2"), INTERVALS, marks=SLOW),
    ],
    ids=lambda value: "-".join(part.rpartition(".")[2] for part in value),
)
def test_resuming_is_bit_for_bit(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, strategy: list[str], method: list[str]
) -> None:
    """For LISA at the end of an interval: the checkpoint has the optimizer state of the selected block, which is
    then deleted."""
    settings = [*COMMON, *strategy, "cluster.num_workers=2", "checkpoint.interval_steps=4", "checkpoint.keep_last=9"]
    settings += [f"training.method={method[0]}", *method[1:]]
    whole = make_config(tiny_model_dir, tmp_path, *settings)
    first = pool.run(2, train_rank, whole, ROWS)[0]
    state = _state(tmp_path)
    again = pool.run(2, train_rank, whole, ROWS, 4, tmp_path / "checkpoints" / "step-00000004")[0]
    assert np.array_equal(_curve(again), _curve(first))
    assert all(torch.equal(tensor, state[name]) for name, tensor in _state(tmp_path).items())


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [DDP, FSDP, [*FSDP, "optimizer.name=muon"], _zero("stage=3"), pytest.param(_zero("stage=2"), marks=SLOW)],
    ids="-".join,
)
def test_resuming_with_another_rate_takes_steps_of_this_rate(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, strategy: list[str]
) -> None:
    """With a learning rate of 1e-12, weights do not change. They would if the checkpoint restored the old rate."""
    settings = [*strategy, "cluster.num_workers=2", "schedule.name=constant"]
    config = make_config(tiny_model_dir, tmp_path, *settings, "training.max_steps=2")
    pool.run(2, train_rank, config, ROWS)
    before = _state(tmp_path)
    start = find_newest_checkpoint(tmp_path / "checkpoints")
    changes = ["training.max_steps=4", "optimizer.learning_rate=1e-12", "optimizer.weight_decay=0.5"]
    pool.run(2, train_rank, make_config(tiny_model_dir, tmp_path, *settings, *changes), ROWS, 2, start)
    after = _state(tmp_path)
    assert find_newest_checkpoint(tmp_path / "checkpoints") != start
    assert all(torch.allclose(after[name], before[name], atol=1e-9) for name in before if name.startswith("model/"))


def test_evaluation_with_unequal_numbers_of_batches(pool: Ranks, tiny_model_dir: Path, tmp_path: Path) -> None:
    """With sharded weights, a rank with fewer batches must take part in the forward passes of the others. The next
    checkpoint is complete."""
    found = []
    states = []
    for number, strategy in enumerate([DDP, FSDP, _zero("stage=3")]):
        settings = [*strategy, "cluster.num_workers=2", "data.eval=unused.json", "training.eval_interval_steps=1"]
        config = make_config(tiny_model_dir, tmp_path / str(number), *settings, "training.max_steps=3")
        lines = pool.run(2, train_rank, config, ROWS)[0]
        found.append([(line["eval/loss"], line["eval/loss_tokens"]) for line in lines if "eval/loss" in line])
        states.append(_state(tmp_path / str(number)))
    assert len(found[0]) == 3
    assert states[0].keys() == states[1].keys() == states[2].keys()
    for other in found[1:]:
        np.testing.assert_allclose(other, found[0], rtol=1e-5)


def test_a_rank_has_only_its_shard(pool: Ranks, tiny_model_dir: Path) -> None:
    shares = pool.run(2, _held, str(tiny_model_dir))
    for parameters, state, whole in shares:
        assert parameters == pytest.approx(whole / 2, rel=0.02)
        assert state == pytest.approx(2 * whole / 2, rel=0.02)


def _held(rank: int, world_size: int, model_dir: str) -> tuple[int, int, int]:
    """Returns the number of elements of weights and optimizer state on this rank, and of the full model."""
    from raylm.config.trainer import FsdpConfig
    from raylm.trainer.strategies.fsdp import FsdpStrategy

    strategy = _stepped(model_dir, FsdpStrategy, FsdpConfig())
    local = sum(parameter.to_local().numel() for _, parameter in strategy.module.named_trainable_parameters())
    states = [v for slots in strategy.optimizer.state.values() for v in slots.values() if v.ndim]
    whole = sum(parameter.numel() for _, parameter in strategy.module.named_trainable_parameters())
    return local, sum(value.to_local().numel() for value in states), whole


def _stepped(model_dir: str, kind: Any, section: Any) -> Any:
    from raylm.config.shared import ModelConfig
    from raylm.config.trainer import OptimizerConfig
    from raylm.data.batching.batch import collate
    from raylm.models.load import load_model
    from raylm.objectives.module import LossModule
    from raylm.optim.build import build_optimizer
    from raylm.trainer.step import train_step

    device = torch.device("cpu")
    module = LossModule(load_model(ModelConfig(path=model_dir), device))
    strategy = kind(module, lambda named: build_optimizer(named, OptimizerConfig(learning_rate=2e-5)), device, section)
    batch = collate([np.arange(9, dtype=np.int32)], [np.ones(9, bool)])
    train_step(strategy, [batch], max_grad_norm=1.0, precision="fp32", step=1)
    return strategy


def test_a_rank_of_zero_has_only_its_shard(pool: Ranks, tiny_model_dir: Path) -> None:
    """Except for norms, which DeepSpeed does not shard because they are small."""
    for weights, masters, state, whole in pool.run(2, _held_by_zero, str(tiny_model_dir)):
        assert weights == pytest.approx(whole / 2, rel=0.02)
        assert masters == 0, "weights are stepped where they are"
        assert state == pytest.approx(2 * whole / 2, rel=0.02)


def _held_by_zero(rank: int, world_size: int, model_dir: str) -> tuple[int, int, int, int]:
    from raylm.config.deepspeed import build_deepspeed_config
    from raylm.trainer.strategies.deepspeed import DeepspeedStrategy

    settings = ["training.strategy=deepspeed", f"cluster.num_workers={world_size}", "training.global_batch_size=2"]
    config = make_config(Path(model_dir), Path("unused"), *settings)
    strategy = _stepped(model_dir, DeepspeedStrategy, build_deepspeed_config(config, hidden_size=32, precision="fp32"))
    zero = strategy._engine.optimizer
    flats = zero.fp32_partitioned_groups_flat
    shared = {part.data_ptr() for part in zero.fp16_partitioned_groups_flat}
    parameters = [parameter for _, parameter in strategy.module.named_trainable_parameters()]
    return (
        sum(p.ds_tensor.numel() + (p.numel() if not p.ds_persist else 0) for p in parameters),
        sum(flat.numel() for flat in flats if flat.data_ptr() not in shared),
        num_elements(strategy._sharded_optimizer),
        sum(p.ds_numel for p in parameters),
    )


def test_offloading_needs_a_gpu(pool: Ranks, tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = ["training.strategy=fsdp", "cluster.num_workers=2", "fsdp.cpu_offload=true"]
    with pytest.raises(ConfigError, match="already on the CPU"):
        pool.run(2, train_rank, make_config(tiny_model_dir, tmp_path, *settings), ROWS)


@pytest.mark.parametrize("strategy", [FSDP, _zero("stage=3"), pytest.param(_zero("stage=2"), marks=SLOW)], ids="-".join)
def test_the_export_of_a_sharded_run_is_its_last_checkpoint(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, strategy: list[str]
) -> None:
    """Tied weights are stored once."""
    settings = [*strategy, "cluster.num_workers=2", "export.enabled=true", "export.dtype=fp32"]
    pool.run(2, train_rank, make_config(tiny_model_dir, tmp_path, *settings), ROWS)
    exported = load_file(tmp_path / "export" / "model.safetensors")
    state = _state(tmp_path)
    weights = {name.removeprefix("model/"): value for name, value in state.items() if name.startswith("model/")}
    assert weights.keys() == exported.keys()
    assert all(torch.equal(exported[name], value) for name, value in weights.items())


@pytest.mark.parametrize(("strategy", "method"), [(FSDP, "full"), (FSDP, "lora"), (_zero("stage=3"), "lora")])
def test_a_model_in_bf16_is_sharded_before_it_is_converted(
    strategy: list[str], method: str, tmp_path: Path, pool: Ranks
) -> None:
    """No rank has the full model in fp32. The steps are the same as in one process."""
    AutoModelForCausalLM.from_pretrained(build_tiny_model(tmp_path / "tiny")).bfloat16().save_pretrained(
        tmp_path / "tiny"
    )
    settings = (f"training.method={method}", "training.num_epochs=1", "optimizer.learning_rate=1e-3")
    expected = run_in_process(make_config(tmp_path / "tiny", tmp_path / "one", *settings), ROWS)
    sharded = (*settings, *strategy, "cluster.num_workers=2")
    lines, _ = pool.run(2, train_rank, make_config(tmp_path / "tiny", tmp_path / "two", *sharded), ROWS)
    np.testing.assert_allclose(_curve(lines), _curve(expected), rtol=1e-5, atol=1e-5)


def test_a_sharded_run_reads_only_its_rows_of_a_checkpoint(tiny_model_dir: Path, tmp_path: Path, pool: Ranks) -> None:
    settings = ("training.num_epochs=1", "training.strategy=fsdp", "cluster.num_workers=2")
    config = make_config(tiny_model_dir, tmp_path / "run", *settings, "checkpoint.interval_steps=2")
    pool.run(2, train_rank, config, ROWS)
    first = tmp_path / "run/checkpoints/step-00000002"
    assert first.is_dir()
    for full, total in pool.run(2, _read_by_resuming, config, first):
        assert full == 0
        assert total == pytest.approx(0.5, abs=0.01)


def _read_by_resuming(rank: int, world_size: int, config: Any, checkpoint: Path) -> tuple[int, float]:
    """Returns the tensors that a rank reads in full, and the fraction of all elements that it reads."""
    full = []
    ranges = []
    read_full = SavedState.__getitem__
    read_range = SavedState.read_range
    shapes = read_meta(checkpoint).shapes
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(SavedState, "__getitem__", lambda self, name: full.append(name) or read_full(self, name))
        patched.setattr(
            SavedState, "read_range", lambda self, name, *part: ranges.append(part[1]) or read_range(self, name, *part)
        )
        train_rank(rank, world_size, config, ROWS, 2, checkpoint)
    return sum(len(shapes[name]) > 0 for name in full), sum(ranges) / sum(math.prod(s) for s in shapes.values() if s)
