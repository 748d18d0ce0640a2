"""Which conversation the chat shows and continues. The models are stand-ins; test_view.py has real ones."""

import json
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from fastapi import FastAPI
from fastapi.responses import HTMLResponse
from playwright.sync_api import Page, Route, expect

from raylm.config.ui import UiConfig
from raylm.reports.pages.render import render, render_document
from raylm.ui.app import create_app
from raylm.ui.commands.process import RunCommand
from raylm.ui.commands.spec import CommandReport, CommandSpec, LoadedChat, ReplyRequest, read_export_time
from tests.ui.browser import open_page
from tests.ui.chat.support import run_in_thread
from tests.ui.commands.support import write_exported_run

pytestmark = pytest.mark.slow

BASE = "base (base)"


class InstantChat(RunCommand):
    """A chat that's ready at once, without a process. A run with the file `no-base` chats alone."""

    state = "ready"
    is_active = True
    report = CommandReport()

    def __init__(self, spec: CommandSpec) -> None:
        self.spec = spec
        self._export_time = read_export_time(spec.run)
        models = [spec.run_name] if (spec.run.path / "no-base").exists() else [spec.run_name, BASE]
        chat = LoadedChat(socket="", models=models, system=None, uses_gpu=False, takes_turns=False, base_problem="")
        self.report = CommandReport(chat=chat)

    def __del__(self) -> None:
        pass

    def stop(self) -> None:
        pass


def repeat(request: ReplyRequest) -> bytes:
    """Returns a reply with the model's name and the system and user messages that it got, or a call for `call`."""
    heard = [str(message["content"]) for message in request.messages if message["role"] != "assistant"]
    delta: dict[str, object] = {"content": f"{request.model} heard {', '.join(heard)}"}
    if heard[-1] == "call":
        delta = {"tool_calls": [{"index": 0, "id": "1", "function": {"name": "clock", "arguments": "{}"}}]}
    return f"data: {json.dumps({'choices': [{'delta': delta, 'finish_reason': 'stop'}]})}\n\n".encode()


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A web UI with the runs `a` and `b`."""

    async def relay_reply(socket: str, request: ReplyRequest) -> AsyncIterator[bytes]:
        yield repeat(request)

    monkeypatch.setattr("raylm.ui.commands.manager.RunCommand", InstantChat)
    monkeypatch.setattr("raylm.ui.chat.routes.relay_reply", relay_reply)
    for name in "ab":
        write_exported_run(tmp_path / name)
    with run_in_thread(create_app(UiConfig(folder=str(tmp_path)))) as url:
        yield url


def load(page: Page, url: str, run: str) -> None:
    page.goto(f"{url}/#/run?name={run}")
    page.get_by_role("button", name="Chat", exact=True).click()
    page.get_by_label("Message").wait_for()


def send(page: Page, text: str) -> None:
    page.get_by_label("Message").fill(text)
    page.get_by_role("button", name="Send", exact=True).click()
    page.get_by_role("button", name="Send", exact=True).wait_for()


def read_replies(page: Page) -> list[list[str]]:
    """Returns each side's replies."""
    logs = page.get_by_role("log").all()
    return [[text.strip() for text in log.locator(".chat-content").all_inner_texts()] for log in logs]


def test_a_conversation_is_back_when_its_run_is_loaded_again(url: str, tmp_path: Path) -> None:
    with open_page() as page:
        load(page, url, "a")
        send(page, "one")
        load(page, url, "b")
        assert read_replies(page) == [[], []]
        send(page, "other")
        load(page, url, "a")
        send(page, "two")
        assert read_replies(page) == [[f"{model} heard one", f"{model} heard one, two"] for model in ("a", BASE)]

        (tmp_path / "b/no-base").touch()
        load(page, url, "b")
        assert read_replies(page)[0] == ["b heard other"]
        assert page.get_by_label("Model", exact=True).locator("option").all_inner_texts() == ["b"]


