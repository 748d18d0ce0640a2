"""Returns the chat template for a `data.template` setting."""

import contextlib
import json
import logging
import re
from collections.abc import Callable, Mapping, Sequence
from difflib import SequenceMatcher
from functools import cache, partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from raylm.config.data import DataConfig, FallbackTemplate
from raylm.data.formats.reasoning import ReasoningMarkers
from raylm.data.problems import RowProblem
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.presets import PRESETS, Preset, read_template
from raylm.data.templates.thinking_switch import (
    find_switch,
    find_switch_default,
    render_trial_prompt,
)
from raylm.errors import ModelError, suggest_name
from raylm.models.template_defaults import TemplateValue, wraps_text2text
from raylm.models.tokenizer import list_control_tokens

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

PLAIN = "none"
"""The `template` value that disables templating."""

logger = logging.getLogger(__name__)

AUTO = "auto"
PLAIN_PRESET: FallbackTemplate = "plain"
"""The preset for base models. It needs no token that they haven't learned."""
_TOKEN = re.compile(r"<[|｜][^<>\s]+[|｜]>|<(?:start|end)_of_turn>")
_NOT_SUGGESTED = ("gemma", "llama3_for_tool", "qwen2_for_tool")
"""These reproduce LMFlow, with a system prompt outside any turn, or tool calls without the tags that servers parse."""
_PLAIN_CHAT = {"messages": [{"role": role, "content": "text"} for role in ("user", "assistant", "user")]}


def template_thinks(
    setting: str, tokenizer: "PreTrainedTokenizerBase", name: str, variables: Mapping[str, TemplateValue]
) -> bool:
    """Returns whether the chat template, with these variables, has the model think before it answers."""
    markers = find_reasoning_markers(setting, tokenizer, name, variables)
    if setting != AUTO:  # presets have no variables
        return bool(markers)
    template = get_default_template(tokenizer)
    prompt = render_trial_prompt(template, variables).rstrip()
    for each in markers:  # variables other than the switch can open or close the thinking: DeepSeek V3.1, Hunyuan 3
        if each.opening and prompt.endswith((each.opening, each.closing)):
            return not prompt.endswith(each.closing)
    if switch := find_switch(template):
        return bool(variables.get(switch.name, find_switch_default(template, switch)) != switch.off)
    return bool(markers)


def get_default_template(tokenizer: "PreTrainedTokenizerBase") -> str:
    """Returns the tokenizer's Jinja template, or the default one if it has several. Empty if it has none."""
    templates = tokenizer.chat_template or ""
    return str(templates.get("default", "") if isinstance(templates, dict) else templates)


def collect_end_token_ids(tokenizer: "PreTrainedTokenizerBase", name: str, config: DataConfig) -> list[int]:
    """Returns the IDs of the control tokens that end an assistant turn when model `name` uses `data.template`."""
    if config.template == PLAIN or (config.template == AUTO and not tokenizer.chat_template):
        return []
    template = load_chat_template(config.template, tokenizer, name, config.template_options)
    return sorted({tokenizer.convert_tokens_to_ids(token) for token in template.get_end_tokens()})


def _suggest_preset(tokenizer: "PreTrainedTokenizerBase", marked: str) -> str:
    """Returns advice to use the preset that supports a conversation and is closest to the model's own template.

    Args:
        marked: Messages and tools as JSON.
    """
    messages, tools, _ = json.loads(marked)
    own_text = ""
    if tokenizer.chat_template:
        with contextlib.suppress(RowProblem):
            own_text = ChatTemplate(tokenizer, "the chat template").render_prompt(_PLAIN_CHAT)
    similarities = {}
    for name, preset in PRESETS.items():
        if name in _NOT_SUGGESTED or not _TOKEN.search(preset.user) or _find_missing_tokens(preset, tokenizer):
            continue
        template = ChatTemplate(tokenizer, name, preset.to_jinja())
        with contextlib.suppress(RowProblem):
            template.render({"messages": messages, "tools": tools})
            similarities[name] = SequenceMatcher(
                a=own_text, b=template.render_prompt(_PLAIN_CHAT), autojunk=False
            ).ratio()
    if not similarities:
        return "No preset supports it with this tokenizer."
    return f"Set template={max(similarities, key=similarities.__getitem__)}, which supports it."


def _find_missing_tokens(preset: Preset, tokenizer: "PreTrainedTokenizerBase") -> list[str]:
    return sorted(set(_TOKEN.findall(str(preset))) - {*list_control_tokens(tokenizer), *tokenizer.get_vocab()})


