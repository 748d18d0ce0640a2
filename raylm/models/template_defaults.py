"""The defaults that an export adds to its chat template: template variables and a system prompt.

Each default is one line of Jinja in front of the unchanged template, so it works with any template. The lines use only
syntax that llama.cpp's Jinja engine also supports.
"""

import json
import re

from raylm.errors import ModelError
from raylm.models.folder import find_exported_model
from raylm.storage.remote_path import parse_path

# Not json.dumps: llama.cpp has no \u escapes, and Jinja doesn't join surrogate pairs.
_ESCAPES = {"\\": r"\\", '"': r"\"", "'": r"\'", "\n": r"\n", "\r": r"\r"}
_END = "{%- endif %}\n"  # `-%}` would strip the template's own leading whitespace
# This lists the other roles because vLLM assumes that a template supports the developer role if it quotes that word.
_SYSTEM_START = (
    "{%- if messages and messages[0]['role'] in ['user', 'assistant', 'tool'] -%}"
    "{%- set messages = [{'role': 'system', 'content': "
)
_SYSTEM_LINE = re.compile(f'^{re.escape(_SYSTEM_START)}[^"]*"(.*)".*\n', re.MULTILINE)


def add_default_variable(template: str, name: str, value: bool | float | str) -> str:
    """Returns a template that sets a variable unless the request does."""
    literal = _quote(value) if isinstance(value, str) else json.dumps(value)
    return f"{{%- if {name} is not defined -%}}{{%- set {name} = {literal} -%}}{_END}{template}"


def set_default_system(template: str, system: str, *, as_parts: bool = False) -> str:
    """Returns a template that adds a system message to chats that don't start with one. Replaces an earlier export's.

    as_parts: whether the template needs message content as a list of parts.
    """
    content = _quote(system)
    if as_parts:
        content = f"[{{'type': 'text', 'text': {content}}}]"
    return f"{_SYSTEM_START}{content}}}] + messages -%}}{_END}{remove_default_system(template)}"


def remove_default_system(template: str) -> str:
    """Returns the template as it was before `set_default_system`."""
    return _SYSTEM_LINE.sub("", template)


def find_default_system(template: str) -> str | None:
    """Returns the system prompt that `set_default_system` put into a template, if any."""
    match = _SYSTEM_LINE.search(template)
    if match is None:
        return None
    characters = {escape: character for character, escape in _ESCAPES.items()}
    return re.sub(r"\\.", lambda escape: characters.get(escape[0], escape[0]), match[1])


def read_default_system(path: str) -> str | None:
    """Returns the system prompt exported with a model, adapter, run or sweep. None for a Hub model."""
    try:
        file = parse_path(find_exported_model(path)) / "chat_template.jinja"
        return find_default_system(file.read_bytes().decode())
    except (OSError, ModelError):
        return None


def _quote(text: str) -> str:
    escaped = "".join(_ESCAPES.get(character, character) for character in text)
    return f'"{escaped}"'
