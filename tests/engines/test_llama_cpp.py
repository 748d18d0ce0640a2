"""`raylm chat FILE.gguf` runs with llama.cpp where vLLM is not installed."""

import importlib.util
import io
from pathlib import Path
from typing import Any

import pytest

from raylm.cli import main
from raylm.weights.gguf_writer import write_gguf


@pytest.fixture
def missing(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Names of packages that seem not to be installed."""
    names = {"vllm"}
    find = importlib.util.find_spec
    monkeypatch.setattr("raylm.engines.llama_cpp.find_spec", lambda name: None if name in names else find(name))
    return names


def test_a_chat_without_vllm(
    missing: set[str], tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    pytest.importorskip("xllamacpp")
    write_gguf(tiny_model_dir, tmp_path / "tiny.gguf", "bf16")
    monkeypatch.setattr("sys.stdin", io.StringIO("hello\n/quit\n"))
    assert main(["chat", str(tmp_path / "tiny.gguf"), "--max-tokens", "8"]) == 0
    shown = capsys.readouterr().out
    assert "/quit exits" in shown
    assert "refused" not in shown
    assert main(["chat", str(tmp_path / "tiny.gguf"), "hello", "--max-tokens", "8"]) == 0
    assert "/quit exits" not in capsys.readouterr().out


def test_without_any_engine_the_error_names_the_extra(missing: set[str], capsys: pytest.CaptureFixture[str]) -> None:
    missing.add("xllamacpp")
    assert main(["chat", "tiny.gguf"]) == 2
    assert "pip install -e '.[llamacpp]'" in capsys.readouterr().err
