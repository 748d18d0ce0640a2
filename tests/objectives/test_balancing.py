"""The load-balancing loss of routers."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers.models.mixtral.modeling_mixtral import load_balancing_loss_func

from raylm.data.batching.batch import collate, make_empty_batch
from raylm.errors import ConfigError
from raylm.objectives.module import LossModule
from raylm.runs.metrics import list_run_metrics
from raylm.training.checks.models import check_models
from tests.models.experts.support import SETTINGS
from tests.support.families import BATCH, IDS, build_random_model
from tests.support.gradient_check import CHECK, CHECKPOINTING, LISA, SHARDED
from tests.support.gradient_faults import AGREE, record_messages
from tests.support.ranks import Ranks, train_rank
from tests.support.tiny_model import build_tokenizer
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_config, run_in_process

BALANCE = "loss.router_aux_loss_coef=0.5"
STEPS = [BALANCE, "training.max_steps=3", "optimizer.name=sgd", "optimizer.learning_rate=0.1"]
MASKS = [np.arange(len(ids)) >= 3 for ids in IDS]
OTHER_FAMILIES = ("qwen2_moe", "qwen3_moe", "qwen3_next", "qwen3_5_moe_text", "gpt_oss", "olmoe", "granitemoehybrid")


def _compute_with_transformers(model: Any, family: str) -> torch.Tensor:
    """Returns the sum over the sequences of their labels times the mean of the layers' losses."""
    total = torch.zeros(())
    for ids, mask in zip(IDS, MASKS, strict=True):
        layers = model.model(torch.from_numpy(ids)[None].long(), output_router_logits=True).router_logits
        if family == "gemma4_text":
            layers = [probabilities.log() for probabilities in layers]
        losses = [load_balancing_loss_func((logits,), num_experts=4, top_k=2) for logits in layers]
        total = total + int(mask.sum()) * sum(losses) / len(losses)
    return total


@pytest.mark.parametrize(
    "family",
    [
        "mixtral",
        "granitemoe",
        "gemma4_text",
        *(pytest.param(family, marks=pytest.mark.integration) for family in OTHER_FAMILIES),
    ],
)
def test_loss_and_gradient_equal_those_of_transformers_for_each_sequence_and_layer(family: str) -> None:
    settings = SETTINGS[family] | {"initializer_range": 0.2}
    plain = build_random_model(family, settings, "eager")
    expected = _compute_with_transformers(plain, family)
    expected.backward()
    batch = collate(IDS, MASKS)
    next_token_loss = LossModule(build_random_model(family, settings)).train()(batch)[0]
    module = LossModule(build_random_model(family, settings), router_aux_loss_coef=0.5).train()
    loss, metric = module(batch)
    torch.testing.assert_close(metric, expected, rtol=1e-5, atol=0)
    torch.testing.assert_close(loss, next_token_loss + 0.5 * expected, rtol=1e-5, atol=0)
    only_balancing = LossModule(module.model, lambda *_: torch.zeros(1), router_aux_loss_coef=0.5).train()
    only_balancing(batch)[0].backward()
    for name, parameter in plain.named_parameters():
        if parameter.grad is not None:
            gradient = 2 * module.model.get_parameter(name).grad
            largest = max(float(parameter.grad.abs().max()), 1.0)
            torch.testing.assert_close(gradient, parameter.grad, rtol=0, atol=1e-5 * largest, msg=name)


def test_only_training_steps_with_labels_have_the_loss() -> None:
    module = LossModule(build_random_model("mixtral", SETTINGS["mixtral"]), router_aux_loss_coef=0.5).train()
    assert module(make_empty_batch()).tolist() == [0, 0]
    with module.override_objective(lambda *_: torch.zeros(1)):
        assert module(BATCH).tolist() == [0]
    assert torch.equal(module.eval()(BATCH), LossModule(module.model)(BATCH))


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("experts")
    tokenizer = build_tokenizer()
    tokenizer.save_pretrained(folder)
    settings = SETTINGS["qwen3_moe"] | {"vocab_size": len(tokenizer), "initializer_range": 0.2}
    build_random_model("qwen3_moe", settings).save_pretrained(folder)
    return folder


def _select_numbers(lines: list[dict[str, Any]]) -> list[list[float]]:
    names = ("train/loss", "train/router_aux_loss", "train/grad_norm")
    return [[line[name] for name in names] for line in lines if "train/loss" in line]


