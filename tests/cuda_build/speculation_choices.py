"""Writes to choices.json how vLLM's CUDA build would run each kind of speculation. Argument: a folder."""

import json
import multiprocessing
import sys
from pathlib import Path
from typing import Any

from raylm.engines.versions import has_vllm_0_36
from raylm.errors import ModelError
from tests.cuda_build.engine_choices import serve, write_model
from tests.cuda_build.pretended_driver import pretend_driver
from tests.support.model_sizes import CONFIGS

QWEN = CONFIGS["Qwen/Qwen3.5-4B"]
GEMMA = CONFIGS["google/gemma-4-E4B-it"]
MODELS = {
    "qwen": QWEN
    | {
        "architectures": ["Qwen3_5ForConditionalGeneration"],
        "text_config": QWEN["text_config"] | {"mtp_num_hidden_layers": 1},
    },
    "gemma": GEMMA["text_config"] | {"model_type": "gemma4_text", "architectures": ["Gemma4ForCausalLM"]},
    "assistant": {
        "model_type": "gemma4_assistant",
        "architectures": ["Gemma4AssistantForCausalLM"],
        "backbone_hidden_size": GEMMA["text_config"]["hidden_size"],
        "text_config": {
            "hidden_size": 256,
            "num_hidden_layers": 4,
            "hidden_size_per_layer_input": 0,
            "vocab_size_per_layer_input": 0,
        },
    },
    "head": {  # in the format of the EAGLE-3 head in docs/speculative-decoding.md
        "architectures": ["Eagle3Speculator"],
        "speculators_model_type": "eagle3",
        "speculators_config": {"algorithm": "eagle3"},
        "draft_vocab_size": 32000,
        "target_hidden_size": None,
        "transformer_layer_config": CONFIGS["meta-llama/Llama-3.1-8B-Instruct"]
        | {"num_hidden_layers": 1, "max_position_embeddings": 131072},
    },
}


def describe(model: str, settings: dict[str, Any]) -> dict[str, object]:
    try:
        config = serve(model, **settings).create_engine_config()
    except ModelError as error:
        return {"remedy": error.remedy}
    draft = config.speculative_config.draft_model_config
    return {
        "method": config.speculative_config.method,
        "MTP layers": draft is not None and draft.hf_config.model_type.endswith("_mtp"),
        "V2": has_vllm_0_36() or config.use_v2_model_runner,  # 0.36 has no other runner
        "async": config.scheduler_config.async_scheduling,
        "CUDA graphs": "PIECEWISE" in config.compilation_config.cudagraph_mode.name,
    }


def main() -> None:
    root = Path(sys.argv[1])
    pretend_driver("NVIDIA A100", root)

    import vllm.model_executor.models.qwen3_5
    import vllm.model_executor.models.registry

    import raylm.serving.replica  # noqa: F401  (once, before the forks)

    vllm.model_executor.models.registry._run_in_subprocess = lambda function: function()  # that one would see no GPU
    llama = write_model("llama", root)
    folders = {name: write_model("llama", root / name) for name in MODELS}
    for name, folder in folders.items():
        Path(folder, "config.json").write_text(json.dumps(MODELS[name]))
    qwen = folders["qwen"]
    unchecked = {"method": "draft_model", "model": qwen, "num_speculative_tokens": 1}
    servers = {
        "n-grams": (llama, {"speculation": {"method": "ngram", "off_above": 8}}),
        "draft": (llama, {"speculation": {"method": "draft_model", "model": llama, "off_above": 8}}),
        "EAGLE-3": (llama, {"speculation": {"method": "eagle3", "model": folders["head"]}}),
        "Gemma 4": (folders["gemma"], {"speculation": {"method": "mtp", "model": folders["assistant"]}}),
        "Qwen 3.5": (qwen, {"speculation": {"method": "mtp"}}),
        "Qwen 3.5 draft": (qwen, {"speculation": {"method": "draft_model", "model": qwen}}),
        "Qwen 3.5 draft, unchecked": (qwen, {"engine": {"speculative_config": unchecked}}),
    }
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        choices = {name: pool.apply(describe, server) for name, server in servers.items()}
    (root / "choices.json").write_text(json.dumps(choices))


if __name__ == "__main__":
    main()
