"""The settings reach the model. Gradient checkpointing and compilation do not change the results."""

from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch

from raylm.config.shared import ModelConfig
from raylm.data.batching.batch import PackedBatch, collate
from raylm.errors import ConfigError
from raylm.models.fast_layers import FastLayer
from raylm.models.load import load_model
from raylm.models.prepare import compile_blocks, prepare_model
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.module import LossModule
from raylm.training.checks.method import check_compiler
from tests.support.published_models import build_published
from tests.support.ranks import Ranks, train_rank
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import Rows, load_module, make_config, run_in_process

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def deep_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Five blocks."""
    return build_tiny_model(tmp_path_factory.mktemp("deep") / "deep", num_hidden_layers=5)


def _batch(*lengths: int) -> PackedBatch:
    rng = np.random.default_rng(sum(lengths))
    return collate([rng.integers(3, 200, n).astype(np.int32) for n in lengths], [np.ones(n, bool) for n in lengths])


@pytest.mark.parametrize(
    ("setting", "twice"), [("false", []), ("true", [0, 1, 2, 3, 4]), ("2", [0, 2, 4]), ("3", [0, 3])]
)
def test_every_nth_block_is_computed_again(deep_model: Path, tmp_path: Path, setting: str, twice: list[int]) -> None:
    config = make_config(deep_model, tmp_path, f"training.gradient_checkpointing={setting}")
    module = LossModule(prepare_model(load_model(config.model, CPU), config)).train()
    plain = LossModule(load_model(config.model, CPU)).train()
    calls: Counter[int] = Counter()
    for number, block in enumerate(get_decoder_blocks(module.model)):
        block.input_layernorm.register_forward_hook(lambda *_, number=number: calls.update([number]))
    for each in (module, plain):
        each(_batch(5, 9, 3)).backward()
    assert [number for number in range(5) if calls[number] == 2] == twice
    assert all(calls[number] == 1 for number in range(5) if number not in twice)
    for (_, one), (_, other) in zip(
        module.named_trainable_parameters(), plain.named_trainable_parameters(), strict=True
    ):
        torch.testing.assert_close(one.grad, other.grad)


@pytest.mark.parametrize(
    ("name", "has_dropout"), [("sft", True), ("dpo", False), ("kto", False), ("reward", False), ("grpo", False)]
)
def test_only_the_next_token_loss_is_trained_with_dropout(tmp_path: Path, name: str, has_dropout: bool) -> None:
    base = build_tiny_model(tmp_path / "model", attention_dropout=0.5)
    settings = ["training.method=lora", "lora.dropout=0.5", f"objective.name={name}"]
    config = make_config(base, tmp_path, *settings, *(["rollout={rewards: r.py:f, max_tokens: 8}"] * (name == "grpo")))
    model = prepare_model(load_model(config.model, CPU), config)
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.1)  # the adapters have an effect
    ids = torch.arange(3, 43)[None]
    with torch.no_grad():
        trained = model.train()(ids).logits
        evaluated = model.eval()(ids).logits
    assert torch.equal(trained, evaluated) != has_dropout


def test_blocks_stay_compiled_for_many_variants(deep_model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "compile", lambda function, **_: "compiled")  # would import Inductor
    with torch._dynamo.config.patch(recompile_limit=8, optimize_ddp=True):
        model = _prepare(deep_model, "training.compile=true")
        assert [block.forward for block in get_decoder_blocks(model)] == ["compiled"] * 5
        assert torch._dynamo.config.recompile_limit >= 64


@pytest.mark.slow
def test_compiled_blocks_compute_the_same_and_serve_all_lengths(deep_model: Path) -> None:
    from torch._dynamo.utils import counters

    section = ModelConfig(path=str(deep_model))
    module, plain = (LossModule(load_model(section, CPU)).train() for _ in range(2))
    compile_blocks(module.model)
    counters.clear()
    graphs = []
    for lengths in [(5, 9), (20,), (3, 4, 50, 7), (30, 31, 2), (2,), (64,), (6, 6, 6, 6, 6, 6)]:
        batch = _batch(*lengths)
        losses: list[Any] = [each(batch) for each in (module, plain)]
        for loss in losses:
            loss.backward()
        torch.testing.assert_close(losses[0], losses[1], rtol=1e-5, atol=0)
        graphs.append(counters["stats"]["unique_graphs"])
    assert graphs == [4] * len(graphs), "compiled once for five blocks and all numbers of tokens and sequences"
    for (_, one), (_, other) in zip(
        module.named_trainable_parameters(), plain.named_trainable_parameters(), strict=True
    ):
        torch.testing.assert_close(one.grad, other.grad, rtol=1e-4, atol=1e-4)


@pytest.mark.slow
@pytest.mark.filterwarnings("error:Error detected in")
@pytest.mark.parametrize("method", ["lora", "lisa"])
def test_compiling_does_not_change_a_run(
    method: str, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LoRA adapts both linear layers and experts. aot_eager traces the backward pass too, but compiles no C++."""
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="aot_eager"))
    settings = [f"training.method={method}", "training.max_steps=4"]
    if method == "lora":
        sizes = {"n_routed_experts": 8, "num_experts_per_tok": 2, "num_hidden_layers": 2}
        model = build_published("glm4_moe", tmp_path / "base", **sizes)
        settings += ["lora.rank=4", "lora.expert_rank=2", "lora.dropout=0"]
    else:
        model = tiny_model_dir
        settings += ["lisa.num_active_layers=1", "lisa.interval_steps=1", "training.gradient_checkpointing=2"]
    curves = []
    for compiles in ("false", "true"):
        config = make_config(model, tmp_path / compiles, *settings, f"training.compile={compiles}")
        curves.append([(line["train/loss"], line["train/grad_norm"]) for line in run_in_process(config, Rows())])
    np.testing.assert_allclose(curves[1], curves[0], rtol=1e-5)


