"""What differs between the supported versions of Transformers (5.19 to 5.27) and PEFT (0.21 and 0.22).

Read this file when a bound in pyproject.toml moves. `make test` runs the oldest versions, and `make test-newest` the
newest. `import raylm` loads this module, so it imports nothing heavy. Code for an older version can go once the lower
bound passes it.
"""

import importlib.metadata
import inspect
import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from raylm.errors import ModelError

if TYPE_CHECKING:
    from torch import Tensor
    from transformers import PreTrainedModel

NEWEST_TRANSFORMERS = "5.27"
"""The version that `make setup-newest` installs."""


def turn_off_hub_kernels() -> None:
    """Keeps libraries from downloading kernels from the Hugging Face Hub and running them.

    Transformers 5.27 does that by default, and would replace the functions that keep packed sequences apart. It also
    installs the package `kernels`, which makes bitsandbytes 0.50 fetch one at import on CPUs with AVX512-BF16. That has
    no switch, so it's pointed to a local copy that doesn't exist. Drop each variable once its download is opt-in.
    """
    os.environ.setdefault("USE_HUB_KERNELS", "0")
    os.environ.setdefault("LOCAL_KERNELS", f"kernels-community/quantization-bitsandbytes={os.devnull}")


def unwrap_kernel_layer(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function from a model's file as Transformers wrote it. With `kernels` installed, each one that a Hub
    kernel could replace is hidden inside an nn.Module."""
    forward = getattr(function, "forward", None)
    return function if forward is None else inspect.getclosurevars(forward).nonlocals["func"]


def checkpoint_blocks(model: "PreTrainedModel", *, every_n_layers: int) -> None:
    """Turns on non-reentrant gradient checkpointing, which Transformers 5.27 calls activation checkpointing."""
    enable = getattr(model, "activation_checkpointing_enable", model.gradient_checkpointing_enable)
    enable({"use_reentrant": False}, every_n_layers=every_n_layers)


def split_router_output(output: "tuple[Tensor, ...]") -> "tuple[Tensor, Tensor]":
    """Returns the scores of all experts and the indices of the chosen ones. In Transformers 5.19, Granite's routers
    return them in the opposite order."""
    first, _, last = output
    return (first, last) if first.is_floating_point() else (last, first)


def explain_unknown_type(path: str, stored: Mapping[str, Any], error: Exception) -> ModelError | None:
    """Returns an error if loading failed because neither Transformers nor the model has the code for its type.

    Args:
        path: The model's name, for the message.
        stored: The content of its config.json.
        error: Why it failed. A check in advance would refuse the types that vLLM adds to Transformers.
    """
    from transformers import CONFIG_MAPPING

    model_types = [part.get("model_type") for part in (stored, stored.get("text_config") or {})]
    unknown = [name for name in model_types if name and name not in CONFIG_MAPPING and name in str(error)]
    if not unknown or "AutoConfig" in stored.get("auto_map", ()):
        return None
    installed = importlib.metadata.version("transformers")
    problem = f"has the model type {unknown[0]}, which the installed Transformers {installed} doesn't know."
    if installed.startswith(f"{NEWEST_TRANSFORMERS}."):
        remedy = "That's already the newest version raylm supports (`make setup-newest`), so use another model."
    else:
        remedy = (
            f"For Transformers {NEWEST_TRANSFORMERS}, run `make setup-newest` in raylm's source folder, then "
            "`source .venv-newest/bin/activate`. Serving with it needs a GPU (docs/installation.md#newer-models)."
        )
    return ModelError(path, problem, remedy)
