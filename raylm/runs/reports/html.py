"""Renders report.html of runs and evaluations from Jinja templates, which escape all text.

The page is one file: it has no scripts and loads nothing from the network.
"""

import base64
import io
import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.utils.files import write_atomically

if TYPE_CHECKING:
    import numpy as np
    from matplotlib.figure import Figure

TEMPLATES = Path(__file__).parent


def write_page(folder: Path, template: Path, pictures: "Mapping[str, Figure | None]", **variables: Any) -> Path:
    """Renders a template to report.html in `folder` and returns the path of the page.

    pictures: file name -> matplotlib figure or None. Figures are embedded in the page and also written as PNG files.
    variables: passed to the template.
    """
    from jinja2 import ChainableUndefined, Environment, FileSystemLoader

    encoded = {}
    for name, figure in pictures.items():
        if figure is not None:
            image = io.BytesIO()
            figure.savefig(image, format="png", metadata={"Software": None})
            write_atomically(folder / name, image.getvalue())
            encoded[name] = base64.b64encode(image.getvalue()).decode()
    environment = Environment(
        loader=FileSystemLoader([TEMPLATES, template.parent]),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=ChainableUndefined,  # an unfinished run has no values for some variables
    )
    environment.filters["text"] = format_cell
    write_atomically(
        folder / "report.html", environment.get_template(template.name).render(pictures=encoded, **variables)
    )
    return folder / "report.html"


def format_cell(value: Any) -> str:
    """Formats a value for a table: floats with four digits, integers as `1,156`, None as an empty string."""
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, int) and not isinstance(value, bool):
        return f"{value:,}"
    if isinstance(value, dict | list | tuple | bool):
        return json.dumps(value, ensure_ascii=False)
    return "" if value is None else str(value)


def create_figure(width: float, height: float, rows: int = 1, columns: int = 1) -> "tuple[Figure, np.ndarray]":
    """Returns a matplotlib figure and its axes, (rows, columns)."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), dpi=110, layout="constrained")
    return figure, figure.subplots(rows, columns, squeeze=False)
