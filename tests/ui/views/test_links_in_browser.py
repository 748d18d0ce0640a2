"""A walk from a sweep to its winner, that run's evaluation and a comparison, on a phone."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from playwright.sync_api import Locator, expect

from raylm.config.ui import UiConfig
from raylm.tuning.trials import write_trial
from raylm.ui.app import create_app
from tests.ui.browser import open_page
from tests.ui.chat.support import run_in_thread
from tests.ui.views.support import write_evaluation, write_sweep, write_validated_run

WIDTH = 390
LONG_NAME = "tickets_" * 10


def is_within_width(element: Locator) -> bool:
    box = element.bounding_box()
    return box is not None and box["x"] + box["width"] <= WIDTH


@pytest.mark.slow
def test_pages_lead_to_the_result_on_a_phone(tmp_path: Path) -> None:
    write_sweep(tmp_path / "rates", [2.0, 1.0, 3.0])
    write_evaluation(tmp_path / "rates/trials/0001", tmp_path / "evals")
    write_validated_run(tmp_path / "plain", 1.5)
    write_validated_run(tmp_path / LONG_NAME, 0.5, score_name="eval/loss@feb")
    with run_in_thread(create_app(UiConfig(folder=str(tmp_path)))) as url, open_page(width=WIDTH) as page:
        page.set_default_timeout(30_000)
        page.goto(url)
        assert is_within_width(page.get_by_role("cell", name="validation loss 0.5"))
        page.get_by_role("link", name="rates", exact=True).click()
        page.locator("#ranking").get_by_role("button", name="Chat").wait_for()
        page.locator("#ranking").get_by_role("link", name="2", exact=True).click()
        page.get_by_text("This trial has no model").wait_for()
        page.get_by_role("link", name="trial 1").click()

        page.get_by_text("may only have learned the format").wait_for()
        page.get_by_role("link", name="See more in the evaluation's report").click()
        page.get_by_role("heading", name="Evaluation of tuned").wait_for()
        assert is_within_width(page.locator("[data-label=tuned]").first)
        confusions = page.locator(".breakdown details").first
        confusions.locator("summary").click()
        assert confusions.inner_text().count("(4)") == 4
        assert is_within_width(confusions)
        page.get_by_role("link", name="tuned").click()
        page.get_by_role("link", name="rates", exact=True).click()
        page.get_by_text(f"raylm serve {tmp_path / 'rates'}").first.wait_for()

        page.get_by_role("link", name="Runs").click()
        for name in (LONG_NAME, "plain", "rates/trials/0001"):
            page.get_by_label(f"Select {name}").check()
        page.get_by_role("button", name="Compare").click()
        _, other_data, winner = (page.locator(".result").nth(number) for number in range(3))
        winner.get_by_role("link", name="Evaluation results").wait_for()
        expect(winner).to_contain_text("Not ranked: it may be guessing")
        expect(page.locator(".result h2:has(.badge)")).to_have_count(0)
        expect(other_data).to_contain_text("different validation set")
        assert is_within_width(winner)
        assert is_within_width(page.locator(".differences td").last)


@pytest.mark.slow
@pytest.mark.parametrize("width", [1280, WIDTH])
def test_pages_show_the_current_and_unflattering_result(tmp_path: Path, width: int) -> None:
    for name, loss, num_right in (("low-loss", 1.0, 68), ("accurate", 3.0, 88)):
        write_evaluation(write_validated_run(tmp_path / name, loss), tmp_path / f"evals-{name}", num_right=num_right)
    for number in range(9):
        write_validated_run(tmp_path / f"run-{number}", 2.0)
    *_, leader = write_sweep(tmp_path / "rates", [2.0, 1.0])
    write_trial(tmp_path / "rates", replace(leader, state="unfinished"))
    with run_in_thread(create_app(UiConfig(folder=str(tmp_path)))) as url, open_page(width=width) as page:
        page.goto(url)
        for name in ("low-loss", "accurate", *(f"run-{number}" for number in range(8))):
            page.get_by_label(f"Select {name}").check()
        expect(page.get_by_label("Select run-8")).to_be_disabled()
        page.get_by_role("button", name="Compare").click()
        page.get_by_text("worse answers than accurate").wait_for()
        expect(page.locator(".result h2:has(.badge)")).to_have_text("accurate best answers")
        page.screenshot(path=tmp_path / "compare.png")
        page.go_back()
        expect(page.get_by_label("Select accurate")).to_be_checked()

        page.get_by_role("link", name="accurate", exact=True).click()
        page.get_by_text("88.0%").first.wait_for()
        write_evaluation(tmp_path / "accurate", tmp_path / "evals-corrected", num_right=99, version="corrected")
        page.get_by_text("1 mistake in 100 answers").wait_for()
        expect(page.locator("#headline")).to_contain_text("99.0%")
        expect(page.locator("#details article")).to_have_count(1)
        page.screenshot(path=tmp_path / "run.png", full_page=True)

        shutil.rmtree(tmp_path / "low-loss")
        write_validated_run(tmp_path / "low-loss", 1.0)
        page.get_by_role("link", name="Runs").click()
        page.get_by_text("tuned has been replaced by another run").wait_for()
        expect(page.get_by_text("sweep winner")).to_have_count(0)
        page.screenshot(path=tmp_path / "runs.png", full_page=True)
        page.get_by_role("link", name="rates", exact=True).click()
        page.get_by_text("raylm sweep --resume").wait_for()
        page.screenshot(path=tmp_path / "sweep.png")
