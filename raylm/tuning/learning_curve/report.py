"""Shows a learning curve: as text, as report.html, and as learning-curve.json, from which `raylm ui` shows the same."""

from pathlib import Path

from pydantic import TypeAdapter, ValidationError
from pydantic_core import to_json

from raylm.errors import RunDirError
from raylm.evaluation.report import format_metric
from raylm.pages.charts import ChartLine
from raylm.pages.render import format_cell, render, write_report
from raylm.runs.reports.curves import Curve, Panel
from raylm.tuning.learning_curve.conclusion import CurvePoint, LearningCurve, format_change
from raylm.utils.files import write_atomically
from raylm.utils.formatting import align_columns, format_count

CURVE_FILE = "learning-curve.json"
_JSON = TypeAdapter(LearningCurve)


def write_curve(sweep_dir: Path, curve: LearningCurve) -> Path:
    """Writes CURVE_FILE and report.html, and returns the path of the page."""
    write_atomically(sweep_dir / CURVE_FILE, _JSON.dump_json(curve, indent=1))
    body = render("tuning/learning_curve/report.html.jinja", name=sweep_dir.name, curve=CurveView(curve))
    return write_report(sweep_dir, f"Learning curve {sweep_dir.name}", body, has_charts=True)


def read_curve(sweep_dir: Path) -> "CurveView | None":
    """Returns the learning curve of a sweep, or None if it has none yet. Raises RunDirError if it is damaged."""
    file = sweep_dir / CURVE_FILE
    try:
        return CurveView(_JSON.validate_json(file.read_bytes())) if file.is_file() else None
    except ValidationError:
        raise RunDirError(str(file), "is damaged.", f"Write it again: raylm sweep --resume {sweep_dir}") from None


class CurveView:
    """The table and the chart of a learning curve. As text, it ends with the conclusion."""

    def __init__(self, result: LearningCurve) -> None:
        self.result = result

    def __str__(self) -> str:
        table = [self.caption, *align_columns(self.table)] if self.result.num_rows else []
        return "\n".join([*table, *self.result.notes, "", self.result.conclusion])

    @property
    def caption(self) -> str:
        """What the numbers of the table are."""
        rows = format_count(self.result.num_rows, "held-out row")
        return f"On {rows}. Loss: nats per token. Exact: answers that the model reproduces token by token."

    @property
    def table(self) -> list[list[str]]:
        """The cells, with a row for each model. The first row has the headings."""
        change = "points" if self.result.metric == "accuracy" else "loss"
        headings = ["model", "rows", "steps", "loss", "exact", f"{change} vs. base", "95 % interval", "verdict"]
        return [headings, *map(self._format_row, self.result.points)]

    @property
    def panels(self) -> str:
        """The chart for `<raylm-curves>`, as JSON: the trials over their rows, and the base model as flat lines."""
        base, prompted, *parts, reseeded = self.result.points
        last_row = max(point.rows or 0 for point in self.result.points)
        lines = {
            "fine-tuned": [(point.rows or 0, point) for point in parts],
            "other seed": [(reseeded.rows or 0, reseeded)],
            **{point.name: [(0, point), (last_row, point)] for point in (base, prompted)},
        }
        curves = []
        for color, (name, points) in enumerate(lines.items()):
            measured = [(rows, value) for rows, point in points if (value := self._get_value(point)) is not None]
            if measured:
                line = ChartLine([rows for rows, _ in measured], [value for _, value in measured], [])
                curves.append(Curve(name, "", color, name in (base.name, prompted.name), line))
        title = "exact answers (%)" if self.result.metric == "accuracy" else "loss (nats per token)"
        return to_json([Panel(title, is_noisy=False, curves=curves, axis="training rows")]).decode()

    def _get_value(self, point: CurvePoint) -> float | None:
        if self.result.metric == "accuracy":
            return 100 * point.accuracy.value if point.accuracy else None
        return point.nll.value if point.nll else None

    def _format_row(self, point: CurvePoint) -> list[str]:
        metric = self.result.metric
        difference = point.difference
        return [
            point.name,
            format_cell(point.rows),
            format_cell(point.steps),
            format_metric("nll", point.nll.value) if point.nll else "",
            format_metric("accuracy", point.accuracy.value) if point.accuracy else "",
            format_change(metric, difference.value) if difference else "",
            f"{format_change(metric, difference.low)} to {format_change(metric, difference.high)}"
            if difference
            else "",
            point.verdict or ("" if point.nll else "no result"),
        ]
