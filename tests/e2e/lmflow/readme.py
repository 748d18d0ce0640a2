"""The templates and optimizers in LMFlow's README of March 2025."""

import re

from tests.e2e.lmflow.folder import PAGE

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


def read_optimizers() -> list[str]:
    """Returns raylm's names of LMFlow's optimizers, from the table of the page."""
    table = PAGE.read_text().partition("| LMFlow | `optimizer.name`")[2].partition("\n\n")[0]
    return re.findall(r"`(\w+)`", table)
