"""Label values for Ray's metrics, which raise an error for any character outside ASCII."""

import string
from urllib.parse import quote


def escape_label(value: str) -> str:
    """Percent-encodes everything but printable ASCII. Escaping a value twice changes nothing more."""
    return quote(value, safe=string.printable, errors="replace")
