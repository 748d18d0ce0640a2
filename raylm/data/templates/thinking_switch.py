"""Finds the variable that turns a chat template's thinking on and off, by comparing the prompts that it renders."""

from collections.abc import Mapping
from dataclasses import dataclass

from raylm.data.problems import RowProblem
from raylm.data.templates.jinja import JinjaRenderer
from raylm.errors import ModelError
from raylm.models.template_defaults import TemplateValue


@dataclass(frozen=True, slots=True)
class ThinkingSwitch:
    """A template variable, and its values with and without thinking."""

    name: str
    on: TemplateValue = True
    off: TemplateValue = False


SWITCHES = (
    ThinkingSwitch("enable_thinking"),  # Qwen, GLM, Gemma and most others
    ThinkingSwitch("thinking"),  # DeepSeek, Granite, Kimi
    ThinkingSwitch("reasoning"),  # Command
    ThinkingSwitch("disable_reasoning", on=False, off=True),  # Muse
    ThinkingSwitch("thinking_mode", on="enabled", off="disabled"),  # MiniMax
    ThinkingSwitch("thinking_budget", on=-1, off=0),  # Seed-OSS
)


def find_switch(template: str) -> ThinkingSwitch | None:
    """Returns the first switch that changes a Jinja template's prompt, if any."""
    for switch in SWITCHES:
        if switch.name in template:
            on, off = (render_trial_prompt(template, {switch.name: value}) for value in (switch.on, switch.off))
            if on and off and on != off:
                return switch
    return None


def find_switch_default(template: str, switch: ThinkingSwitch) -> TemplateValue | None:
    """Returns the value that a template assumes for its switch, or None if it lets the model decide."""
    values = {render_trial_prompt(template, {switch.name: value}): value for value in (switch.on, switch.off)}
    return values.get(render_trial_prompt(template, {}))


def render_trial_prompt(template: str, variables: Mapping[str, TemplateValue]) -> str:
    """Returns the prompt for one user message on a fixed day, or "" if the template can't render it."""
    render = JinjaRenderer(lambda tools: template, {"bos_token": "", "eos_token": ""}, "the chat template")
    options = {**variables, "strftime_now": "2026-01-01"}
    try:
        return render([{"role": "user", "content": "Hi"}], None, options, add_generation_prompt=True)
    except (RowProblem, ModelError):
        return ""
