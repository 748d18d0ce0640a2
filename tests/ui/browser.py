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
