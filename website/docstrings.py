"""An extension of Griffe that turns raylm's docstrings, which are written for `help()`, into Markdown."""

import re
import textwrap

import griffe

_PAGE = re.compile(r"(?<![\w`/])docs/([\w-]+\.md(?:#[\w-]+)?)")
_ARGUMENT = re.compile(r"(?<=\.)\n+([a-z_]+): ")
"""A line `name: description`. Markdown would join it with the previous line, and Griffe would make a box of it."""
_EXAMPLE = re.compile(r"^Example:\n((?: {4}.*\n?|\n)+)", re.MULTILINE)


class Docstrings(griffe.Extension):
    """Links the pages that docstrings name, and puts examples into code blocks."""

    def on_instance(self, *, obj: griffe.Object, **_: object) -> None:
        """Changes the docstring of a module, class, function or attribute."""
        if obj.docstring:
            text = _PAGE.sub(r"[\g<0>](\1)", obj.docstring.value)
            text = _ARGUMENT.sub(r"\n\n`\1`: ", text)
            obj.docstring.value = _EXAMPLE.sub(_format_example, text)

    def on_class_members(self, *, cls: griffe.Class, **_: object) -> None:
        """Keeps only the settings of a configuration class. Its methods are internal."""
        if cls.path.startswith("raylm.config."):
            for name, member in list(cls.members.items()):
                if not member.is_attribute or "instance-attribute" not in member.labels or not member.annotation:
                    cls.del_member(name)


def _format_example(match: re.Match[str]) -> str:
    return f"**Example:**\n\n```python\n{textwrap.dedent(match[1]).rstrip()}\n```\n\n"
