"""A `record_filter` that removes mail addresses from recorded chats and feedback (docs/feedback.md)."""

import re
from typing import Any

# It is tried only where a word begins, so long words such as images cost little time.
MAIL = re.compile(r"(?<![\w.+-])([\w.+-]+@[\w-]+(\.[\w-]+)+)+")


def clean(value: Any) -> Any:
    """Returns a record, or a part of it, with `[mail]` in place of each address in all of its texts."""
    if isinstance(value, dict):
        return {clean(key): clean(part) for key, part in value.items()}
    if isinstance(value, list):
        return [clean(part) for part in value]
    return MAIL.sub("[mail]", value) if isinstance(value, str) else value
