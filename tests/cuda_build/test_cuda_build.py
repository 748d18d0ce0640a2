"""The packages of a gpu.lock, without a GPU. Run by `make test-cuda-build` and `make test-newest`."""

import inspect
import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from raylm.cluster.local_ray import count_usable_gpus
from raylm.config.shared import ModelConfig
from raylm.exporting.overflow import run_in_fp32
from raylm.models.attention.state_space import RECURRENCES, _import_fla
from raylm.models.load import load_as_stored
from tests.cuda_build.pretended_driver import GPUS
from tests.support.published_models import Published

pytestmark = pytest.mark.cuda_build

ROOT = Path(__file__).parents[2]
KERNELS = [recurrence.kernel for recurrence in RECURRENCES.values() if recurrence.kernel]


@pytest.mark.parametrize("gpu", GPUS)
def test_vllm_accepts_each_engine_and_selects_nothing_that_needs_nvcc(gpu: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.cuda_build.engine_choices", gpu, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4000:]
    choices = json.loads((tmp_path / "choices.json").read_text())
    if "H100" in gpu:  # which also shows that the other engines would select these without raylm's defaults
        own = choices.pop("the user's own")
        assert (own["needs nvcc"], own["max_model_len"]) == (["sampler", "linear attention", "FP8 products"], 4096)
        assert own["CUDA graphs"] == "FULL_AND_PIECEWISE"
    assert len(choices) == 7
    for engine, found in choices.items():
        max_model_len = 1024 if "rollouts" in engine else -1  # data.max_seq_len
        graphs = "PIECEWISE" if "Qwen" in engine else "FULL_AND_PIECEWISE"
        assert found == {"needs nvcc": [], "max_model_len": max_model_len, "CUDA graphs": graphs}, engine


def test_vllm_starts_on_a_gpu_that_also_drives_a_screen(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "tests.cuda_build.busy_gpu", tmp_path], cwd=ROOT, check=True)


@pytest.mark.parametrize("kernel", KERNELS)
def test_the_real_kernels_give_the_reference_gradients(kernel: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRITON_INTERPRET", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    subprocess.run([sys.executable, "-m", "tests.cuda_build.interpreted_kernels", kernel], cwd=ROOT, check=True)


@pytest.mark.parametrize("kernel", KERNELS)
def test_the_kernels_of_linear_attention_have_the_arguments_that_raylm_passes(kernel: str) -> None:
    """They also accept any other keyword, and would ignore renamed boundaries."""
    names = list(inspect.signature(getattr(_import_fla(), kernel)).parameters)
    assert names[:3] == ["q", "k", "v"]
    assert {"g", "beta", "use_qk_l2norm_in_kernel", "cu_seqlens", "cu_seqlens_cpu"} <= set(names)
    assert {"initial_state", "output_final_state"} <= set(names)


def test_qwen_3_5_runs_on_a_cpu_although_its_kernels_are_installed(published: Published) -> None:
    assert _import_fla() is not None
    model = load_as_stored(ModelConfig(path=str(published("qwen3_5"))))
    with run_in_fp32(model):
        assert model(torch.arange(3, 90)[None]).logits.isfinite().all()


def test_an_old_driver_or_gpu_is_not_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    """PyTorch counts GPUs with NVML, which works with any driver."""
    assert torch.version.cuda
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert count_usable_gpus() == 0
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (7, 0))
    assert count_usable_gpus() == 0
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (7, 5))
    assert count_usable_gpus() == 1
    assert torch._C._cuda_getArchFlags().split()[0] == "sm_75"
