"""The gradient check, turned on for CPUs. tests/gpu has it with the attention of GPUs."""

import math
import pkgutil
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers.models.llama.modeling_llama import LlamaDecoderLayer

from raylm.errors import KernelError, ModelError
from raylm.models.fast_layers import FastLayer
from raylm.objectives import gradients
from raylm.runs.metrics import read_latest_metrics
from raylm.trainer.strategies.base import SingleStrategy
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.gradient_check import CHECK, CHECKPOINTING, LISA, SHARDED, ZERO3, advise, run_check, train_checked
from tests.support.gradient_faults import AGREE, plant_fault, record_messages, scale_gradient
from tests.support.in_process import train
from tests.support.ranks import Ranks
from tests.support.vision_models import build_vision_model
from tests.trainer.support import CPU, Rows, load_module, make_config, read_checkpoint, run_in_process

pytestmark = pytest.mark.integration


def _assert_same_checkpoints(first: Path, second: Path) -> None:
    [found, expected] = (read_checkpoint(max((folder / "checkpoints").glob("step-*"))) for folder in (first, second))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def test_cpus_are_not_checked_by_default(tiny_model_dir: Path, tmp_path: Path) -> None:
    assert run_check(tiny_model_dir, tmp_path) == []


@pytest.mark.parametrize(
    "settings",
    [
        [
            "training.method=lora",
            "lora.dropout=0.5",
            "loss.neftune_alpha=50",
            "loss.label_smoothing=0.3",
            CHECKPOINTING,
        ],
        [*LISA, "training.precision=bf16", "training.gradient_checkpointing=offload"],
    ],
    ids=["random", "lisa"],
)
def test_the_check_passes_and_changes_no_step(settings: list[str], tiny_model_dir: Path, tmp_path: Path) -> None:
    with record_messages() as messages:
        for value in ("true", "false"):
            more = ["training.max_steps=2", f"training.check_gradients={value}"]
            run_in_process(make_config(tiny_model_dir, tmp_path / value, *settings, *more), Rows())
    assert [message.startswith(AGREE) for message in messages] == [True], messages
    _assert_same_checkpoints(tmp_path / "true", tmp_path / "false")


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["training.vision_tower=true", "training.method=lora"])
def test_a_vision_model_raises_no_alarm(setting: str, tmp_path: Path) -> None:
    model = build_vision_model("gemma3", tmp_path / "model")
    [message] = run_check(model, tmp_path / "run", CHECK, setting, CHECKPOINTING, "training.precision=bf16")
    assert message.startswith(AGREE)


def test_a_small_difference_only_warns(tiny_model_dir: Path, tmp_path: Path) -> None:
    with plant_fault("small", "segments"):
        [message] = run_check(tiny_model_dir, tmp_path, CHECK, "model.attention=segments")
    assert "training continues" in message


