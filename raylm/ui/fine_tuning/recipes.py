"""The recipes and the models that a job can use.

The files in examples/recipes are not installed, so this module repeats their settings. A test compares them.
"""

from typing import Literal

from pydantic import JsonValue

from raylm.config.trainer import METHODS
from raylm.config.ui import UiConfig

RecipeName = Literal["lora", "qlora", "lisa", "full"]
"""A value of `training.method`."""
RECIPES: dict[RecipeName, str] = {
    "lora": "LoRA: small adapters",
    "qlora": "QLoRA: adapters, 4-bit model",
    "lisa": "LISA: a few layers at a time",
    "full": "Full: all weights",
}
"""Recipe -> its label in the web UI."""
StrategyName = Literal["ddp", "fsdp", "deepspeed"]
STRATEGIES: dict[StrategyName, str] = {"ddp": "DDP", "fsdp": "FSDP2", "deepspeed": "DeepSpeed ZeRO-3"}
"""A value of `training.strategy` -> its label in the web UI."""
LORA_RECIPES = tuple(name for name in RECIPES if METHODS[name].adapter)
MODEL_RECIPES: dict[str, RecipeName] = {
    "Qwen/Qwen3.5-4B": "lora",
    "google/gemma-4-E4B-it": "lora",
    "meta-llama/Llama-3.1-8B-Instruct": "lora",
    "openai/gpt-oss-20b": "qlora",
    "Qwen/Qwen3-30B-A3B": "qlora",
    "Qwen/Qwen3.5-27B": "qlora",
}
"""Model in examples/recipes -> the recipe that fits it on one GPU."""
DEFAULT_RECIPE: RecipeName = "lora"
SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def list_models(config: UiConfig) -> tuple[str, ...]:
    """Returns the models that the form offers. Unless `models` is set, any other Hub model may be trained too."""
    return config.models or (SMALL_MODEL, *MODEL_RECIPES)


def get_default_recipe(model: str) -> RecipeName:
    """Returns the recipe to use when a job doesn't specify one."""
    return MODEL_RECIPES.get(model, DEFAULT_RECIPE)


def build_recipe_settings(model: str, recipe: RecipeName | None) -> dict[str, JsonValue]:
    """Returns the settings of a recipe for a model, by dotted key."""
    settings: dict[str, JsonValue] = {"training.method": recipe or get_default_recipe(model)}
    if model in MODEL_RECIPES:
        settings["cluster.use_gpu"] = True
    return settings
