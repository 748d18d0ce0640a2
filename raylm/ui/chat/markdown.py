"""Renders a model's Markdown as HTML that is safe to insert into the page."""

import html
import re

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock, paragraph
from markdown_it.rules_inline import StateInline

_LITERAL = re.compile(r"_+|\*(?!\*)|(?<=[\w\u0370-\u03ff)\]])\*\*(?=[\w\u0370-\u03ff(]|-\d)", re.ASCII)
"""Emphasis marks that may be code or arithmetic, as in `__init__`, `2*3*4` and `x**2 + π**2`."""
_BARE_MARKER = re.compile(r"([-+*>]|#+|\d+[.)])\s*")
"""A line such as `+` or `42.`, which is an answer rather than an empty list item, quote or heading."""
_JSON_START = re.compile(r'\s*(\[\s*)*(\{|\[)\s*"')
_DISABLED_RULES = (
    "image",
    "reference",  # a link definition has no output, so it would hide lines such as "[1]: https://example.com"
    "escape",  # would drop the backslashes in LaTeX and Windows paths
    "entity",  # would turn `&lt;` into `<`
    "newline",  # would drop each line's indentation; the page's style breaks the lines instead
    "lheading",  # would swallow a line of `=` or `-`
)


class _ChatMarkdown(MarkdownIt):
    def validateLink(self, url: str) -> bool:
        """Allows only full web and mail addresses, since a relative link could replace the web UI's token."""
        return url.lower().startswith(("https://", "http://", "mailto:"))


def render_markdown(text: str) -> str:
    """Returns the HTML for a complete or partial response. JSON and raw HTML stay text, and images become links."""
    if _JSON_START.match(text):
        return f"<p>{html.escape(text, quote=False)}</p>\n"
    parser = _ChatMarkdown("js-default", {"html": False}).disable(_DISABLED_RULES)
    parser.block.ruler.before("blockquote", "bare_marker", _keep_bare_marker)
    parser.inline.ruler.before("emphasis", "literal", _keep_literal)
    tokens = parser.parse(text)
    for token in tokens:
        token.hidden = False  # a list item's text needs a paragraph too, to keep its line breaks
        if token.type == "list_item_open" and token.info:  # otherwise, the browser would renumber it
            token.attrSet("value", token.info)
    return str(parser.renderer.render(tokens, parser.options, {}))


def _keep_bare_marker(state: StateBlock, line: int, end_line: int, silent: bool) -> bool:
    is_bare = _BARE_MARKER.fullmatch(state.src, state.bMarks[line] + state.tShift[line], state.eMarks[line])
    return bool(is_bare) and paragraph(state, line, end_line, silent)


def _keep_literal(state: StateInline, silent: bool) -> bool:
    match = _LITERAL.match(state.src, state.pos, state.posMax)
    if silent or not match:
        return False
    state.pending += match[0]
    state.pos = match.end()
    return True
