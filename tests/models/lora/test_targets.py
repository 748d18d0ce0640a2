from pathlib import Path

import pytest

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.models.load import build_meta_model
from raylm.models.lora.targets import select_targets
from tests.support.architectures import save_tiny_model


@pytest.mark.parametrize(
    ("model_type", "expected"),
    [
        ("nemotron_h", {"in_proj", "q_proj", "k_proj", "v_proj", "o_proj", "up_proj", "down_proj"}),
        ("jetmoe", {"kv_proj"}),
        ("falcon", {"query_key_value", "dense", "dense_h_to_4h", "dense_4h_to_h"}),  # subclasses of nn.Linear
    ],
)
def test_default_targets_follow_the_structure(model_type: str, expected: set[str], tmp_path: Path) -> None:
    model = build_meta_model(ModelConfig(path=str(save_tiny_model(model_type, tmp_path))))
    names = select_targets(model, LoraConfig()).target_modules
    assert {name.rpartition(".")[2] for name in names} == expected
    assert not any("experts" in name for name in names)


@pytest.mark.parametrize(("model_type", "target"), [("deepseek_v4", "o_a_proj"), ("zamba", "q_proj")])
def test_grouped_and_tied_modules_get_no_adapters(model_type: str, target: str, tmp_path: Path) -> None:
    model = build_meta_model(ModelConfig(path=str(save_tiny_model(model_type, tmp_path))))
    assert any(name.endswith(target) for name, _ in model.named_modules())
    assert not any(name.endswith(target) for name in select_targets(model, LoraConfig()).target_modules)
    with pytest.raises(ModelError, match=f"^lora.target_modules: .*{target}"):
        select_targets(model, LoraConfig(target_modules=[target]))
