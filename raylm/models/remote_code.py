"""Decides whether a model's own Python code runs, and explains its failures.

`trust_remote_code` is only a permission here. Transformers and vLLM take it as a preference, but a repository's code is
usually older than the built-in class and often fails in Transformers 5. So they only get the flag when needed.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError, RaylmError, first_line
from raylm.models.files.opened import open_model

CODE_GUIDE = "docs/models.md#models-with-their-own-code"
USE_BUILT_IN = (
    "Use a copy of the model that doesn't need trust_remote_code. For InternLM2, Baichuan-7B, ChatGLM2 and ChatGLM3, "
    f"make one with `python examples/convert_legacy_model.py MODEL OUTPUT` in raylm's source folder ({CODE_GUIDE})."
)
_PREPROCESSING_FILES = ("tokenizer_config.json", "processor_config.json", "preprocessor_config.json")


def uses_own_model_class(config: ModelConfig) -> bool:
    """Returns whether a model's config and network come from its own code, which must be both allowed and needed."""
    return config.trust_remote_code and _needs_own_model_class(open_model(config.path, config.revision).config)


def needs_own_code(model: str, revision: str | None = None) -> bool:
    """Returns whether any part of a model needs its own code. A built-in architecture can have a custom tokenizer."""
    files = open_model(model, revision)
    has_own_preprocessing = any(files.read_json(name).get("auto_map") for name in _PREPROCESSING_FILES)
    return has_own_preprocessing or _needs_own_model_class(files.config)


def reset_attention(config: ModelConfig) -> ModelConfig:
    """Returns settings that load a model on a CPU. A run's attention may need a GPU, and a model's own code may only
    know `eager`."""
    return config.replace({"attention": "eager" if uses_own_model_class(config) else "auto"})


@contextmanager
def explain_code_failure(model: str, runs_own_code: bool) -> Iterator[None]:
    """Turns the block's exceptions into a ModelError if it runs a model's own code.

    The traceback can't tell whose fault it is, because outdated classes often fail inside Transformers.
    """
    try:
        yield
    except Exception as error:
        kind = type(error).__name__
        is_machine_fault = kind.endswith("MemoryError") or getattr(error, "errno", None)  # such as a full disk
        if not runs_own_code or is_machine_fault or isinstance(error, RaylmError):
            raise
        remedy = f"It may have been written for an older Transformers. {USE_BUILT_IN}"
        if isinstance(error, KeyError) and "raylm_" in str(error):  # it looked up our attention in its own table
            remedy = "Set attention=eager."
        raise ModelError(model, f"failed in its own Python code ({kind}: {first_line(error)}).", remedy) from error


def _needs_own_model_class(stored: Mapping[str, Any]) -> bool:
    if not stored.get("auto_map"):
        return False
    import transformers
    from transformers.models.auto.auto_mappings import CONFIG_MAPPING_NAMES  # without what other code has registered

    built_in = {name.lower() for name in transformers.__all__}  # its Phimoe and Mpt were published as PhiMoE and MPT
    has_architectures = all(name.lower() in built_in for name in stored.get("architectures") or ())
    return not (has_architectures and stored.get("model_type") in CONFIG_MAPPING_NAMES)
