"""Explains why vLLM is missing. Where no vLLM build can run, `make setup` leaves it out and records the reason."""

import sys
from importlib.util import find_spec
from pathlib import Path

from raylm.errors import suggest_extra


def explain_missing_vllm() -> str:
    """Returns why vLLM is missing or how to install it, or an empty string if it's installed. Doesn't import it."""
    if find_spec("vllm") is not None:
        return ""
    file = Path(sys.prefix, "no-vllm.txt")
    reason = " ".join(file.read_text(encoding="utf-8").split()) if file.is_file() else ""
    return reason or suggest_extra("gpu") + " That page also covers the `cpu` extra, for machines without a GPU."
