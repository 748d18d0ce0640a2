"""Headless Chromium for the tests of the web pages."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from playwright.sync_api import Page, sync_playwright

_INSTALL = (
    "This test needs Chromium. Install it (`apt-get install chromium`, or `playwright install --with-deps chromium`), "
    "or set RAYLM_CHROMIUM to its path."
)
_OFFLINE = ["--disable-background-networking", "--disable-component-update", "--disable-quic", "--disable-sync"]


@contextmanager
def open_page(*, width: int = 1280, is_dark: bool = False) -> Iterator[Page]:
    """Yields an empty page. Skips the test without a browser. Fails it if a script raises an error, or if the page
    violates its content security policy."""
    with sync_playwright() as playwright:
        names = (os.environ.get("RAYLM_CHROMIUM", ""), "chromium", "chromium-browser", "google-chrome")
        path = next(filter(None, map(shutil.which, (*names, playwright.chromium.executable_path))), None)
        if path is None:
            pytest.skip(_INSTALL)
        browser = playwright.chromium.launch(executable_path=path, args=_OFFLINE)
        page = browser.new_page(viewport={"width": width, "height": 860}, color_scheme="dark" if is_dark else "light")
        page.set_default_timeout(120_000)
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda line: errors.append(line.text) if "Content Security Policy" in line.text else None)
        yield page
        browser.close()
    assert errors == []


def locate_point(page: Page, step: int, *, trace: int = 0) -> tuple[float, float]:
    """Returns the position on the screen of a step in the first chart."""
    page.locator(".chart").first.scroll_into_view_if_needed()
    script = """([step, number]) => {
        const chart = document.querySelector(".chart")
        const {xaxis, yaxis} = chart._fullLayout ?? {}
        const {left, top, width} = chart.getBoundingClientRect()
        if (!xaxis || Math.abs(chart._fullLayout.width - width) > 1) return null  // not drawn or resized yet
        const {x, y} = chart.data[number]
        return [left + xaxis._offset + xaxis.d2p(step), top + yaxis._offset + yaxis.d2p(y[x.indexOf(step)])]
    }"""
    x, y = page.wait_for_function(script, arg=[step, trace]).json_value()
    return x, y


def click_point(page: Page, step: int) -> None:
    """Points at a step of the first line, and clicks as soon as its label appears."""
    page.mouse.move(*locate_point(page, step))
    page.locator(".hovertext", has_text=f"step {step:,}:").wait_for()
    page.mouse.down()
    page.mouse.up()
