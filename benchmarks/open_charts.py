"""Measures the seconds until Chromium shows all charts of a run with 100,000 steps.

The peer is Plotly's own page with every point of the same six charts. Each round has a new browser and a new
`raylm ui`, so nothing is cached. The page loads Plotly once, so a click in its list of runs is faster than a
first visit. The results are medians. Needs Chromium (CONTRIBUTING.md).

    python benchmarks/open_charts.py
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import numpy as np
from playwright.sync_api import Page
from plotly.subplots import make_subplots

sys.path.insert(0, str(Path(__file__).parents[1]))

import raylm
from raylm.runs.metrics import MetricsWriter
from raylm.runs.reports.curves import read_series
from raylm.runs.reports.run_report import write_run_report
from tests.ports import free_port
from tests.ui.browser import open_page
from tests.ui.folders import write_run

CHARTED = ("loss", "accuracy", "grad_norm", "learning_rate", "tokens_per_second", "kl")
OTHERS = ("epoch", "tokens", "loss_tokens", "flops", "mfu", "step_s", "data_wait_s")


def write_long_run(folder: Path, num_steps: int) -> Path:
    """Writes a run whose lines have as many metrics as real ones."""
    run = write_run(folder / "long", [])
    names = [f"train/{name}" for name in (*CHARTED, *OTHERS)]
    metrics = MetricsWriter(run, start_step=0)
    for step, values in enumerate(np.random.default_rng(0).lognormal(0, 0.1, (num_steps, len(names))).tolist(), 1):
        metrics.write(step, dict(zip(names, values, strict=True)))
    metrics.close()
    return run


def write_all_points(run: Path) -> Path:
    """Writes Plotly's page with a line for each metric."""
    series = read_series(run)
    figure = make_subplots(rows=2, cols=3)
    for number, name in enumerate(CHARTED):
        metric = series[f"train/{name}"]
        figure.add_scatter(x=metric.steps, y=metric.values, mode="lines", row=1 + number // 3, col=1 + number % 3)
    figure.write_html(run.parent / "all-points.html")
    return run.parent / "all-points.html"


def measure_visit_s(url: str, token: str = "") -> float:
    """Returns the seconds from the first request of a new browser until all lines are painted."""
    with open_page() as page:
        if token:
            page.add_init_script(f"localStorage.setItem('raylm.token:/', '{token}')")
        started = time.perf_counter()
        page.goto(url, wait_until="commit")
        wait_for_charts(page)
        return time.perf_counter() - started


def measure_click_s(login_url: str) -> float:
    """Returns the seconds from a click in the list of runs until all lines are painted."""
    with open_page() as page:
        page.goto(login_url)
        page.wait_for_function("() => window.Plotly && document.querySelector('#runs a')")
        started = time.perf_counter()
        page.get_by_role("link", name="long").click()
        wait_for_charts(page)
        return time.perf_counter() - started


def wait_for_charts(page: Page) -> None:
    """Waits until all lines are painted."""
    page.wait_for_function(f"() => document.querySelectorAll('.scatterlayer:has(path)').length >= {len(CHARTED)}")
    page.evaluate("() => new Promise(done => requestAnimationFrame(() => setTimeout(done)))")


def main() -> None:
    """Prints one JSON object."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    rounds: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as folder:
        run = write_long_run(Path(folder), options.steps)
        files = {"Plotly, all points": write_all_points(run), "report.html": write_run_report(run)}
        for _ in range(options.rounds):
            for name, file in files.items():
                rounds[name].append(measure_visit_s(file.as_uri()))
            with raylm.serve_ui(folder, {"port": free_port()}) as ui:
                rounds["raylm ui, first visit"].append(measure_visit_s(f"{ui.url}/#/run?name=long", ui.token))
            with raylm.serve_ui(folder, {"port": free_port()}) as ui:
                rounds["raylm ui, click in the list"].append(measure_click_s(ui.login_url))
    peer_s = statistics.median(rounds["Plotly, all points"])
    result = {
        name: {
            "seconds": statistics.median(seconds),
            "slowest round, s": max(seconds),
            "speed / that of Plotly with all points": peer_s / statistics.median(seconds),
        }
        for name, seconds in rounds.items()
    }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
