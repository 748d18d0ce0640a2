"""Derives names for cached results from everything that they depend on."""

import hashlib
import json


def compute_key(*parts: object) -> str:
    """Returns a file name derived from `parts`, which must be JSON values or have a stable `str`."""
    return hashlib.sha256(json.dumps(parts, sort_keys=True, default=str).encode()).hexdigest()[:40]
