"""Reads a server's plan as plain data from the pickle in which releases up to 0.10 gave it to Ray Serve.

None of raylm's classes is imported, so they may have moved or changed since.
"""

import io
import pickle
from typing import Any

_SLOTS = {
    "AdmissionSettings": ("keys", "limits", "access_log", "log_prompts", "allowed_hosts", "cors"),
    "ApiKey": ("name", "digest", "requests_per_minute", "tokens_per_minute"),
    "Split": ("size", "needs"),
    "EngineNeeds": ("models", "gpu_memory_utilization", "kv_cache_memory_bytes"),
    "ModelFootprint": ("weight_bytes", "caches", "num_parts"),
}
"""Fields of the dataclasses with `slots=True`, whose pickles have no names. Never edit these."""
_GIVEN_ONLY = ("config", "requested")
"""Keys that stand for what the user asked for. Their defaults are left out, so that an upgrade follows new defaults."""


def read_pickle(pickled: bytes) -> Any:
    """Returns a pickle's content, with a mapping in place of each of raylm's objects."""
    return _to_tree(_Unpickler(io.BytesIO(pickled)).load(), is_given_only=False)


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return type(name, (_Object,), {}) if module.startswith("raylm.") else super().find_class(module, name)


class _Object:
    """Takes the place of a pydantic model, a dataclass or a subclass of str."""

    def __new__(cls, text: str | None = None) -> Any:
        return super().__new__(cls) if text is None else text

    def __setstate__(self, state: list[Any] | dict[str, Any]) -> None:
        if isinstance(state, list):
            state = dict(zip(_SLOTS[type(self).__name__], state, strict=True))
        self.values = state.get("__dict__", state)
        self.given = state.get("__pydantic_fields_set__", self.values)


def _to_tree(value: Any, *, is_given_only: bool) -> Any:
    if isinstance(value, _Object):
        return {
            name: _to_tree(inner, is_given_only=is_given_only or name in _GIVEN_ONLY)
            for name, inner in value.values.items()
            if name in value.given or not is_given_only
        }
    if isinstance(value, dict):
        return {key: _to_tree(inner, is_given_only=is_given_only) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_to_tree(inner, is_given_only=is_given_only) for inner in value]
    return value
