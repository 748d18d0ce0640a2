"""Renders a model's Markdown as HTML that is safe to insert into the page."""

import re

from markdown_it import MarkdownIt
from markdown_it.rules_inline import StateInline

_LITERAL = re.compile(r"_+|\*(?!\*)|(?<=[\w\u0370-\u03ff)\]])\*\*(?=[\w\u0370-\u03ff(]|-\d)", re.ASCII)
"""Emphasis marks that may be code or arithmetic, as in `__init__`, `2*3*4` and `x**2 + π**2`."""


class _ChatMarkdown(MarkdownIt):
    def validateLink(self, url: str) -> bool:
        """Allows only full web and mail addresses, since a relative link could replace the web UI's token."""
        return url.lower().startswith(("https://", "http://", "mailto:"))


def render_markdown(text: str) -> str:
    """Returns the HTML for a complete or partial response. Raw HTML stays text, and images become links."""
    # A link definition has no output, so `reference` would hide lines such as "[1]: https://example.com".
    # `escape` would drop the backslashes in LaTeX and Windows paths.
    parser = _ChatMarkdown("js-default", {"html": False, "breaks": True}).disable(["image", "reference", "escape"])
    parser.inline.ruler.before("emphasis", "literal", _keep_literal)
    return str(parser.render(text))


def _keep_literal(state: StateInline, silent: bool) -> bool:
    match = _LITERAL.match(state.src, state.pos, state.posMax)
    if silent or not match:
        return False
    state.pending += match[0]
    state.pos = match.end()
    return True
