"""Redacts credentials, because tracker errors can contain URLs with passwords."""

import os
import re

_NAMES = re.compile(r"KEY|TOKEN|SECRET|PASSWORD|PASSWD|CREDENTIAL", re.IGNORECASE)
_MIN_LENGTH = 6
"""Minimum length of a secret. Shorter values could occur in a message by chance."""


def redact_secrets(text: str) -> str:
    """Removes user names and passwords from URLs, and replaces the values of secret environment variables."""
    text = re.sub(r"([\w+.-]+://)[^/\s'\"]*@", r"\1", text)
    secrets = [value for name, value in os.environ.items() if _NAMES.search(name) and len(value) >= _MIN_LENGTH]
    for value in sorted(secrets, key=len, reverse=True):
        text = text.replace(value, "***")
    return text