def test_a_conversation_follows_its_model_to_either_side(url: str) -> None:
    with open_page() as page:
        load(page, url, "a")
        first, second = page.get_by_label("Model", exact=True), page.get_by_label("Second model")
        compare = page.get_by_role("button", name="Compare")
        page.get_by_label("Second system prompt").fill("Be brief.")
        send(page, "one")
        tuned, base = ["a heard one"], [f"{BASE} heard Be brief., one"]

        compare.click()
        first.select_option(BASE)
        assert read_replies(page) == [base]
        assert page.get_by_label("System prompt").input_value() == "Be brief."
        compare.click()
        assert read_replies(page) == [base, tuned]

        first.select_option("a")
        assert read_replies(page) == [tuned, []]
        page.get_by_label("Second system prompt").fill("Rhyme.")
        send(page, "two")
        tuned.append("a heard one, two")
        assert read_replies(page) == [tuned, ["a heard Rhyme., two"]]
        second.press("ArrowDown")
        expect(second).to_be_focused()
        assert read_replies(page) == [tuned, base]

        compare.click()
        page.get_by_role("button", name="New chat").click()
        compare.click()
        send(page, "three")
        assert read_replies(page) == [["a heard three"], [f"{BASE} heard Be brief., three"]]


def test_the_card_stays_with_the_conversation_when_another_tab_loads_a_model(url: str, tmp_path: Path) -> None:
    with open_page() as page:
        page.request.post(f"{url}/commands/chat/start?run=a")
        page.goto(f"{url}/#/chat")
        send(page, "one")
        card = page.locator("#command-chat")

        page.request.post(f"{url}/commands/chat/start?run=b")
        card.get_by_text("Another tab has loaded b.").wait_for()
        assert (card.get_by_role("link").inner_text(), card.locator(".badge").inner_text()) == ("a", "unloaded")
        assert read_replies(page)[0] == ["a heard one"]
        card.get_by_role("button", name="Load").click()
        card.get_by_text("ready").wait_for()
        send(page, "two")
        assert read_replies(page)[0] == ["a heard one", "a heard one, two"]

        os.utime(tmp_path / "a/export/config.json", (1, 1))
        page.request.post(f"{url}/commands/chat/start?run=a")
        card.get_by_text("Another tab has loaded the run's newer model.").wait_for()
        card.get_by_role("button", name="Reload").click()
        card.get_by_text("ready").wait_for()
        assert read_replies(page) == [[], []]


def test_a_servers_page_checks_the_sampling_settings_of_messages_and_tool_results() -> None:
    body = f"<main>{render('reports/pages/chat.html.jinja')}</main>"
    html = render_document("raylm", body, scripts=["reports/pages/chat.js"], is_served=True)
    requests = []

    def reply(route: Route) -> None:
        requests.append(route.request.post_data_json)
        route.fulfill(body=repeat(ReplyRequest.model_validate(requests[-1])))

    app = FastAPI()
    app.get("/")(lambda: HTMLResponse(html))
    app.get("/v1/models")(lambda: {"data": [{"id": "only"}]})
    with run_in_thread(app) as url, open_page() as page:
        page.route("**/v1/chat/completions", reply)
        page.goto(url)
        send(page, "call")
        page.get_by_label("Result of clock").fill("noon")
        page.get_by_label("Message").fill("unsent")
        sampling = page.get_by_role("button", name="Sampling")
        sampling.click()
        for label, invalid, valid in (("Top p", "0", "0.5"), ("Seed", "-1", "0")):
            page.get_by_label(label).fill(invalid)
            for button in ("Send", "Send result"):
                sampling.click()
                page.get_by_role("button", name=button, exact=True).click()
                expect(page.get_by_label(label)).to_be_focused()
            page.get_by_label(label).fill(valid)
        assert len(requests) == 1

        page.get_by_role("button", name="Send result").click()
        page.get_by_text("only heard call, noon").wait_for()
        assert (requests[-1]["top_p"], requests[-1]["seed"]) == (0.5, 0)
        page.get_by_role("button", name="Compare").click()
        assert read_replies(page) == [["", "only heard call, noon"], []]
