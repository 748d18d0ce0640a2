"""The charts in Chromium: updates, zoom, smoothing, comparison, and report.html without a server."""

from pathlib import Path
from urllib.parse import quote

import numpy as np
import pytest
from playwright.sync_api import Page, expect

import raylm
from raylm.reports.pages.charts import MAX_POINTS
from raylm.reports.run_report import write_run_report
from raylm.runs.run_dir import RunDir
from raylm.trainer.supervisor import TrialReport
from raylm.tuning.ranking import build_ranking
from raylm.tuning.report import write_sweep_report
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trials import Trial, locate_trial, write_trial
from tests.support.history import write_metrics
from tests.support.ports import free_port
from tests.ui.browser import click_point, locate_point, open_page
from tests.ui.folders import write_run

pytestmark = pytest.mark.slow

SPIKE = 61_234
MARKUP = "<a href=x>y<img src=x onerror=alert(1)>"


def read_trace(page: Page, number: int = 0) -> dict[int, float]:
    """Returns a line of the first chart."""
    trace = page.wait_for_function(f"() => document.querySelector('.chart')?.data?.[{number}]").json_value()
    return dict(zip(trace["x"], trace["y"], strict=True))


def test_a_long_run_keeps_its_spike_and_shows_every_step_after_a_zoom(tmp_path: Path) -> None:
    losses = np.random.default_rng(0).normal(2, 0.05, 100_000)
    losses[SPIKE - 1] = 7
    run = write_run(tmp_path / "long", losses.tolist(), last_phase="training")
    with raylm.serve_ui(tmp_path, {"port": free_port()}) as ui, open_page() as page:
        page.goto(ui.login_url)
        page.get_by_role("link", name="long").click()
        assert len(read_trace(page)) <= MAX_POINTS
        assert max(read_trace(page, 1).values()) < 2.1  # smoothed
        click_point(page, SPIKE)
        expect(page.get_by_role("dialog")).to_contain_text("Step 61,234 of long")
        page.keyboard.press("Escape")
        write_metrics(run, 100_001, {"train/loss": 1.5})
        page.wait_for_function("() => document.querySelector('.chart').data[0].x.at(-1) === 100001")
        x, y = locate_point(page, SPIKE)
        page.mouse.move(x - 5, y + 50)
        page.mouse.down()
        page.mouse.move(x + 5, y + 50, steps=4)
        page.mouse.up()
        page.wait_for_function("() => document.querySelector('.chart').data[0].x[0] > 1")
        zoomed = read_trace(page)
        assert zoomed == pytest.approx({step: losses[step - 1] for step in range(min(zoomed), max(zoomed) + 1)}, 1e-5)
        assert SPIKE in zoomed
        page.get_by_role("button", name="Reset zoom").click()
        page.wait_for_function("() => document.querySelector('.chart').data[0].x[0] === 1")


def test_selected_runs_are_compared_and_their_names_stay_text(tmp_path: Path) -> None:
    write_run(tmp_path / "first", [3, 2, 1], {"optimizer.learning_rate": 1e-3})
    write_run(tmp_path / MARKUP, [9, 8, 7], {"optimizer.learning_rate": 1e-4})
    with raylm.serve_ui(tmp_path, {"port": free_port()}) as ui, open_page(width=400) as page:
        page.goto(ui.login_url)
        page.get_by_label("Select first").check()
        write_run(tmp_path / "later", [1])
        page.get_by_label("Select later").wait_for()  # the table was replaced, and has kept the selection
        page.get_by_label(f"Select {MARKUP}").check()
        page.get_by_role("button", name="Compare").click()
        expect(page.get_by_role("row", name="learning_rate")).to_contain_text("0.001")
        assert read_trace(page, 1) == {1: 9, 2: 8, 3: 7}
        page.mouse.move(*locate_point(page, 2, trace=1))
        expect(page.locator(".hovertext")).to_contain_text(f"{MARKUP}: training loss")
        assert page.locator("img, .chart a").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth") == 400
        # A link can name any route below /views, and this one repeats the run's name in JSON.
        page.evaluate("hash => location.hash = hash", f"#/curves?run={quote('<button data-post=x>')}/../first")
        expect(page.locator("#view")).to_have_text("Page not found.")
        assert page.locator("[data-post]").count() == 0


def test_a_report_draws_its_charts_without_any_request(tmp_path: Path) -> None:
    report = write_run_report(RunDir(write_run(tmp_path / "run", [4, 2, float("nan"), 1])))
    with open_page() as page:
        requests: list[str] = []
        page.on("request", lambda request: requests.append(request.url))
        page.goto(report.as_uri())
        assert read_trace(page) == {1: 4, 2: 2, 3: None, 4: 1}
        page.get_by_label("Smoothing").fill("0.5")
        page.wait_for_function("() => document.querySelector('.chart').data.length === 3")
        assert read_trace(page, 1) == pytest.approx({1: 4, 2: 4 / 1.5, 3: None, 4: 3 / 1.75})
    assert requests == [report.as_uri()]


def test_a_sweep_has_a_line_for_each_optimizer_in_its_report_and_in_the_ui(tmp_path: Path) -> None:
    folder = tmp_path / "sweep"
    trials = []
    for name, rate, loss in [("adamw", 0.1, 3), ("adamw", 0.01, 2), (MARKUP, 0.1, 1), (MARKUP, 0.01, 4)]:
        settings = {"optimizer.name": name, "optimizer.learning_rate": rate}
        trials.append(Trial(len(trials), settings, "finished", reports=[TrialReport(1, loss)]))
        write_run(locate_trial(folder, trials[-1].number), [loss])
        write_trial(folder, trials[-1])
    (folder / "sweep.yaml").write_text("metric: eval/loss\n")
    (folder / ".raylm-sweep").touch()
    report = write_sweep_report(SweepDir(folder), trials, build_ranking(trials, "eval/loss", "min", {}), "min")
    with raylm.serve_ui(tmp_path, {"port": free_port()}) as ui, open_page() as page:
        page.goto(ui.login_url)
        page.get_by_role("link", name="sweep").click()
        for show in (page.locator(".legend").wait_for, lambda: page.goto(report.as_uri())):
            show()
            expect(page.locator("raylm-settings .legendtext")).to_have_text([MARKUP, "adamw"])
            assert (read_trace(page), read_trace(page, 3)) == ({0.01: 4, 0.1: 1}, {0.01: 2, 0.1: 3})
            assert page.evaluate("document.querySelector('.chart').layout.xaxis.type") == "log"
            page.locator("raylm-curves .chart").first.wait_for()
