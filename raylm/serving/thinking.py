"""Picks vLLM's reasoning parser based on a model's chat template, and tells it whether thinking is on.

The parsers see a request's template variables, but not the template's own defaults. A parser that wrongly assumes
thinking returns the whole answer as `reasoning`, so a parser is only chosen if the template shows when it's on.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from raylm.config.serving import ModelArgs
from raylm.data.templates.thinking_switch import find_switch, find_switch_default, render_trial_prompt
from raylm.engines.tool_parsers import has_tokens, read_chat_template, read_vocabulary
from raylm.models.template_defaults import TemplateValue, find_default_variables, remove_defaults


@dataclass(frozen=True, slots=True, kw_only=True)
class ReasoningParserSpec:
    """How to recognize the models for one of vLLM's reasoning parsers.

    Attributes:
        parser: Its name in vLLM.
        switches: The template variables that the parser reads to tell if thinking is on. If there are none, every
            prompt must end with the opening token.
        mark: A string that must appear in the chat template.
        tokens: The tokens that open and close the thinking.
    """

    parser: str
    switches: tuple[str, ...] = ()
    mark: str = ""
    tokens: tuple[str, str] = ("<think>", "</think>")


# The first match is used.
REASONING_PARSERS = (
    ReasoningParserSpec(parser="gemma4", switches=("enable_thinking",), tokens=("<|channel>", "<channel|>")),
    ReasoningParserSpec(parser="glm45", switches=("enable_thinking",), mark="[gMASK]"),
    ReasoningParserSpec(parser="qwen3", switches=("enable_thinking",), mark="<|im_start|>"),
    ReasoningParserSpec(parser="deepseek_v3", switches=("enable_thinking", "thinking")),
    ReasoningParserSpec(parser="deepseek_r1"),
)


def make_thinking_options(args: ModelArgs, folder: str) -> dict[str, Any]:
    """Returns vLLM's arguments for the reasoning parser and the default template variables. Values in `engine` win.

    Args:
        args: The model's settings.
        folder: As returned by `find_tokenizer_folder`.
    """
    engine = args.engine
    template = read_chat_template(engine, folder)
    variables = find_default_variables(template)
    switch = find_switch(template)
    if switch and (default := find_switch_default(template, switch)) is not None:
        variables[switch.name] = default
    variables |= find_default_variables(read_chat_template({}, folder))  # keep these if the template is overridden
    variables |= engine.get("default_chat_template_kwargs") or {}
    options: dict[str, Any] = {"default_chat_template_kwargs": variables} if variables else {}
    is_chosen = "reasoning_parser" in engine or "reasoning_parser" in (engine.get("structured_outputs_config") or {})
    is_excluded = engine.get("tool_call_parser", args.tool_call_parser) == "hf"  # it rules out a reasoning parser
    if not (is_chosen or is_excluded or (switch and switch.name not in variables)):
        options["reasoning_parser"] = _detect_parser(template, switch.name if switch else None, folder)
    return options


def add_adapter_variables(body: dict[str, Any], variables: Mapping[str, TemplateValue]) -> None:
    """Adds the template variables that an adapter was trained with to a chat request, unless it sets them."""
    requested = body.get("chat_template_kwargs") or {}
    if not variables or not isinstance(requested, dict) or not body.keys() & {"messages", "input"}:
        return
    defaults = dict(variables)
    if _sets_effort(body):  # vLLM derives `enable_thinking` from the effort
        defaults.pop("enable_thinking", None)
    body["chat_template_kwargs"] = defaults | {name: value for name, value in requested.items() if value is not None}


def _detect_parser(template: str, switch_name: str | None, folder: str) -> str | None:
    source = remove_defaults(template)  # default values could contain a parser's mark by accident
    if "/no_think" in source:  # as in SmolLM3, a message can turn thinking off without the parser noticing
        return None
    for spec in REASONING_PARSERS:
        opening = spec.tokens[0]
        if opening not in source or spec.mark not in source:
            continue
        if switch_name:
            fits = switch_name in spec.switches
        else:
            fits = not spec.switches and render_trial_prompt(template, {}).rstrip().endswith(opening)
        if fits and has_tokens(read_vocabulary(folder), spec.tokens):
            return spec.parser
    return None


def _sets_effort(body: Mapping[str, Any]) -> bool:
    """Returns whether a request sets a reasoning effort, in the format of any route."""
    match body:
        case {"reasoning_effort": str()} | {"reasoning": {"effort": str()}}:
            return True
        case {"output_config": {"effort": str()}} | {"thinking": {"type": "disabled"}}:
            return True
    return False
