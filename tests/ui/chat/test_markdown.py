"""Markdown in the chat's responses."""

from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from raylm.config.ui import UiConfig
from raylm.ui.app import create_app
from raylm.ui.chat.markdown import render_markdown
from tests.reports.pages.parsing import Page


def test_an_unfinished_code_block_is_already_code(tmp_path: Path) -> None:
    client = TestClient(create_app(UiConfig(folder=str(tmp_path))))
    response = client.post("/chat/markdown", json={"text": "**a**\nb\n```\n  x < *y*"})
    assert response.headers["content-type"].startswith("text/html")
    assert response.text.startswith("<p><strong>a</strong>\nb</p>\n<pre><code>  x &lt; *y*")


@pytest.mark.parametrize(
    "text",
    [
        "<script>alert(1)</script>",
        "a <button data-post=x>",
        "[a](JavaScript:alert(1))",
        "<javascript:alert(1)>",
        "![a](data:image/png;base64,cG5n)",
        "[a](#token=other)",
        "[1]: https://example.com",
    ],
)
def test_html_unsafe_links_and_definitions_stay_text(text: str) -> None:
    page = Page(render_markdown(text))
    assert page.tags == [("p", {})]
    assert page.text.strip() == text


@pytest.mark.parametrize("text", ["[a](https://example.com/a)", "![a](https://example.com/a)"])
def test_web_links_and_images_become_links(text: str) -> None:
    assert Page(render_markdown(text)).tags == [("p", {}), ("a", {"href": "https://example.com/a"})]


@pytest.mark.parametrize(
    "text", ["2*3*4 = 24", "5*$2*.5", "x**2 + (y)**2", "π**2 + 2**θ", r"\( x_1 \) \\ y", "an __init__ method"]
)
def test_arithmetic_and_code_keep_every_character(text: str) -> None:
    assert render_markdown(text) == f"<p>{text}</p>\n"
    assert render_markdown(f"**{text}**") == f"<p><strong>{text}</strong></p>\n"


@pytest.mark.parametrize(
    "text",
    ["+", "-", "#", ">", "42.", "a\n=", "&lt;", '{\n\n    "a": "**b** <i>"', 'Here:\n{\n  "a": [\n    1\n  ]\n}'],
)
def test_short_answers_and_json_are_shown_as_written(text: str) -> None:
    page = Page(render_markdown(text))
    assert (page.tags, page.text) == ([("p", {})], f"{text}\n")


def test_a_list_keeps_its_numbers() -> None:
    assert Page(render_markdown("1. a\n5. b")).find("li") == [{"value": "1"}, {"value": "5"}]
