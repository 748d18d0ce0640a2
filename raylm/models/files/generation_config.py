"""Checks and repairs the generation settings of a model (generation_config.json).

Transformers loads some settings that it refuses to save, for example a temperature without `do_sample=true`, or
`pad_token_id: -1`. Many published models have them, so they are repaired when the model is loaded.
"""

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raylm.errors import ModelError, first_line
from raylm.models.files.opened import open_model

if TYPE_CHECKING:
    from transformers import GenerationConfig

logger = logging.getLogger(__name__)

GENERATION_FILE = "generation_config.json"
DEFAULT_SAMPLING = {"do_sample": True, "temperature": 0.3, "top_p": 0.9}
"""Sampling settings of an export or adapter whose base model has none. vLLM would sample at temperature 1.0."""
_NEUTRAL = {"temperature": (0, 1), "top_k": (-1, 0, 50), "top_p": (1,), "min_p": (0,), "typical_p": (1,)}
"""Values without effect, or for greedy decoding. Older versions of Transformers wrote them to every file."""


def check_generation_config(model: str, revision: str | None) -> None:
    """Raises ModelError if Transformers can't load the generation settings from a model folder or Hub ID."""
    from transformers import GenerationConfig

    folder = open_model(model, revision).fetch()
    try:
        GenerationConfig.from_pretrained(folder)
    except Exception as error:  # the constructor checks few types, so wrong types raise various errors
        if isinstance(error, OSError) and not (folder / GENERATION_FILE).exists():
            return  # most base models have no such file
        problem = f"{GENERATION_FILE} is not valid: {first_line(error)}"
        raise ModelError(model, problem, "Fix or delete the file.") from None


def repair_generation_config(generation_config: "GenerationConfig") -> "GenerationConfig":
    """Returns a copy without the entries that Transformers refuses to save.

    If a sampling value is set, `do_sample` becomes true, because vLLM uses these values regardless of `do_sample`.
    """
    from transformers import GenerationConfig

    entries = {**generation_config.to_diff_dict(), "do_sample": has_sampling(generation_config.to_dict())}
    valid: dict[str, Any] = {}
    while accepted := next((key for key in entries if _is_valid({**valid, key: entries[key]})), None):
        valid[accepted] = entries.pop(accepted)
    if entries:
        logger.warning("%s: ignored %s, which Transformers refuses to save", GENERATION_FILE, entries)
    return GenerationConfig(**valid)


def has_sampling(settings: Mapping[str, object]) -> bool:
    """Returns whether the settings enable sampling."""
    if settings.get("temperature") == 0:
        return False
    is_set = (settings.get(key) not in (None, *neutral) for key, neutral in _NEUTRAL.items())
    return settings.get("do_sample") is True or any(is_set)


def add_default_sampling(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a base model's generation settings as its fine-tunes inherit them."""
    return dict(settings) if has_sampling(settings) else {**settings, **DEFAULT_SAMPLING}


def read_declared_end_ids(model: str, revision: str | None = None) -> set[int]:
    """Returns the end tokens in a model's config and generation settings."""
    files = open_model(model, revision)
    sections = (files.config, files.text_config, files.read_json(GENERATION_FILE))
    return {token for section in sections for token in list_eos_token_ids(section.get("eos_token_id"))}


def list_eos_token_ids(eos_token_id: int | list[int] | None) -> list[int]:
    """Returns the `eos_token_id` of a configuration as a list."""
    if eos_token_id is None:
        return []
    return eos_token_id if isinstance(eos_token_id, list) else [eos_token_id]


def _is_valid(entries: dict[str, Any]) -> bool:
    from transformers import GenerationConfig

    try:
        GenerationConfig(**entries).validate(strict=True)
    except Exception:  # see check_generation_config
        return False
    return True
