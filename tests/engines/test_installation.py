"""Without vLLM, the error says why it's missing or how to install it."""

import json
import shutil
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

import raylm
from raylm.engines.vllm_engine import check_vllm, load_engine
from tests.support.ports import free_port
from tests.support.published_models import Published


def test_the_error_names_the_extras(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "vllm", None)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    with pytest.raises(raylm.MissingVllmError, match=r"not installed\. .* pip install -e '\.\[gpu\]'.* without a GPU"):
        load_engine("m", dtype="auto", max_model_len=None, seed=0, use_gpu=False)


def test_serve_gives_the_recorded_reason_before_it_starts_ray(
    served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A fast test fails if it starts Ray."""
    server = raylm.serve(served_model_dir, {"port": free_port()})
    (tmp_path / "no-vllm.txt").write_text("This CPU is too old.\nUse another machine.\n")
    monkeypatch.setitem(sys.modules, "vllm", None)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    with pytest.raises(raylm.MissingVllmError) as refusal, server:
        pass
    assert refusal.value.remedy == "This CPU is too old. Use another machine."


@pytest.mark.needs_vllm
def test_serve_asks_for_torchvision_before_it_starts_ray(
    published: Published, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copytree(published("qwen3_5"), tmp_path / "run/export")
    monkeypatch.setattr("raylm.engines.vllm_engine.find_spec", lambda _: None)
    monkeypatch.setattr("raylm.serving.server.connect_to_ray", lambda _: pytest.fail("Ray was started"))
    config = {"models": [{"model": str(tiny_model_dir)}, {"model": str(tmp_path / "run")}], "port": free_port()}
    with (
        pytest.raises(raylm.ModelError, match=r"run/export: needs torchvision .* docs/vision\.md"),
        raylm.serve(config),
    ):
        pass


@pytest.mark.needs_vllm
@pytest.mark.skipif(find_spec("torchvision") is not None, reason="uninstall torchvision to test its absence")
@pytest.mark.parametrize(
    ("module", "model_type", "has_tower"),
    [
        ("qwen3_5", "qwen3_5_text", False),
        ("gemma3", "gemma3_text", False),
        ("gemma3_mm", "gemma3", True),
        ("gemma4_mm", "gemma4", True),
        ("llava", "llava", True),
        ("idefics3", "idefics3", True),
        ("paligemma", "paligemma", True),
    ],
)
def test_torchvision_is_required_where_vllm_imports_it(
    module: str, model_type: str, has_tower: bool, tmp_path: Path
) -> None:
    config = {"model_type": model_type, "vision_config": {} if has_tower else None}
    (tmp_path / "config.json").write_text(json.dumps(config))
    try:
        import_module(f"vllm.model_executor.models.{module}")
    except ImportError:
        with pytest.raises(raylm.ModelError, match="needs torchvision"):
            check_vllm(str(tmp_path))
    else:
        check_vllm(str(tmp_path))
