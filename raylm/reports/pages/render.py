"""Renders Jinja templates as HTML fragments or complete documents."""

import base64
import hashlib
import json
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

from raylm.storage.files import write_atomically
from raylm.utils.formatting import format_date, format_duration

if TYPE_CHECKING:
    from jinja2 import Environment

_PACKAGE = Path(__file__).parents[2]


def render(template: str, /, **variables: object) -> str:
    """Renders a template to HTML. Its path is relative to raylm/, such as `ui/views/runs.html.jinja`."""
    return _create_environment().get_template(template).render(variables)


def render_document(title: str, body: str, *, scripts: Sequence[str] = (), library: str = "", is_served: bool) -> str:
    """Returns a complete page.

    Args:
        body: A result of `render`.
        scripts: Paths below raylm/. They become one module after common.js, so they share their top-level names.
        library: Source of a script that runs first.
        is_served: Whether the page may send requests to its server, and load scripts from it.
    """
    module = "\n".join((_PACKAGE / path).read_text(encoding="utf-8") for path in ("reports/pages/common.js", *scripts))
    server = "'self'" if is_served else ""
    policy = {
        "default-src": "'none'",
        "base-uri": "'none'",
        "form-action": "'none'",
        "img-src": "data: blob:",
        "style-src": "'unsafe-inline'",  # Plotly writes styles
        "script-src": " ".join([*(_hash_script(script) for script in (library, module) if script), server]),
        "connect-src": server or "'none'",
    }
    return render(
        "reports/pages/document.html.jinja",
        title=title,
        body=body,
        policy="; ".join(f"{name} {sources}".strip() for name, sources in policy.items()),
        style=(_PACKAGE / "reports/pages/style.css").read_text(encoding="utf-8"),
        library=library,
        module=module,
    )


def write_report(folder: Path, title: str, body: str, *, has_charts: bool = False) -> Path:
    """Writes HTML from `render` to a self-contained report.html and returns the file's path."""
    scripts = ["reports/pages/charts.js"] if has_charts else []
    library = read_chart_library() if has_charts else ""
    page = render_document(title, f"<main>\n{body}</main>", scripts=scripts, library=library, is_served=False)
    write_atomically(folder / "report.html", page)
    return folder / "report.html"


def link_reports(folders: Iterable[str]) -> dict[str, str]:
    """Returns the address of each folder's report.html. The folders are relative to the page that links to them."""
    return {folder: f"./{quote(folder)}/report.html" for folder in folders}


@cache
def read_chart_library() -> str:
    """Returns the source of plotly.js, which is part of the Python package."""
    from plotly.offline import get_plotlyjs

    return get_plotlyjs()


def format_cell(value: object) -> str:
    """Formats a value for a table: floats with four digits, integers as `1,156`, None as an empty string."""
    if isinstance(value, float):
        return f"{value:,.0f}" if 1e3 <= abs(value) < 1e9 else f"{value:.4g}"
    if isinstance(value, int) and not isinstance(value, bool):
        return f"{value:,}"
    if isinstance(value, dict | list | tuple | bool):
        return json.dumps(value, ensure_ascii=False)
    return "" if value is None else str(value)


def _hash_script(source: str) -> str:
    """Returns the entry of a content security policy that allows an inline script."""
    return f"'sha256-{base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()}'"


@cache
def _create_environment() -> "Environment":
    from jinja2 import ChainableUndefined, Environment, FileSystemLoader

    environment = Environment(
        loader=FileSystemLoader(_PACKAGE),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=ChainableUndefined,  # an unfinished run has no values for some variables
    )
    environment.filters["text"] = format_cell
    environment.filters["date"] = format_date
    environment.filters["duration"] = format_duration
    return environment
