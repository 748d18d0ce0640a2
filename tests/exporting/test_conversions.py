from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from raylm.config.shared import ModelConfig
from raylm.exporting.save import export_model
from raylm.models.files.folder import read_json
from raylm.models.load import load_as_stored
from tests.support.architectures import save_tiny_model
from tests.support.tiny_model import build_tokenizer


@pytest.mark.parametrize("model_type", ["kimi_k25", "hrm_text"])
def test_split_weights_are_fused_again_in_every_list_of_blocks(model_type: str, tmp_path: Path) -> None:
    base = save_tiny_model(model_type, tmp_path / "base")
    model = load_as_stored(ModelConfig(path=str(base)))
    export_model(model, build_tokenizer(), tmp_path / "export", dtype=torch.bfloat16, end_tokens=())
    exported = load_file(tmp_path / "export/model.safetensors")
    torch.testing.assert_close(exported, load_file(base / "model.safetensors"), atol=0, rtol=0)


def test_the_config_needs_no_end_token(tmp_path: Path) -> None:
    model = load_as_stored(ModelConfig(path=str(save_tiny_model("qwen3_vl", tmp_path / "base"))))
    del model.config.text_config.eos_token_id
    assert not hasattr(model.config.text_config, "eos_token_id")
    export_model(model, build_tokenizer(), tmp_path / "export", dtype=torch.bfloat16, end_tokens=())
    assert read_json(tmp_path / "export/generation_config.json")["eos_token_id"] == [2]
