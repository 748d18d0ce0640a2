"""Kinds of LoRA: which parameters are trained, and whether adapter, merged model and live model give the same
outputs."""

import copy
import math
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.data.batching.batch import collate
from raylm.errors import ModelError
from raylm.exporting.save import export_adapter
from raylm.models.load import load_model
from raylm.models.lora.apply import add_lora
from raylm.models.lora.files import adopt_adapter_settings
from raylm.models.tokenizer import load_tokenizer
from raylm.objectives.module import LossModule
from raylm.trainer.step import train_step
from raylm.trainer.strategies.base import SingleStrategy
from tests.support.tiny_model import build_tiny_model, merge


@pytest.fixture(scope="module")
def untied_model_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("untied") / "untied", tie_word_embeddings=False)


def _load(folder: Path) -> Any:
    return load_model(ModelConfig(path=str(folder)), torch.device("cpu"))


def _trained(folder: Path, section: LoraConfig) -> Any:
    """Trains an adapter for three steps. Returns the model in evaluation mode."""
    import numpy as np

    from raylm.config.trainer import OptimizerConfig
    from raylm.optim.build import build_optimizer

    module = LossModule(add_lora(_load(folder), section, seed=0))
    optimizer = OptimizerConfig(learning_rate=1e-2)
    strategy = SingleStrategy(module, lambda named: build_optimizer(named, optimizer), torch.device("cpu"))
    for step in range(3):
        ids = np.random.default_rng(step).integers(3, 200, 20).astype(np.int32)
        train_step(strategy, [collate([ids], [np.ones(20, bool)])], max_grad_norm=1.0, precision="fp32", step=step)
    return module.model.eval()


@torch.no_grad()
def _logits(model: Any) -> torch.Tensor:
    return model.eval()(input_ids=torch.tensor([[5, 9, 17, 33, 65, 129]])).logits


