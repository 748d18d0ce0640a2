"""Without vLLM, the error says why it's missing or how to install it."""

import sys
from pathlib import Path

import pytest

import raylm
from raylm.engines.vllm_engine import load_engine
from tests.ports import free_port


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
