"""Reads HTML in tests that have no browser."""

from html.parser import HTMLParser

NASTY = "<script>alert(1)</script> | `x` & *b* [a](javascript:1) \"q' <img src=x onerror=alert(1)> _u_"


class Page(HTMLParser):
    """The tables of a page as lists of cells, its text without scripts and styles, and all tags with their attributes.

    The terms of a description list count as rows of a table.
    """

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tables: list[list[list[str]]] = []
        self.text = ""
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self._in_cell = False
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))
        if tag in ("table", "dl"):
            self.tables.append([])
        if tag in ("tr", "dt"):
            self.tables[-1].append([])
        if tag in ("th", "td", "dt", "dd"):
            self.tables[-1][-1].append("")
            self._in_cell = True

    def handle_data(self, data: str) -> None:
        if self.cdata_elem in ("script", "style"):
            return
        self.text += data
        if self._in_cell:
            self.tables[-1][-1][-1] += data

    def handle_endtag(self, tag: str) -> None:
        if tag in ("th", "td", "dt", "dd"):
            self.tables[-1][-1][-1] = " ".join(self.tables[-1][-1][-1].split())
            self._in_cell = False

    def rows(self) -> dict[str, list[str]]:
        """Returns the rows of all tables by their first cell."""
        return {row[0]: row[1:] for table in self.tables for row in table}

    def find(self, tag: str) -> list[dict[str, str | None]]:
        """Returns the attributes of each element with this tag."""
        return [attributes for name, attributes in self.tags if name == tag]