def test_a_new_score_head_hides_no_fault(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Its weights are 0, so the objective gives the decoder no gradient."""
    with plant_fault("missing", "segments"), pytest.raises(ModelError, match="differs by"):
        run_check(tiny_model_dir, tmp_path, CHECK, "objective.name=reward")


def test_faulty_attention_stops_the_run_and_the_advice_works(tiny_model_dir: Path, tmp_path: Path) -> None:
    with plant_fault("scale", "segments"):
        with pytest.raises(KernelError):
            run_check(tiny_model_dir, tmp_path, CHECK)
        [message] = run_check(tiny_model_dir, tmp_path, CHECK, *advise(tiny_model_dir, tmp_path))
    assert message.startswith(AGREE)


def test_a_fault_that_only_trees_have_turns_sharing_off(
    tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path
) -> None:
    data = write_dataset([("why " * 20 + question, answer) for question, answer in PAIRS[:4]])
    config = make_config(tiny_model_dir, tmp_path, f"data={data}", "max_seq_len=256", "micro_batch_tokens=1024")

    def read_norm(name: str, *settings: str) -> float:
        train(config, [f"output={tmp_path / name}", "max_steps=1", "report_to=[]", *settings])
        return float(read_latest_metrics(tmp_path / name)["train/grad_norm"])

    expected = read_norm("right")
    with plant_fault("shared", "segments"):
        assert read_norm("unchecked") != pytest.approx(expected, rel=1e-3)
        assert read_norm("checked", CHECK) == pytest.approx(expected, rel=1e-4)


def test_a_score_head_alone_is_not_checked(tiny_model_dir: Path, tmp_path: Path) -> None:
    [message] = run_check(tiny_model_dir, tmp_path, CHECK, "objective.name=reward", "training.freeze=[model]")
    assert message.startswith("the gradients were not checked: only the score head")


@pytest.mark.parametrize(("fault", "start"), [("scale", "the gradients could not be checked"), ("", AGREE)])
def test_strong_rounding_does_not_turn_a_fault_into_success(
    fault: str, start: str, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    perturb = gradients._perturb
    monkeypatch.setattr(gradients, "_perturb", lambda epsilon, *call: perturb(5.0, *call))
    with plant_fault(fault, "segments"):
        [message] = run_check(tiny_model_dir, tmp_path, CHECK, "model.attention=segments")
    assert message.startswith(start)


def test_a_gradient_that_is_not_finite_in_one_row_stops_the_run(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = gradients.next_token_loss
    factors = iter([math.nan])
    monkeypatch.setattr(gradients, "next_token_loss", lambda *call, **more: right(*call, **more) * next(factors, 1))
    with pytest.raises(ModelError, match="is not finite"):
        run_check(tiny_model_dir, tmp_path, CHECK, "model.attention=segments")


def test_a_single_process_holds_one_gradient_at_a_time(tiny_model_dir: Path, tmp_path: Path) -> None:
    module = load_module(make_config(tiny_model_dir, tmp_path), CPU, "fp32")
    strategy = SingleStrategy(module, lambda _: torch.optim.SGD(module.parameters()), CPU)
    counts = []

    def count(*_: object) -> None:
        counts.append(sum(parameter.grad is not None for parameter in module.parameters()))

    strategy.inspect_gradients(Rows().batch([0]), nullcontext(), count)
    count()
    assert counts == [1] * len(list(module.parameters())) + [0]


@pytest.mark.parametrize(
    ("function", "setting"),
    [
        ("raylm.objectives.gradients.next_token_loss", "training.precision=bf16"),
        ("transformers.modeling_utils.checkpoint", CHECKPOINTING),
        ("bitsandbytes.matmul_4bit", "training.method=qlora"),
    ],
)
def test_the_settings_in_the_error_avoid_the_fault(
    function: str, setting: str, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = pkgutil.resolve_name(function)

    def wrong(*arguments: Any, **options: Any) -> torch.Tensor:
        is_faulty = "bf16" not in setting or torch.is_autocast_enabled("cpu")
        return scale_gradient(right(*arguments, **options), 3 if is_faulty else 1)

    monkeypatch.setattr(function, wrong)
    with pytest.raises(ModelError, match="differs by") as error:
        run_check(tiny_model_dir, tmp_path, CHECK, setting)
    assert "check_gradients=false" in error.value.remedy
    advised = advise(tiny_model_dir, tmp_path, setting)
    advised += advise(tiny_model_dir, tmp_path, setting, *advised)  # after the second failure
    [message] = run_check(tiny_model_dir, tmp_path, CHECK, setting, *advised)
    assert message.startswith(AGREE)


@pytest.mark.parametrize("mixin", FastLayer.__subclasses__(), ids=lambda mixin: mixin.__name__)
def test_a_faulty_fast_layer_stops_the_run_and_the_advice_works(
    mixin: type[FastLayer], tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = mixin.forward

    def wrong(layer: FastLayer, states: torch.Tensor, **options: Any) -> Any:
        output = right(layer, states, **options)
        if not layer.is_fast(states):
            return output
        return (output[0], -output[1]) if isinstance(output, tuple) else scale_gradient(output, 3)

    monkeypatch.setattr(mixin, "forward", wrong)
    settings = [CHECK, "training.method=lora", "training.precision=bf16"]
    with pytest.raises(KernelError):
        run_check(tiny_model_dir, tmp_path, *settings)
    [message] = run_check(tiny_model_dir, tmp_path, *settings, *advise(tiny_model_dir, tmp_path, *settings))
    assert message.startswith(AGREE)


def test_the_error_names_packing_if_only_packed_rows_are_wrong(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = LlamaDecoderLayer.forward

    def wrong(*arguments: Any, **options: Any) -> torch.Tensor:
        is_packed = (options["position_ids"] == 0).sum() > 1
        return scale_gradient(right(*arguments, **options), 3 if is_packed else 1)

    monkeypatch.setattr(LlamaDecoderLayer, "forward", wrong)
    with pytest.raises(KernelError):
        run_check(tiny_model_dir, tmp_path, CHECK)
    advice = advise(tiny_model_dir, tmp_path)
    [message] = run_check(tiny_model_dir, tmp_path, CHECK, *advice)
    assert message.startswith(AGREE)


@pytest.mark.slow
def test_compiled_blocks_are_checked_and_then_used(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backend runs the traced graphs without a C++ compiler, and multiplies the gradients of their outputs."""
    graphs = []
    rows = Rows(8)
    for index in range(4):  # step 1 has two trees, and step 2 has none
        rows.ids[index] = np.repeat([3, 4 + index], [10, 20])
        rows.masks[index] = rows.ids[index] > 3
        rows.ids[4 + index] = np.full(30, 10 + index)
        rows.masks[4 + index] = rows.masks[index]

    def count_graphs(name: str, factor: float, *settings: str) -> int:
        def backend(graph: Any, _: Any) -> Any:
            graphs.append(graph)
            return lambda *inputs: [
                scale_gradient(output, factor) if torch.is_tensor(output) else output for output in graph(*inputs)
            ]

        graphs.clear()
        torch.compiler.reset()
        common = ["training.compile=true", "training.max_steps=2", "training.precision=bf16"]
        common += ["training.global_batch_size=4", "data.shuffle=false"]
        config = make_config(tiny_model_dir, tmp_path / name, *common, *settings)
        with monkeypatch.context() as patch:
            patch.setattr(torch, "compile", partial(torch.compile, backend=backend))
            run_in_process(config, rows)
        return len(graphs)

    assert count_graphs("checked", 1, CHECK) == count_graphs("unchecked", 1) > 0
    _assert_same_checkpoints(tmp_path / "checked", tmp_path / "unchecked")
    with pytest.raises(KernelError):
        count_graphs("wrong", 2, CHECK)
    assert "compile=false" in advise(tiny_model_dir, tmp_path, "compile=true")
    torch.compiler.reset()


@pytest.mark.parametrize(
    "settings",
    [
        SHARDED["fsdp"],
        pytest.param(ZERO3, marks=pytest.mark.slow),
        pytest.param(SHARDED["sequence"], marks=pytest.mark.slow),
        pytest.param(["training.strategy=ddp"], marks=pytest.mark.slow),
        pytest.param(["training.strategy=deepspeed", "deepspeed.stage=2"], marks=pytest.mark.slow),
        pytest.param([*SHARDED["fsdp"], *LISA, CHECKPOINTING, "training.precision=bf16"], marks=pytest.mark.slow),
        pytest.param(["training.strategy=ddp", *LISA, "training.precision=bf16"], marks=pytest.mark.slow),
        pytest.param([*SHARDED["fsdp"], "training.method=qlora"], marks=pytest.mark.slow),
        pytest.param([*ZERO3, *LISA, CHECKPOINTING, "training.precision=bf16"], marks=pytest.mark.slow),
        pytest.param([*ZERO3, "training.method=lora", "deepspeed.offload_optimizer=true"], marks=pytest.mark.slow),
    ],
    ids=lambda settings: "-".join(setting.partition("=")[2] for setting in settings),
)
def test_the_check_changes_no_step_of_two_ranks(
    settings: list[str], pool: Ranks, tiny_model_dir: Path, tmp_path: Path
) -> None:
    """A run without the check is compared with one that has it from the start, and with one that resumes with it."""
    common = [*settings, "cluster.num_workers=2", "training.max_steps=2", "checkpoint.interval_steps=1"]
    pool.run(2, train_checked, make_config(tiny_model_dir, tmp_path / "unchecked", *common))
    first_checkpoint = min((tmp_path / "unchecked" / "checkpoints").glob("step-*"))
    for name, start_from in (("checked", None), ("resumed", first_checkpoint)):
        config = make_config(tiny_model_dir, tmp_path / name, *common, CHECK)
        for [message] in pool.run(2, train_checked, config, "", start_from):
            assert message.startswith(AGREE)
        _assert_same_checkpoints(tmp_path / name, tmp_path / "unchecked")


@pytest.mark.parametrize(
    ("strategy", "fault"),
    [
        ("fsdp", "scale"),
        pytest.param("zero3", "leak", marks=pytest.mark.slow),
        pytest.param("sequence", "missing", marks=pytest.mark.slow),
    ],
)
def test_all_ranks_stop_with_the_same_error(
    strategy: str, fault: str, pool: Ranks, tiny_model_dir: Path, tmp_path: Path
) -> None:
    settings = [*SHARDED[strategy], "cluster.num_workers=2", "model.attention=segments", CHECK]
    [first], [second] = pool.run(2, train_checked, make_config(tiny_model_dir, tmp_path, *settings), fault)
    assert first == second
    assert "check_gradients=false" in first
