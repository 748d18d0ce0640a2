"""An extension of Griffe that turns raylm's docstrings, which are written for `help()`, into Markdown."""

import re
import textwrap

import griffe

from website.pages import link_named_pages

_EXAMPLE = re.compile(r"^Example:\n((?: {4}.*\n?|\n)+)", re.MULTILINE)


class Docstrings(griffe.Extension):
    """Links the pages that docstrings name, and puts examples into code blocks."""

    def on_instance(self, *, obj: griffe.Object, **_: object) -> None:
        """Changes the docstring of a module, class, function or attribute."""
        if obj.docstring:
            text = link_named_pages(obj.docstring.value)
            obj.docstring.value = _EXAMPLE.sub(_format_example, text)

    def on_class_members(self, *, cls: griffe.Class, **_: object) -> None:
        """Drops a configuration class's members. Its fields are in the settings reference."""
        if cls.path.startswith("raylm.config."):
            for name in list(cls.members):
                cls.del_member(name)


def _format_example(match: re.Match[str]) -> str:
    return f"**Example:**\n\n```python\n{textwrap.dedent(match[1]).rstrip()}\n```\n\n"
