"""What vLLM's CUDA build makes of `speculation`. tests/gpu/test_speculation.py runs the engines."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from raylm.engines.versions import has_vllm_0_36

pytestmark = pytest.mark.cuda_build


def test_each_method_keeps_async_scheduling_and_cuda_graphs(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.cuda_build.speculation_choices", str(tmp_path)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-6000:]
    fast = {"V2": True, "async": True, "CUDA graphs": True, "MTP layers": False}
    mtp = {**fast, "method": "mtp", "MTP layers": True}
    assert json.loads((tmp_path / "choices.json").read_text()) == {
        "n-grams": {**fast, "method": "ngram_gpu"},
        "draft": {**fast, "method": "draft_model", "V2": has_vllm_0_36()},
        "EAGLE-3": {**fast, "method": "eagle3"},
        "Gemma 4": mtp,
        "Qwen 3.5": mtp,
        "Qwen 3.5 draft": {"remedy": "Set speculation.method=mtp, and remove speculation.model."},
        # The reason for refusing it: vLLM loads only the MTP layers, whatever it calls the method.
        "Qwen 3.5 draft, unchecked": {**mtp, "method": "draft_model" if has_vllm_0_36() else "mtp"},
    }
