"""Loads templates that declare the text around each turn, from presets.yaml or a user's YAML file.

preset.jinja converts them to chat templates, so that training, servers and the exported model use the same text.
"""

import json
from importlib.resources import files
from typing import Annotated, Any, Literal

import yaml
from pydantic import Field, model_validator

from raylm.config.base import BaseConfig
from raylm.config.load import load_config
from raylm.errors import DataError, suggest_name

WithContent = Annotated[str, Field(pattern=r"\{content\}")]


class TemplateList(BaseConfig):
    """Text around tool definitions (`{tool}`, as JSON), an assistant turn's tool calls (`{name}`, `{arguments}`), or
    consecutive tool results (`{content}`)."""

    each: str
    before: str = ""
    between: str = ""
    after: str = ""
    after_system: str = ""
    """Text between the system prompt, if any, and the tools."""
    after_content: str = ""
    """Text between the content of an assistant turn, if any, and its tool calls."""


class Preset(BaseConfig):
    """Text around each turn. `{content}` is the turn's text, and `{bos}` and `{eos}` come from the tokenizer.

    In YAML, `base` is the name of a preset that supplies the other parts, and `prompt` sets `user` and `header` in one
    line.
    """

    user: WithContent
    header: str
    """Text before an assistant turn (the generation prompt). Prompts end with it, without trailing spaces, which a
    tokenizer would join to the first word."""
    end: str = ""
    """Text that ends an assistant turn. It counts toward the loss."""
    after: str = ""
    last_end: str | None = None
    """Replaces `end` for the last assistant turn; `last_after` replaces `after`."""
    last_after: str | None = None
    header_after_result: str | None = None
    """Replaces `header` after a tool result."""
    system: WithContent | None = None
    """Text around the system message. If None, conversations with a system message are rejected."""
    system_in_user: bool = False
    """Put the system prompt into the first user turn."""
    default_system: str = ""
    always_system: bool = False
    """Write `system` even without a system message."""
    start: str = ""
    tools: TemplateList | None = None
    calls: TemplateList | None = None
    results: TemplateList | None = None
    strip: bool = False
    """Strip whitespace around each turn's text."""
    alternate: bool = False
    """Reject conversations in which user and assistant do not alternate."""
    reasoning: Literal["none", "dropped", "last_turn"] = "none"
    """Thinking: with `dropped`, the prompt opens a <think> block and earlier turns lose theirs, as in DeepSeek R1.
    `last_turn` keeps thinking only after the last user message."""
    wraps_text2text: bool = False
    """Also apply it to rows that are declared as `text2text`, which are otherwise bare. `prompt` turns this on."""

    @model_validator(mode="before")
    @classmethod
    def _complete(cls, parts: dict[str, Any]) -> dict[str, Any]:
        if "base" in parts:
            parts = get_preset(parts["base"]).model_dump(exclude_unset=True) | parts
        if "prompt" in parts:
            before, placeholder, header = str(parts["prompt"]).partition("{input_text}")
            if not placeholder or "{input_text}" in header:
                raise ValueError("prompt must contain {input_text} once")
            parts = {"user": before + "{content}", "header": header, "end": "{eos}", "wraps_text2text": True} | parts
        return {key: value for key, value in parts.items() if key not in ("base", "prompt")}

    def to_jinja(self) -> str:
        """Returns the chat template for `tokenizer.chat_template`."""
        parts = json.dumps(self.model_dump(exclude_defaults=True), ensure_ascii=False)
        for token in ("bos", "eos"):
            parts = parts.replace(f"{{{token}}}", f"\" ~ ({token}_token or '') ~ \"")
        return f"{{%- set preset = {parts} -%}}\n{_JINJA}"


def get_preset(name: str) -> Preset:
    """Returns a preset. Raises DataError for an unknown name."""
    if name not in PRESETS:
        raise DataError("data.template", f"unknown template {name!r}.", suggest_name(name, PRESETS))
    return PRESETS[name]


def read_template(setting: str) -> Preset:
    """Loads a template from a preset name, a YAML file or a line with `{input_text}`.

    Raises:
        ConfigError: The file or the line is invalid.
        DataError: There is no such preset.
    """
    if "{input_text}" in setting:
        return load_config(Preset, {"prompt": setting})
    if setting.endswith((".yaml", ".yml")):
        return load_config(Preset, setting)
    return get_preset(setting)


_JINJA = files(__package__).joinpath("preset.jinja").read_text(encoding="utf-8")
PRESETS: dict[str, Preset] = {}
for _name, _parts in yaml.safe_load(files(__package__).joinpath("presets.yaml").read_text(encoding="utf-8")).items():
    PRESETS[_name] = Preset.model_validate(_parts)
