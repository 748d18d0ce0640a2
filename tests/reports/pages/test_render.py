"""Pages show text as it was written, and allow only their own scripts."""

import base64
import hashlib
import re
from pathlib import Path

import pytest

from raylm.reports.pages.render import _create_environment, format_cell, read_chart_library, render_document
from tests.reports.pages.parsing import NASTY, Page

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("call", "count"),
    [
        ("facts({nasty: nasty})", 2),
        ("tiles({nasty: nasty})", 2),
        ("table([{nasty: nasty}])", 2),
        ("badge(nasty)", 1),
        ("tokens([(nasty, true), (nasty, false)])", 2),
        ("side_by_side(nasty, {nasty: nasty}, {nasty: nasty})", 5),
    ],
)
def test_text_of_users_is_shown_as_it_was_written(call: str, count: int) -> None:
    source = "{% import 'reports/pages/components.html.jinja' as parts %}{{ parts." + call + " }}"
    body = _create_environment().from_string(source).render(nasty=NASTY)
    page = Page(render_document(NASTY, body, is_served=False))
    assert page.text.count(NASTY) == count + 1
    assert (len(page.find("script")), page.find("img")) == (1, [])


def test_only_the_frame_of_a_page_turns_escaping_off() -> None:
    templates = [path for path in (ROOT / "raylm").rglob("*.html.jinja") if "|safe" in path.read_text()]
    assert sorted(path.relative_to(ROOT / "raylm").as_posix() for path in templates) == [
        "reports/pages/document.html.jinja",
        "reports/report.html.jinja",
    ]


@pytest.mark.parametrize("is_served", [False, True])
def test_the_policy_allows_the_scripts_of_the_page_and_no_other_host(is_served: bool) -> None:
    text = render_document(
        "t", "", scripts=["reports/pages/charts.js"], library=read_chart_library(), is_served=is_served
    )
    content = re.search(r'Content-Security-Policy" content="(.*?)"', text)
    assert content
    policy = {name: sources for name, *sources in map(str.split, content[1].replace("&#39;", "'").split("; "))}
    scripts = [part.partition(">")[2].partition("</script>")[0] for part in text.split("\n<script")[1:]]
    hashes = [f"'sha256-{base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()}'" for script in scripts]
    assert policy["script-src"] == hashes + ["'self'"] * is_served
    assert policy["default-src"] == ["'none'"]
    assert policy["connect-src"] == ["'self'" if is_served else "'none'"]
    assert "http" not in content[1]


@pytest.mark.parametrize(
    ("value", "text"), [(12345.6, "12,346"), (0.123456, "0.1235"), (2e-5, "2e-05"), (1156, "1,156"), (True, "true")]
)
def test_numbers_are_readable(value: float, text: str) -> None:
    assert format_cell(value) == text


def test_scripts_parse_html_in_one_place() -> None:
    """That's `fetchFragment`, which accepts only text/html."""
    parsers = r"innerHTML|outerHTML\s*[+=:]|insertAdjacentHTML|HTMLUnsafe|DOMParser|ContextualFragment|srcdoc"
    scripts = (Path(__file__).parents[3] / "raylm").rglob("*.js")
    assert [file.name for file in scripts for _ in re.findall(parsers, file.read_text())] == ["common.js"]
