"""Writes to choices.json what vLLM's CUDA build selects for each kind of raylm's engines.

Arguments: the name of a GPU, and a folder.

Each engine goes through raylm's own code up to the point where vLLM would start it, in a forked process, so that it
doesn't inherit another engine's environment variables.
"""

import json
import multiprocessing
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from tests.cuda_build.pretended_driver import pretend_driver, pretend_toolkit
from tests.support.model_sizes import CONFIGS
from tests.support.tiny_model import build_tokenizer

MODELS = {
    "llama": ("meta-llama/Llama-3.1-8B-Instruct", "LlamaForCausalLM"),
    "qwen3_5": ("Qwen/Qwen3.5-4B", "Qwen3_5ForConditionalGeneration"),
}
TWO_GPUS = {"tensor_parallel_size": 2}


class ReachedStartError(BaseException):
    """Carries the arguments with which vLLM was about to start."""


def write_model(name: str, root: Path) -> str:
    """Writes a real model's configuration without its weights."""
    model, architecture = MODELS[name]
    folder = root / name
    build_tokenizer().save_pretrained(folder)
    (folder / "model.safetensors").write_bytes((2).to_bytes(8, "little") + b"{}")
    more = {"architectures": [architecture], "max_position_embeddings": 131072, "dtype": "bfloat16"}
    (folder / "config.json").write_text(json.dumps(CONFIGS[model] | more))
    return str(folder)


def serve(model: str, variables: dict[str, str] | None = None, **settings: Any) -> Any:
    from vllm import AsyncEngineArgs

    from raylm.config.serving import ModelArgs
    from raylm.serving.replica import build_server_args

    os.environ.update(variables or {})
    return AsyncEngineArgs.from_cli_args(build_server_args(ModelArgs(model=model, **settings), model))


def generate(model: str) -> Any:
    from vllm import EngineArgs

    from raylm.config.generate import GenerateConfig
    from raylm.inference.generate_stage import GenerateStage

    config = GenerateConfig(model=model, prompts=("hello",), output="unused", backend="vllm", use_gpu=True)
    return _intercept("vllm.LLM", lambda **arguments: EngineArgs(**arguments), lambda: GenerateStage(config, []))


def roll_out(model: str, gpu_fraction: float, **engine: Any) -> Any:
    from raylm.config.train import TrainConfig
    from raylm.rollouts.engine import RolloutEngine

    rollout = {"rewards": "unused.py:reward", "engine": engine}
    sections = {
        "data": {"train": "unused", "template": "chatml", "max_seq_len": 1024},
        "objective": {"name": "grpo"},
        "rollout": rollout,
    }
    config = TrainConfig.model_validate({"model": {"path": model}, "training": {"method": "full"}, **sections})
    actor = RolloutEngine(config, gpu_fraction=gpu_fraction, send=lambda event: None)
    return _intercept("vllm.AsyncLLMEngine.from_engine_args", lambda arguments: arguments, lambda: actor._engine)


def _intercept(target: str, to_engine_args: Callable[..., Any], start: Callable[[], object]) -> Any:
    def stop(*args: Any, **kwargs: Any) -> None:
        raise ReachedStartError(to_engine_args(*args, **kwargs))

    try:
        with mock.patch(target, stop):
            start()
    except ReachedStartError as reached:
        return reached.args[0]
    raise AssertionError("raylm has not started vLLM")


def describe(make_engine_args: Callable[[], Any]) -> dict[str, Any]:
    """Returns vLLM's choices for an engine. Raises vLLM's error if it refuses the arguments."""
    config = make_engine_args().create_engine_config()

    from vllm import envs
    from vllm.config import set_current_vllm_config
    from vllm.model_executor.layers.mamba.gdn.qwen_gdn_linear_attn import _resolve_gdn_prefill_backend
    from vllm.utils.deep_gemm import is_deep_gemm_supported
    from vllm.utils.flashinfer import has_flashinfer
    from vllm.v1.attention.selector import get_attn_backend
    from vllm.v1.sample.ops.topk_topp_sampler import flashinfer_sampler_supported

    model = config.model_config
    with set_current_vllm_config(config):
        attention = get_attn_backend(model.get_head_size(), model.dtype, config.cache_config.cache_dtype).get_name()
    is_deep_gemm_supported.cache_clear()
    has_flashinfer.cache_clear()
    uses_nvcc = {
        "sampler": flashinfer_sampler_supported(),
        "attention": "FLASHINFER" in attention,
        "linear attention": _resolve_gdn_prefill_backend(config)[1] != "triton",
        "FP8 products": is_deep_gemm_supported(),
        "all-reduce": envs.VLLM_ALLREDUCE_USE_FLASHINFER or config.compilation_config.pass_config.fuse_allreduce_rms,
    }
    return {
        "needs nvcc": [part for part, is_used in uses_nvcc.items() if is_used],
        "max_model_len": model.original_max_model_len,
        "CUDA graphs": config.compilation_config.cudagraph_mode.name,
    }


def main() -> None:
    gpu = sys.argv[1]
    root = Path(sys.argv[2])
    pretend_driver(gpu, root)

    import vllm.model_executor.models.llama
    import vllm.model_executor.models.qwen3_5
    import vllm.model_executor.models.registry

    import raylm.rollouts.weight_sync
    import raylm.serving.replica  # noqa: F401  (once, before the forks)

    vllm.model_executor.models.registry._run_in_subprocess = lambda function: function()  # that one would see no GPU
    llama, qwen = (write_model(name, root) for name in MODELS)
    own = {"max_model_len": 4096, "engine": {"gdn_prefill_backend": "flashinfer", "max_num_seqs": 32}}
    own_variables = {"VLLM_USE_DEEP_GEMM": "1", "VLLM_USE_FLASHINFER_SAMPLER": "1", "CUDA_HOME": pretend_toolkit(root)}
    engines = {
        "server": partial(serve, llama),
        "server for Qwen 3.5": partial(serve, qwen),
        "server with n-grams": partial(serve, llama, engine=TWO_GPUS, speculation={"method": "ngram"}),
        "server with a draft": partial(
            serve, llama, engine=TWO_GPUS, speculation={"method": "draft_model", "model": llama}
        ),
        "generation": partial(generate, llama),
        "colocated rollouts": partial(roll_out, llama, 0.45),
        "rollouts on two GPUs": partial(roll_out, llama, 1.0, **TWO_GPUS),
        "the user's own": partial(serve, qwen, own_variables, **own),
    }
    if "H100" not in gpu:
        del engines["the user's own"]
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        choices = {name: pool.apply(describe, [engine]) for name, engine in engines.items()}
    (root / "choices.json").write_text(json.dumps(choices))


if __name__ == "__main__":
    main()