def _train(model: Path, folder: Path, *settings: str) -> list[list[float]]:
    return _select_numbers(run_in_process(make_config(model, folder, *STEPS, *settings), Rows()))


@pytest.mark.parametrize(
    "method",
    [
        ["training.method=full"],
        pytest.param(LISA, marks=pytest.mark.slow),
        pytest.param(["training.method=lora", "lora.expert_rank=2"], marks=pytest.mark.slow),
        pytest.param(["objective.name=distill", "objective.teacher={model}"], marks=pytest.mark.slow),
    ],
    ids=lambda settings: settings[0],
)
def test_steps_do_not_depend_on_micro_batches_or_recomputation(method: list[str], model: Path, tmp_path: Path) -> None:
    method = [setting.format(model=model) for setting in method]
    expected = _train(model, tmp_path / "one", *method, ONE_MICRO_BATCH)
    np.testing.assert_allclose(_train(model, tmp_path / "four", *method, CHECKPOINTING), expected, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "more"),
    [
        (["training.strategy=ddp"], ["training.method=full"]),
        (SHARDED["fsdp"], ["training.method=full"]),
        (SHARDED["fsdp"], [*LISA, CHECKPOINTING]),
        (SHARDED["zero3"], ["training.method=full", CHECKPOINTING]),
        (SHARDED["zero3"], ["training.method=lora", "lora.expert_rank=2"]),
    ],
    ids=lambda settings: settings[0].partition("=")[2],
)
def test_steps_do_not_depend_on_ranks(
    settings: list[str], more: list[str], pool: Ranks, model: Path, tmp_path: Path
) -> None:
    config = make_config(model, tmp_path / "two", *STEPS, *settings, *more, "cluster.num_workers=2")
    lines, _ = pool.run(2, train_rank, config, Rows())
    np.testing.assert_allclose(_select_numbers(lines), _train(model, tmp_path / "one", *more), rtol=1e-4)


@pytest.mark.slow
def test_compiled_blocks_give_the_same_steps(model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The backend needs no C++ compiler. The steps use the graphs of the gradient check."""
    graphs = []

    def backend(graph: Any, _: Any) -> Any:
        graphs.append(graph)
        return graph

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    common = [CHECKPOINTING, "training.precision=bf16", ONE_MICRO_BATCH]
    expected = _train(model, tmp_path / "eager", *common)
    counts = []
    for check in (CHECK, "training.check_gradients=false"):
        torch.compiler.reset()
        graphs.clear()
        with record_messages() as messages:
            numbers = _train(model, tmp_path / check, *common, "training.compile=true", check)
        # On a CPU, compiled blocks use another RMSNorm kernel. In bf16, each step amplifies its different rounding.
        np.testing.assert_allclose(numbers[0], expected[0], rtol=1e-3)
        np.testing.assert_allclose(numbers, expected, rtol=1e-2)
        assert all(message.startswith(AGREE) for message in messages)
        counts.append(len(graphs))
    torch.compiler.reset()
    assert counts[0] == counts[1] > 0


def test_the_metric_is_known_only_with_the_setting(model: Path, tmp_path: Path) -> None:
    assert "train/router_aux_loss" in list_run_metrics(make_config(model, tmp_path, BALANCE))
    assert "train/router_aux_loss" not in list_run_metrics(make_config(model, tmp_path))


def test_models_without_softmax_routers_are_refused(model: Path, tiny_model_dir: Path, tmp_path: Path) -> None:
    check_models(make_config(model, tmp_path, BALANCE))
    with pytest.raises(ConfigError, match="has no experts"):
        check_models(make_config(tiny_model_dir, tmp_path, BALANCE))
    build_random_model("glm4_moe", SETTINGS["glm4_moe"]).save_pretrained(tmp_path / "glm")
    with pytest.raises(ConfigError, match=r"\(Glm4MoeTopkRouter\) are not supported"):
        check_models(make_config(tmp_path / "glm", tmp_path, BALANCE))


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ([*SHARDED["sequence"], "num_workers=2"], r"can't be combined with sequence_parallel_size"),
        (["objective.name=dpo"], "loss section .* not dpo"),
    ],
)
def test_split_sequences_and_shared_prompts_are_refused(settings: list[str], problem: str, tmp_path: Path) -> None:
    make_config(tmp_path, tmp_path, *settings)
    with pytest.raises(ConfigError, match=problem):
        make_config(tmp_path, tmp_path, *settings, BALANCE)
