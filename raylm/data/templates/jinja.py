"""Renders conversations with a Jinja chat template, the same way Transformers and vLLM do."""

from collections.abc import Callable, Mapping, Sequence
from datetime import date
from functools import lru_cache, partial
from typing import Any

from raylm.data.problems import RowProblem, TemplateRejection
from raylm.data.row_json import dump_json
from raylm.data.schema import IMAGE_MARK, Message, Tool
from raylm.data.templates.sandbox import add_shortcuts
from raylm.errors import ModelError, first_line
from raylm.models.template_defaults import remove_default_system

UNSUPPORTED = "Choose another template (`raylm data templates` lists the presets)."
"""Advice for a conversation that a template does not support."""


class JinjaRenderer:
    """A compiled chat template. It is faster than `apply_chat_template`, which compiles the template at each call."""

    def __init__(
        self, get_source: Callable[[list[Tool] | None], str], special_tokens: Mapping[str, str], name: str
    ) -> None:
        """Prepares a template for rendering.

        Args:
            get_source: Returns the template for a list of tools, or for None.
            name: Name of the template, for messages.
        """
        self._get_source = get_source
        self._name = name
        self._base_variables = {"documents": None, **special_tokens}
        self._needs_parts_cache: dict[str, bool] = {}

    def __call__(
        self,
        messages: Sequence[Message],
        tools: Sequence[Tool] | None = None,
        options: Mapping[str, Any] | None = None,
        *,
        add_generation_prompt: bool = False,
    ) -> str:
        """Renders a conversation. With `add_generation_prompt`, returns the prompt for the next assistant turn.

        Args:
            options: Variables of the template, such as `enable_thinking`, and the date that its function `strftime_now`
                shows, such as 2026-12-24 (default: today).

        Raises:
            RowProblem: The template rejects the conversation, fails, or violates the sandbox.
            ModelError: It is not valid Jinja.
        """
        served = list(map(_convert_for_template, messages))
        if messages and messages[-1].get("reasoning"):  # vLLM sets this key only for the last message
            served[-1]["thinking"] = messages[-1]["reasoning"]
        tool_list = list(tools) if tools else None
        source = self._get_source(tool_list)
        if _mentions_images(source):
            for message in served:
                content = message["content"]
                if not isinstance(content, str):
                    continue
                if IMAGE_MARK in content or (message["role"] != "tool" and self.needs_content_parts(source)):
                    message["content"] = _split_content_parts(content)
        variables = {
            "messages": served,
            "tools": tool_list,
            "add_generation_prompt": add_generation_prompt,
            **(options or {}),
        }
        if "strftime_now" in variables:
            variables["strftime_now"] = date.fromisoformat(variables["strftime_now"]).strftime
        return self._render_source(source, variables)

    def needs_content_parts(self, source: str) -> bool:
        """Whether the template requires message content to be a list of parts, as some vision-language templates do."""
        if not _mentions_images(source):
            return False
        if source not in self._needs_parts_cache:
            content = "Vx0p5xV"
            messages = [{"role": "user", "content": content}]
            variables = {"tools": None, "add_generation_prompt": False}
            try:
                self._needs_parts_cache[source] = content not in self._render_source(
                    source, {"messages": messages, **variables}
                )
            except RowProblem:
                self._needs_parts_cache[source] = True
        return self._needs_parts_cache[source]

    def _render_source(self, source: str, variables: Mapping[str, Any]) -> str:
        import jinja2

        try:
            template = _compile(source)
        except jinja2.exceptions.TemplateSyntaxError as error:
            raise ModelError(self._name, f"is not valid Jinja: {error}.", "Fix it, or set data.template.") from None
        environment = template.environment
        context = environment.context_class(
            environment, {**environment.globals, **self._base_variables, **variables}, template.name, template.blocks
        )
        try:
            return "".join(template.root_render_func(context))
        except jinja2.exceptions.TemplateError as error:
            raise TemplateRejection(f"{self._name} rejects it: {error}.", UNSUPPORTED) from None
        except MemoryError:
            raise
        except Exception as error:  # a template is a program, which can fail in any way
            raise RowProblem(f"{self._name} fails: {type(error).__name__}: {first_line(error)}.") from None


def list_variables(source: str) -> frozenset[str]:
    """Returns a valid template's variables, including special tokens but not chat inputs such as `tools`."""
    # Private in Transformers 5.19. Switch once there's a public function.
    from transformers.utils.chat_template_utils import _get_template_variables

    return frozenset(_get_template_variables(source)) - {"messages", "tools", "documents", "add_generation_prompt"}


@lru_cache
def _compile(source: str) -> Any:
    """Returns a sandboxed template whose `tojson` keeps the spelling of numbers in tool calls."""
    from transformers.utils.chat_template_utils import _compile_jinja_template  # there is no public function

    template = _compile_jinja_template(source)
    template.environment.filters["tojson"] = partial(dump_json, dumps=template.environment.filters["tojson"])
    add_shortcuts(template.environment)
    return template


@lru_cache
def _mentions_images(source: str) -> bool:
    return "image" in remove_default_system(source)


def _convert_for_template(message: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the message in the form in which vLLM passes it to templates: with its thinking under two keys."""
    served = dict(message)
    served.pop("train", None)
    served.pop("corrects_row", None)
    served.pop("images", None)
    if thinking := message.get("reasoning"):
        served["reasoning_content"] = thinking
    return served


def _split_content_parts(content: str) -> list[dict[str, str]]:
    first, *others = content.split(IMAGE_MARK)
    parts = [{"type": "text", "text": first}]
    for text in others:
        parts += [{"type": "image"}, {"type": "text", "text": text}]
    return [part for part in parts if part.get("text") != ""] or parts
