"""The text, the page and the chart of a learning curve."""

import json
from pathlib import Path

from raylm.tuning.learning_curve.conclusion import conclude
from raylm.tuning.learning_curve.report import CurveView, read_curve, write_curve
from tests.tuning.learning_curve.support import with_accuracies


def test_the_text_has_all_models_and_ends_with_the_sentence() -> None:
    curve = conclude(with_accuracies(20, 50, None, 65, 70, 71))
    view = CurveView(curve)
    assert view.table[0] == ["model", "rows", "steps", "loss", "exact", "points vs. base", "95 % interval", "verdict"]
    assert view.table[1] == ["base model", "", "", "1.8", "20.0 %", "", "", ""]
    assert view.table[3] == ["a quarter", "100", "40", "", "", "", "", "no result"]
    assert view.table[5] == ["all rows", "400", "40", "1.3", "70.0 %", "+50.0", "+46.8 to +53.0", "better"]
    assert str(view).splitlines()[-1] == curve.conclusion


def test_the_chart_shows_the_trials_over_their_rows(tmp_path: Path) -> None:
    assert read_curve(tmp_path) is None
    curve = conclude(with_accuracies(25, None, 50, 62.5, 75, 87.5))
    assert curve.conclusion in write_curve(tmp_path, curve).read_text()
    view = read_curve(tmp_path)
    assert view is not None
    assert view.result == curve
    (panel,) = json.loads(view.panels)
    assert {line["name"]: (line["line"]["steps"], line["line"]["values"]) for line in panel["curves"]} == {
        "fine-tuned": ([100, 200, 400], [50, 62.5, 75]),
        "other seed": ([400], [87.5]),
        "base model": ([0, 400], [25, 25]),
    }
