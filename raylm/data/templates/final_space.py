"""Moves the space at the end of a prompt into its completion.

Tokenizers join a space with the word after it. So after "Answer: ", a model naturally continues with " four", a token
that it can only write if the prompt ends at "Answer:". Training, inference and exported templates all end it there.
"""

from functools import lru_cache

from raylm.data.templates.thinking_switch import render_trial_prompt

_OPENING = "{%- set rendered_chat %}\n"
_CLOSING = "{{ '' }}{% endset %}{{ rendered_chat.rstrip(' ') if add_generation_prompt else rendered_chat }}"
"""The empty text keeps Jinja from stripping any indentation that the template ends with."""


def split_final_space(prompt: str) -> tuple[str, str]:
    """Returns a text prompt without its last space, and that space, if it has one."""
    if prompt.endswith(" ") and not prompt.isspace():
        return prompt[:-1], " "
    return prompt, ""


@lru_cache
def trim_generation_prompt(template: str) -> str:
    """Returns a Jinja template whose generation prompt doesn't end in a space. Most are returned unchanged."""
    if not render_trial_prompt(template, {}).endswith(" "):
        return template
    return _OPENING + template.removesuffix("\n") + _CLOSING


def restore_generation_prompt(template: str) -> str:
    """Returns a template as it was before `trim_generation_prompt`."""
    return template.replace(_OPENING, "").removesuffix(_CLOSING)