def load_chat_template(
    setting: str,
    tokenizer: "PreTrainedTokenizerBase",
    name: str,
    options: Mapping[str, Any] = MappingProxyType({}),
    fallback: FallbackTemplate | None = None,
) -> ChatTemplate:
    """Returns the chat template for a `data.template` setting.

    Args:
        name: Name of the model, for messages.
        options: As `data.chat_template_kwargs`.
        fallback: As `data.fallback_template`.

    Raises:
        ConfigError: The template is invalid.
        DataError: There is no such preset.
        ModelError: It does not fit the tokenizer.
    """
    unknown = _find_unknown_variables(setting, tokenizer, name, options)  # `enable-thinking` would break an export
    options = {key: value for key, value in options.items() if key not in unknown}
    if setting == AUTO:
        suggest = partial(_suggest_preset, tokenizer)
        if tokenizer.chat_template:
            return ChatTemplate(tokenizer, f"the chat template of {name}", None, options, suggest)
        if not tokenizer.eos_token:
            problem = "its tokenizer has no chat template and no end token."
            raise ModelError(name, problem, "Set eos_token in tokenizer_config.json.")
        jinja = PRESETS[fallback or PLAIN_PRESET].to_jinja()
        return ChatTemplate(tokenizer, "the plain-text template", jinja, options, suggest, is_fallback=True)
    preset = read_template(setting)
    if not tokenizer.eos_token and "{eos}" in str(preset):
        raise ModelError(name, f"its tokenizer has no end token, which template {setting} needs.")
    for token in _find_missing_tokens(preset, tokenizer):
        _warn_once_about_token(name, token, setting)
    return ChatTemplate(tokenizer, f"the template {setting}", preset.to_jinja(), options)


@cache
def _warn_once_about_token(name: str, token: str, setting: str) -> None:
    logger.warning(
        "%s has no token %s, which template %s uses, so it is encoded as ordinary text", name, token, setting
    )


def applies_to_text2text(setting: str, own_template: str) -> bool:
    """Returns `Preset.wraps_text2text` for a `template` setting, given the source of the model's own template."""
    if setting == AUTO:
        return wraps_text2text(own_template)
    return setting != PLAIN and read_template(setting).wraps_text2text


def log_fallback_template(name: str) -> None:
    """Logs how conversations are rendered for a model without a chat template."""
    logger.info('%s has no chat template, so any chats use "User: ... Assistant: ..." and its own end token', name)


def warn_about_unknown_variables(
    setting: str, tokenizer: "PreTrainedTokenizerBase", name: str, options: Mapping[str, Any]
) -> None:
    """Warns about each key of `chat_template_kwargs` that the template lacks. Arguments: see `load_chat_template`."""
    for key, advice in _find_unknown_variables(setting, tokenizer, name, options).items():
        logger.warning("chat_template_kwargs: the chat template has no variable %r, so it's ignored. %s", key, advice)


def _find_unknown_variables(
    setting: str, tokenizer: "PreTrainedTokenizerBase", name: str, options: Mapping[str, Any]
) -> dict[str, str]:
    """Returns advice for each option that isn't a variable of the template. Presets have no variables."""
    keys = [key for key in options if key != "strftime_now"]
    known: list[str] = []
    if keys and setting == AUTO and tokenizer.chat_template:
        known = sorted(ChatTemplate(tokenizer, f"the chat template of {name}", None).variables)
    return {key: suggest_name(key, known) if known else "Remove it." for key in keys if key not in known}


def find_reasoning_markers(
    setting: str,
    tokenizer: "PreTrainedTokenizerBase",
    name: str,
    options: Mapping[str, Any] = MappingProxyType({}),
) -> tuple[ReasoningMarkers, ...]:
    """Returns the thinking markers from both `data.template` and the tokenizer's own template, since a model keeps its
    markers however it's prompted. See `load_chat_template` for arguments and errors."""
    markers: list[ReasoningMarkers] = []
    if setting not in (AUTO, PLAIN):
        markers += ChatTemplate(
            tokenizer, f"the template {setting}", read_template(setting).to_jinja()
        ).reasoning_markers
    if tokenizer.chat_template:
        # A preset may replace a template that is not valid Jinja, or named templates without a default.
        with contextlib.suppress(ModelError, ValueError):
            markers += load_chat_template(AUTO, tokenizer, name, options).reasoning_markers
    return tuple(dict.fromkeys(markers))


def build_prompt_renderer(
    tokenizer: "PreTrainedTokenizerBase", options: Mapping[str, Any] = MappingProxyType({})
) -> Callable[[Sequence[Mapping[str, Any]], str], str | None] | None:
    """Returns a function that renders messages and a date (2026-12-24) with the tokenizer's own template, or None if
    there is no template. The function returns None for rejected messages.

    Args:
        options: Like `data.chat_template_kwargs`.
    """
    if not tokenizer.chat_template:
        return None
    template = load_chat_template(AUTO, tokenizer, tokenizer.name_or_path, options)

    def render(messages: Sequence[Mapping[str, Any]], day: str) -> str | None:
        try:
            return template.render_prompt({"messages": messages, "chat_template_kwargs": {"strftime_now": day}})
        except RowProblem:
            return None

    return render


def find_end_tokens(tokenizer: "PreTrainedTokenizerBase", name: str) -> list[str]:
    """Returns the control tokens that end assistant turns with the tokenizer's own template, or the end token if it has
    none."""
    if tokenizer.chat_template:
        return load_chat_template(AUTO, tokenizer, name).get_end_tokens()
    return [tokenizer.eos_token] if tokenizer.eos_token else []