def _train_compiled_rank(*arguments: Any) -> Any:
    with mock.patch.object(torch, "compile", partial(torch.compile, backend="aot_eager")):
        return train_rank(*arguments)


@pytest.mark.slow
def test_compiling_does_not_change_a_sharded_run(pool: Ranks, tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = ["training.strategy=fsdp", "cluster.num_workers=2", "training.max_steps=3"]
    curves = []
    for compiles in ("false", "true"):
        config = make_config(tiny_model_dir, tmp_path / compiles, *settings, f"training.compile={compiles}")
        lines = pool.run(2, _train_compiled_rank, config, Rows())[0]
        curves.append([(line["train/loss"], line["train/grad_norm"]) for line in lines])
    np.testing.assert_allclose(curves[1], curves[0], rtol=1e-5)


def test_compilation_is_refused_where_it_cannot_be(tiny_model_dir: Path, tmp_path: Path) -> None:
    with mock.patch("sysconfig.get_path", return_value=str(tmp_path)):
        with pytest.raises(ConfigError, match=r"training\.compile: .*python3-dev"):
            check_compiler()
        (tmp_path / "Python.h").touch()
        check_compiler()
    message = r"training.compile: no C\+\+ compiler.*Install g\+\+"
    with torch._inductor.config.patch({"cpp.cxx": ("no-such-compiler",)}), pytest.raises(ConfigError, match=message):
        check_compiler()
    for setting in ("strategy=deepspeed", "method=qlora"):
        with pytest.raises(ConfigError, match=f"training.compile can't be combined with {setting}"):
            make_config(tiny_model_dir, tmp_path, "training.compile=true", setting)


def _prepare(folder: Path, *settings: str) -> Any:
    return load_module(make_config(folder, Path("unused"), *settings), CPU, "fp32").model


def _list_trained(model: Any) -> dict[str, torch.Tensor]:
    return {name: weight for name, weight in model.named_parameters() if weight.requires_grad}


def test_the_runs_seed_initializes_the_adapter(tiny_model_dir: Path) -> None:
    first, again, other = (_list_trained(_prepare(tiny_model_dir, "method=lora", f"run.seed={n}")) for n in (1, 1, 2))
    torch.testing.assert_close(again, first, rtol=0, atol=0)
    assert not all(torch.equal(first[name], other[name]) for name in first)


def test_the_lora_section_reaches_peft(tiny_model_dir: Path) -> None:
    section = "lora={dropout: 0.25, use_dora: true, modules_to_save: [model.norm], trainable_token_indices: [9, 5]}"
    adapter = _prepare(tiny_model_dir, "method=lora", section).peft_config["default"]
    assert (adapter.lora_dropout, adapter.use_dora, adapter.modules_to_save) == (0.25, True, ["model.norm"])
    assert adapter.trainable_token_indices == {"model.embed_tokens": [5, 9]}


def test_training_continues_from_the_weights_of_a_given_adapter(tiny_model_dir: Path, tmp_path: Path) -> None:
    earlier = _prepare(tiny_model_dir, "method=lora", "run.seed=1")
    earlier.save_pretrained(tmp_path)
    continued = _prepare(tiny_model_dir, "method=lora", f"lora.adapter={tmp_path}")
    torch.testing.assert_close(_list_trained(continued), _list_trained(earlier), rtol=0, atol=0)


@pytest.mark.parametrize("is_trained", [True, False])
@pytest.mark.parametrize("method", ["full", "lora"])
def test_the_vision_tower_is_trained_on_request(method: str, is_trained: bool, vision_model_dir: Path) -> None:
    model = _prepare(vision_model_dir, f"method={method}", f"training.vision_tower={is_trained}")
    assert bool(_list_trained(model.get_encoder("image"))) == is_trained


@pytest.mark.parametrize("is_on", [True, False])
def test_fast_layers_follow_their_setting(is_on: bool, tiny_model_dir: Path) -> None:
    model = _prepare(tiny_model_dir, f"training.fast_layers={is_on}")
    assert any(isinstance(layer, FastLayer) for layer in model.modules()) == is_on
