"""Renders a model's Markdown as HTML that is safe to insert into the page."""

from markdown_it import MarkdownIt


class _ChatMarkdown(MarkdownIt):
    def validateLink(self, url: str) -> bool:
        """Allows only full web and mail addresses, since a relative link could replace the web UI's token."""
        return url.lower().startswith(("https://", "http://", "mailto:"))


def render_markdown(text: str) -> str:
    """Returns the HTML for a complete or partial response. Raw HTML stays text, and images become links."""
    # A link definition has no output, so `reference` would hide lines such as "[1]: https://example.com".
    parser = _ChatMarkdown("js-default", {"html": False, "breaks": True}).disable(["image", "reference"])
    return str(parser.render(text))
