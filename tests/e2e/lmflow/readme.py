"""The scripts, options, templates and topics in LMFlow's README of March 2025."""

import re

from tests.e2e.lmflow.folder import PAGE

SCRIPTS = [
    "run_finetune.sh",
    "run_finetune_with_lisa.sh",
    "run_finetune_with_lora.sh",
    "run_finetune_with_custom_optim.sh",
    "run_merge_lora.sh",
    "run_chatbot.sh",
    "run_vllm_inference.sh",
    "chatbot_gradio.py",
    "run_benchmark.sh",
    "run_vis_chatbot_gradio_minigpt4.sh",
    "speculative_decoding",
    "vocab_extension",
    "download.sh",
    "ds_config_zero3.json",
    "ds_config_chatbot.json",
]
OPTIONS = [
    "--model_name_or_path",
    "--dataset_path",
    "--output_model_path",
    "--conversation_template",
    "--lisa_activated_layers",
    "--lisa_interval_steps",
    "--lisa_step_interval",
    "--use_lisa",
    "--output_lora_path",
    "--lora_model_path",
    "--output_dir",
    "--deepspeed",
    "--prompt_structure",
    "--end_string",
    "--max_new_tokens",
    "--report_to",
    "--gradient_checkpointing",
    "WANDB_MODE",
]
TEMPLATES = [
    "deepseek",
    "deepseek_v2",
    "deepseek_r1",
    "deepseek_r1_distill",
    "deepseek_v3",
    "gemma",
    "hymba",
    "internlm2",
    "llama2",
    "llama3",
    "llama3_for_tool",
    "phi3",
    "qwen2",
    "qwen2_for_tool",
    "qwen2_5",
    "qwen2_5_1m",
    "qwen2_5_math",
    "qwen_qwq",
    "yi",
    "yi1_5",
    "zephyr",
    "chatml",
]
TOPICS = [
    *("Accelerate", "Hymba", "Baichuan", "ChatGLM2", "Robin", "lmflow-finetune", "LMFlow-data", "model zoo", "RAFT"),
    *("FlashAttention-1", "ZeRO-3 offload", "llama.cpp", "position interpolation", "NTK", "MiniGPT-4", "wandb login"),
]


def read_optimizers() -> list[str]:
    """Returns raylm's names of LMFlow's optimizers, from the table of the page."""
    table = PAGE.read_text().partition("| LMFlow | `optimizer.name`")[2].partition("\n\n")[0]
    return re.findall(r"`(\w+)`", table)
