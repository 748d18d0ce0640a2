"""A `record_filter` that removes mail addresses from recorded chats and feedback (docs/feedback.md)."""

import re
from typing import Any

MAIL = re.compile(r"[\w.+-]{1,64}@[\w-]+(\.[\w-]+)+")


def clean(value: Any) -> Any:
    """Returns a record, or a part of it, with `[mail]` in place of each address in all of its texts."""
    if isinstance(value, dict):
        return {clean(key): clean(part) for key, part in value.items()}
    if isinstance(value, list):
        return [clean(part) for part in value]
    return MAIL.sub("[mail]", value) if isinstance(value, str) else value
