"""The defaults that an export adds to its chat template: template variables and a system prompt.

Each default is one line of Jinja in front of the unchanged template, so it works with any template. The lines use only
syntax that llama.cpp's Jinja engine also supports.
"""

import datetime
import json
import re

TemplateValue = bool | int | float | str

# Not json.dumps: llama.cpp has no \u escapes, and Jinja doesn't join surrogate pairs.
_ESCAPES = {"\\": r"\\", '"': r"\"", "'": r"\'", "\n": r"\n", "\r": r"\r"}
_END = "{%- endif %}\n"  # `-%}` would strip the template's own leading whitespace
# This lists the other roles because vLLM assumes that a template supports the developer role if it quotes that word.
_SYSTEM_START = (
    "{%- if messages and messages[0]['role'] in ['user', 'assistant', 'tool'] -%}"
    "{%- set messages = [{'role': 'system', 'content': "
)
_SYSTEM_LINE = re.compile(f'^{re.escape(_SYSTEM_START)}[^"]*"(.*)".*\n', re.MULTILINE)
_TODAY = re.compile(r"""\bstrftime_now\(\s*(["'])([^"'\\]*)\1\s*\)""")
_VARIABLE_LINE = re.compile(
    r'^{%- if (\w+) is not defined -%}{%- set \1 = (".*"|true|false|-?\d[\d.e+-]*) -%}' + re.escape(_END), re.MULTILINE
)


def add_default_variable(template: str, name: str, value: TemplateValue) -> str:
    """Returns a template that sets a variable unless the request does."""
    literal = _quote(value) if isinstance(value, str) else json.dumps(value)
    return f"{{%- if {name} is not defined -%}}{{%- set {name} = {literal} -%}}{_END}{template}"


def ignore_variable(template: str, name: str) -> str:
    """Returns a template that keeps its default for a variable, whatever the request says."""
    return f"{{%- if {name} is defined -%}}{{%- set {name} = left_undefined -%}}{_END}{template}"


def freeze_date(template: str, date: datetime.date) -> str:
    """Returns a template that shows `date` instead of today's."""
    return _TODAY.sub(lambda call: _quote(date.strftime(call[2])), template)


def set_default_system(template: str, system: str, *, as_parts: bool = False) -> str:
    """Returns a template that adds a system message to chats that don't start with one. Replaces an earlier export's.

    Args:
        as_parts: Whether the template needs message content as a list of parts.
    """
    content = _quote(system)
    if as_parts:
        content = f"[{{'type': 'text', 'text': {content}}}]"
    return f"{_SYSTEM_START}{content}}}] + messages -%}}{_END}{remove_default_system(template)}"


def remove_default_system(template: str) -> str:
    """Returns the template as it was before `set_default_system`."""
    return _SYSTEM_LINE.sub("", template)


def remove_defaults(template: str) -> str:
    """Returns the template without the system prompt and the variables that exports have added."""
    return _VARIABLE_LINE.sub("", remove_default_system(template))


def find_default_variables(template: str) -> dict[str, TemplateValue]:
    """Returns the variables that `add_default_variable` put into a template. The latest export's come first and win."""
    return {
        name: _unescape(literal[1:-1]) if literal.startswith('"') else json.loads(literal)
        for name, literal in reversed(_VARIABLE_LINE.findall(template))
    }


def find_default_system(template: str) -> str | None:
    """Returns the system prompt that `set_default_system` put into a template, if any."""
    match = _SYSTEM_LINE.search(template)
    return _unescape(match[1]) if match else None


def wraps_text2text(jinja: str) -> bool:
    """Returns `Preset.wraps_text2text` from a chat template's source, which is all that an export keeps of a preset."""
    return '"wraps_text2text": true' in jinja


def _unescape(text: str) -> str:
    characters = {escape: character for character, escape in _ESCAPES.items()}
    return re.sub(r"\\.", lambda escape: characters.get(escape[0], escape[0]), text)


def _quote(text: str) -> str:
    escaped = "".join(_ESCAPES.get(character, character) for character in text)
    return f'"{escaped}"'
