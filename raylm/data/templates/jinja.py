"""Renders conversations with a Jinja chat template, in the same way as transformers and vLLM."""

from collections.abc import Callable, Mapping, Sequence
from datetime import date
from typing import Any

from raylm.data.schema import IMAGE_MARK, Message, RowProblem
from raylm.errors import ModelError, first_line

UNSUPPORTED = "Change the row, or choose another template (`raylm data templates` lists the presets)."
"""Advice for a conversation that a template does not support."""


class JinjaRenderer:
    """A compiled chat template. It is faster than `apply_chat_template`, which compiles the template at each call."""

    def __init__(self, choose: Callable[[Any], str], special_tokens: Mapping[str, Any], name: str) -> None:
        """choose: returns the template for a list of tools, or for None. name: name of the template, for messages."""
        from transformers.utils.chat_template_utils import (
            _compile_jinja_template,  # there is no public function for the sandbox
        )

        self._choose = choose
        self._compile = _compile_jinja_template
        self._name = name
        self._names = {"documents": None, **special_tokens}
        self._drops: dict[str, bool] = {}

    def __call__(
        self,
        messages: Sequence[Message],
        tools: Sequence[Any] | None = None,
        options: Mapping[str, Any] | None = None,
        *,
        add_generation_prompt: bool = False,
    ) -> str:
        """Returns the text of a conversation, or the prompt for the next answer if `add_generation_prompt` is true.

        options: variables of the template, such as `enable_thinking`, and the date that its function `strftime_now`
        shows, such as 2026-12-24 (default: today). Raises RowProblem if the template rejects the conversation, fails,
        or violates the sandbox, and ModelError if it is not valid Jinja.
        """
        shown = [_as_served(message) for message in messages]
        if messages and messages[-1].get("reasoning"):  # vLLM sets this key only for the last message
            shown[-1]["thinking"] = messages[-1]["reasoning"]
        listed = list(tools) if tools else None
        source = self._choose(listed)
        if "image" in source:
            shown = [
                {**message, "content": _as_parts(message["content"])}
                if isinstance(message["content"], str)
                and (IMAGE_MARK in message["content"] or (message["role"] != "tool" and self._drops_text(source)))
                else message
                for message in shown
            ]
        names = {"messages": shown, "tools": listed, "add_generation_prompt": add_generation_prompt, **(options or {})}
        if "strftime_now" in names:
            names["strftime_now"] = date.fromisoformat(names["strftime_now"]).strftime
        return self._fill(source, names)

    def _drops_text(self, source: str) -> bool:
        """Whether the template shows the content of messages only if it is a list of parts, as some templates of
        vision-language models do."""
        if source not in self._drops:
            content = "Vx0p5xV"
            messages = [{"role": "user", "content": content}]
            names = {"tools": None, "add_generation_prompt": False}
            try:
                self._drops[source] = content not in self._fill(source, {"messages": messages, **names})
            except RowProblem:
                self._drops[source] = True
        return self._drops[source]

    def _fill(self, source: str, names: Mapping[str, Any]) -> str:
        import jinja2

        try:
            template = self._compile(source)
        except jinja2.exceptions.TemplateSyntaxError as error:
            raise ModelError(self._name, f"is not valid Jinja: {error}.", "Fix it, or set data.template.") from None
        environment = template.environment
        context = environment.context_class(
            environment, {**environment.globals, **self._names, **names}, template.name, template.blocks
        )
        try:
            return "".join(template.root_render_func(context))
        except jinja2.exceptions.TemplateError as error:
            raise RowProblem(f"{self._name} rejects it: {error}.", UNSUPPORTED) from None
        except MemoryError:
            raise
        except Exception as error:  # a template is a program, which can fail in any way
            raise RowProblem(f"{self._name} fails: {type(error).__name__}: {first_line(error)}.") from None


def _as_served(message: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the message in the form in which vLLM passes it to templates: with its thinking under two keys."""
    shown = {key: value for key, value in message.items() if key not in ("train", "images", "prefill", "is_cut")}
    if thinking := message.get("reasoning"):
        shown["reasoning_content"] = thinking
    return shown


def _as_parts(content: str) -> list[dict[str, str]]:
    first, *others = content.split(IMAGE_MARK)
    parts = [{"type": "text", "text": first}]
    for text in others:
        parts += [{"type": "image"}, {"type": "text", "text": text}]
    return [part for part in parts if part.get("text") != ""] or parts