@pytest.mark.parametrize(
    "section",
    [
        LoraConfig(rank=4),
        LoraConfig(rank=4, use_rslora=True),
        LoraConfig(rank=4, use_dora=True),
        LoraConfig(rank=4, rank_pattern={"mlp.down_proj": 8}, alpha_pattern={"q_proj": 3}),
        LoraConfig(rank=4, target_modules=("q_proj", "v_proj"), modules_to_save=("norm",)),
    ],
    ids=["plain", "rslora", "dora", "patterns", "modules_to_save"],
)
def test_adapter_merged_model_and_live_model_agree(tiny_model_dir: Path, tmp_path: Path, section: LoraConfig) -> None:
    from peft import PeftModel

    model = _trained(tiny_model_dir, section)
    live = _logits(model)
    assert not torch.allclose(live, _logits(_load(tiny_model_dir)), atol=1e-3)
    export_adapter(model, load_tokenizer(str(tiny_model_dir)), tmp_path / "adapter")
    again = PeftModel.from_pretrained(_load(tiny_model_dir), tmp_path / "adapter")
    torch.testing.assert_close(_logits(again), live, rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(_logits(merge(model)), live, rtol=1e-4, atol=1e-4)


def test_scaling_and_ranks_are_as_asked(tiny_model_dir: Path) -> None:
    section = LoraConfig(rank=4, alpha=8, use_rslora=True, rank_pattern={"down_proj": 16}, alpha_pattern={"q_proj": 2})
    found = {name: module for name, module in add_lora(_load(tiny_model_dir), section, seed=0).named_modules()}
    layers = {name.rsplit(".", 1)[-1]: module for name, module in found.items() if hasattr(module, "scaling")}
    assert layers["k_proj"].scaling["default"] == pytest.approx(8 / math.sqrt(4))
    assert layers["q_proj"].scaling["default"] == pytest.approx(2 / math.sqrt(4))
    assert layers["down_proj"].scaling["default"] == pytest.approx(8 / math.sqrt(16))
    assert layers["down_proj"].lora_A["default"].weight.shape[0] == 16


def test_a_whole_output_layer_beside_adapters_learns(untied_model_dir: Path) -> None:
    """The loss reads the weight of the output layer directly. It must use the copy that PEFT trains."""
    model = _trained(untied_model_dir, LoraConfig(rank=4, modules_to_save=("lm_head",)))
    trained = merge(model).lm_head.weight
    base = _load(untied_model_dir).lm_head.weight
    assert not torch.equal(trained, base)


def test_names_that_match_nothing_are_refused(tiny_model_dir: Path) -> None:
    with pytest.raises(ModelError, match=r"lora.rank_pattern: w_pack matches no adapted linear module"):
        add_lora(_load(tiny_model_dir), LoraConfig(rank_pattern={"w_pack": 3}), seed=0)
    with pytest.raises(ModelError, match=r"lora.modules_to_save: nom matches no module"):
        add_lora(_load(tiny_model_dir), LoraConfig(modules_to_save=("nom",)), seed=0)


@pytest.mark.parametrize("layers", [("embed_tokens",), ("lm_head",), ("embed_tokens", "lm_head")])
def test_embeddings_as_targets_lead_to_modules_to_save(tiny_model_dir: Path, layers: tuple[str, ...]) -> None:
    with pytest.raises(ModelError) as raised:
        add_lora(_load(tiny_model_dir), LoraConfig(target_modules=("q_proj", *layers)), seed=0)
    assert raised.value.where == "lora.target_modules"
    assert "lora.modules_to_save=[embed_tokens,lm_head]" in raised.value.remedy


def test_a_tied_output_layer_with_a_bias_is_refused_rather_than_changed(tiny_model_dir: Path) -> None:
    model = _load(tiny_model_dir)
    model.lm_head.bias = torch.nn.Parameter(torch.ones(model.config.vocab_size))
    with pytest.raises(ModelError) as raised:
        add_lora(model, LoraConfig(modules_to_save=("embed_tokens",)), seed=0)
    assert raised.value.where == "lora.modules_to_save"


def test_dora_over_weights_in_bf16_starts_with_their_outputs(tiny_model_dir: Path) -> None:
    """If norms were computed from rounded weights, outputs would change by up to 0.4 %."""
    base = _load(tiny_model_dir).bfloat16()
    expected = _logits(copy.deepcopy(base).float())
    adapted = add_lora(base, LoraConfig(rank=4, use_dora=True), seed=0).float()
    torch.testing.assert_close(_logits(adapted), expected, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("key", ["rank_pattern", "alpha_pattern"])
@pytest.mark.parametrize(
    ("patterns", "unused"),
    [({"v_proj": 8}, "v_proj"), ({".*q_proj": 2, "self_attn.q_proj": 8}, "self_attn.q_proj")],
    ids=["module without an adapter", "after another pattern"],
)
def test_a_pattern_without_effect_is_refused(
    tiny_model_dir: Path, key: str, patterns: dict[str, int], unused: str
) -> None:
    """PEFT uses the first pattern that matches a module."""
    section = LoraConfig.model_validate({"target_modules": ["q_proj"], key: patterns})
    with pytest.raises(ModelError, match=rf"lora\.{key}: {unused} matches no adapted linear module"):
        add_lora(_load(tiny_model_dir), section, seed=0)


def test_a_target_in_the_frozen_vision_tower_is_refused(vision_model_dir: Path) -> None:
    """PEFT would add adapters to the other modules only."""
    section = LoraConfig(target_modules=("q_proj", "fc1"))
    with pytest.raises(ModelError, match=r"fc1 match no linear module of the text decoder"):
        add_lora(_load(vision_model_dir), section, seed=0)
    adapted = add_lora(_load(vision_model_dir), section, seed=0, vision_tower=True)
    assert any("fc1.lora_A" in name for name, _ in adapted.named_parameters())


@pytest.mark.parametrize(
    ("patterns", "modules_by_layer"),
    [(("layers.10", "layers.11.*"), {10: 7, 11: 7}), (("layers.1",), {1: 7}), (("layers.2.mlp",), {2: 3})],
)
def test_targets_can_be_layers(tmp_path: Path, patterns: tuple[str, ...], modules_by_layer: dict[int, int]) -> None:
    base = _load(build_tiny_model(tmp_path / "base", num_hidden_layers=12))
    adapted = add_lora(base, LoraConfig(target_modules=patterns), seed=0)
    assert Counter(int(name.split(".")[2]) for name in adapted.targeted_module_names) == modules_by_layer
    adapted.save_pretrained(tmp_path)
    assert adopt_adapter_settings(LoraConfig(adapter=str(tmp_path), target_modules=patterns)).target_modules == patterns
    for others in (("up_proj",), (*patterns, "layers.3")):
        with pytest.raises(ModelError) as caught:
            adopt_adapter_settings(LoraConfig(adapter=str(tmp_path), target_modules=others))
        assert caught.value.where == "lora.target_modules"


def test_plain_suffixes_reach_peft_unchanged(tiny_model_dir: Path) -> None:
    adapted = add_lora(_load(tiny_model_dir), LoraConfig(target_modules=("q_proj", "layers.0.*.up_proj")), seed=0)
    assert adapted.peft_config["default"].target_modules == {"q_proj", "model.layers.0.mlp.up_proj"}
