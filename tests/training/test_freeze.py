"""Frozen parameters do not change and have no optimizer state. The others are trained as without freezing."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from raylm.config.shared import ModelConfig
from raylm.config.trainer import OptimizerConfig
from raylm.errors import ConfigError, ModelError
from raylm.models.load import build_meta_model, load_model
from raylm.models.prepare import freeze
from raylm.optim.build import build_optimizer
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import Rows, make_config, read_checkpoint, run_in_process

ROWS = Rows()


def _state(run_dir: Path) -> dict[str, torch.Tensor]:
    newest = find_newest_checkpoint(run_dir / "checkpoints")
    assert newest is not None
    return read_checkpoint(newest)


@pytest.mark.parametrize("method", ["full", "lisa"])
def test_what_is_frozen_keeps_every_bit_and_has_no_state(
    tiny_model_dir: Path, tmp_path: Path, method: str, caplog: pytest.LogCaptureFixture
) -> None:
    patterns = "training.freeze=[embed_tokens, layers.0.*norm]"
    settings = [patterns, "export.enabled=true", "export.dtype=fp32", f"training.method={method}"]
    with caplog.at_level("INFO", logger="raylm"):
        run_in_process(make_config(tiny_model_dir, tmp_path, *settings), ROWS)
    base = load_model(ModelConfig(path=str(tiny_model_dir)), torch.device("cpu"))
    frozen = {n for n, _ in base.named_parameters() if "embed_tokens" in n or ("layers.0." in n and "norm" in n)}
    assert len(frozen) == 3
    count = sum(base.get_parameter(name).numel() for name in frozen)
    assert f"training.freeze froze {count:,} of" in caplog.text
    state = _state(tmp_path)
    exported = load_file(tmp_path / "export" / "model.safetensors")
    for name, parameter in base.named_parameters():
        held = [key for key in state if key.startswith((f"model/{name}", f"optimizer/{name}/"))]
        assert torch.equal(exported[name], parameter) == (name in frozen)
        assert bool(held) == (name not in frozen)


def test_the_first_step_of_the_others_is_that_of_all(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Without clipping, because the gradient norm includes only trained parameters."""
    settings = ["training.max_steps=1", "optimizer.max_grad_norm=1e9"]
    run_in_process(make_config(tiny_model_dir, tmp_path / "all", *settings), ROWS)
    run_in_process(make_config(tiny_model_dir, tmp_path / "some", *settings, "training.freeze=[embed_tokens]"), ROWS)
    whole = _state(tmp_path / "all")
    part = _state(tmp_path / "some")
    assert {name for name in whole if "embed_tokens" not in name} == set(part)
    assert all(torch.allclose(value, whole[name], rtol=1e-5, atol=1e-7) for name, value in part.items())


def test_patterns_match_whole_parts_of_names(tmp_path: Path) -> None:
    structure = build_meta_model(ModelConfig(path=str(build_tiny_model(tmp_path, num_hidden_layers=12))))
    freeze(structure, ["layers.1"])
    assert {name.split(".")[2] for name, p in structure.named_parameters() if not p.requires_grad} == {"1"}
    optimizer = build_optimizer(
        structure.named_parameters(), OptimizerConfig(learning_rate=2e-5, learning_rates={"layers.1": 1e-6})
    )
    assert sum(len(group["params"]) for group in optimizer.param_groups if group["lr"] == 1e-6) == 9


def test_patterns_that_cannot_be_meant_are_refused(tiny_model_dir: Path, tmp_path: Path) -> None:
    structure = build_meta_model(ModelConfig(path=str(tiny_model_dir)))
    with pytest.raises(ModelError, match=r"training.freeze: 'h\.0\.' matches no parameter"):
        freeze(structure, ["norm", "h.0."])
    with pytest.raises(ModelError, match="freezes all parameters"):
        freeze(structure, ["model."])
    with pytest.raises(ConfigError, match=r"can't be combined with method=lora, which does not train the base weights"):
        make_config(tiny_model_dir, tmp_path, "training.freeze=[norm]", "training.method=lora")
