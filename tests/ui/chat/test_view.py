"""The view `#/chat`."""

import html
import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.responses import JSONResponse
from fastapi.testclient import TestClient

from raylm.config.ui import UiConfig
from raylm.ui.app import create_app
from tests.support.waiting import wait_until
from tests.ui.browser import open_page
from tests.ui.chat.support import ScriptedServer, make_cards, run_in_thread, write_run
from tests.ui.commands.support import write_exported_run

SYSTEM = "\"><script>alert('Be polite.')</script>"
MARKDOWN = "<b>a</b> ![b](https://example.com/b.png) [c](javascript:alert(1))\n```python\nx = 1\n```"


def read_choices(client: TestClient, **query: str) -> dict[str, Any]:
    page = client.get("/views/chat", params=query).text
    assert "<script>" not in page
    return json.loads(html.unescape(re.findall(r'data-choices="([^"]*)"', page)[0]))


def test_a_run_is_chosen_with_its_system_prompt_and_its_base_model(
    client: TestClient, second: ScriptedServer, tmp_path: Path
) -> None:
    write_run(tmp_path / "runs" / "polite", "org/large", system=SYSTEM)
    write_run(tmp_path / "runs" / "of-small", "org/small")
    trial = write_run(tmp_path / "runs" / "sweep" / "polite", "org/small", system="42")
    second.cards = make_cards("large", "org/large", "of-small", "polite") + make_cards("trial", str(trial / "export"))
    systems = {"small": None, "large": None, "large:polite": SYSTEM, "trial": "42"}
    models = [{"id": name, "system": system} for name, system in systems.items()]
    for run, tuned, base in (("polite", "large:polite", "large"), ("sweep/polite", "trial", "small")):
        compared = [{"id": name, "system": system} for name, system in (systems | {base: systems[tuned]}).items()]
        expected = {"models": models, "second_models": compared, "first": tuned, "second": base}
        assert read_choices(client, run=run) == {**expected, "is_comparing": False}
    expected = {"models": models, "second_models": models, "first": "large:polite", "second": "large"}
    assert read_choices(client, model="polite", second="large") == {**expected, "is_comparing": True}


def test_a_model_that_is_not_served_is_not_replaced(first: ScriptedServer, tmp_path: Path) -> None:
    run = write_run(tmp_path / "runs" / "sft", "org/small")
    client = TestClient(create_app(UiConfig(folder=str(run.parent), servers=(first.url,), read_only=True)))

    def show(**query: str) -> str:
        page = client.get("/views/chat", params=query).text
        assert "<chat-panel" not in page
        return page

    assert "model absent: no server has loaded it." in show(model="absent")
    assert f">raylm serve org/small adapters={run.parent}<" in show(run="sft")
    shutil.rmtree(run / "adapter")
    assert "sft has not exported a model yet" in show(run="sft")
    (run / "export").mkdir()
    (run / "export" / "config.json").touch()
    assert f">raylm serve {run}<" in show(run="sft")


def test_without_servers_a_read_only_view_has_the_commands(tmp_path: Path) -> None:
    page = TestClient(create_app(UiConfig(folder=str(tmp_path), read_only=True))).get("/views/chat").text
    assert f">raylm serve BASE adapters={tmp_path}<" in page
    assert f">raylm ui {tmp_path} servers=http://127.0.0.1:8000<" in page


def test_no_server_is_started_for_a_run_that_an_attached_one_has(
    client: TestClient, first: ScriptedServer, tmp_path: Path
) -> None:
    write_run(tmp_path / "runs" / "sft", "org/small")
    first.cards = make_cards("small", "org/small", "sft")
    assert client.post("/chat/load?run=sft").status_code == 200
    assert "Chat server" not in client.get("/views/chat?run=sft").text
    assert read_choices(client, run="sft")["first"] == "small:sft"


def test_chat_waits_for_an_attached_server_and_unload_keeps_the_conversation(
    client: TestClient, first: ScriptedServer, tmp_path: Path
) -> None:
    write_exported_run(tmp_path / "runs" / "a")
    first.responses["models"] = JSONResponse({"detail": "starting"}, 503)
    with client:
        client.post("/chat/load?run=a").raise_for_status()
        page = client.get("/views/chat?run=a").text
        assert "Chat server" not in page
        (load,) = re.findall(r'data-post="([^"]*)"', page)
        client.post(html.unescape(load)).raise_for_status()
        page = client.get("/views/chat?model=large").text
        assert "Chat server" in page
        assert "data-waiting" not in page
        client.post("/commands/serve/stop")
        assert '<div id="command-serve" hidden></div>' in client.get("/views/chat?model=large").text


def test_no_run_outside_of_the_folder_is_read(client: TestClient, first: ScriptedServer, tmp_path: Path) -> None:
    secret = write_run(tmp_path / "secret", "org/small", system="s3cret")
    (tmp_path / "runs" / "linked").symlink_to(secret)
    (tmp_path / "runs" / "file").mkdir()
    (tmp_path / "runs" / "file" / "config.yaml").symlink_to(secret / "config.yaml")
    names = ["../secret", str(secret), "linked", "file"]
    first.cards = make_cards("small", "org/small", *names) + make_cards("secret", str(secret / "export"))
    assert [client.get("/views/chat", params={"run": name}).status_code for name in names] == [404] * 4
    assert "s3cret" not in client.get("/views/chat").text


@pytest.mark.slow
def test_system_prompts_thinking_and_aborts_in_a_browser(app: FastAPI, first: ScriptedServer, tmp_path: Path) -> None:
    write_run(tmp_path / "runs" / "polite", "org/small", system=SYSTEM)
    write_run(tmp_path / "runs" / "brief", "org/small", system="Be brief.")
    first.cards = make_cards("small", "org/small", "brief", "polite")
    with run_in_thread(app) as url, open_page() as page:
        page.goto(f"{url}/#/chat?run=polite")
        model = page.get_by_label("Model", exact=True)
        system = page.get_by_label("System prompt", exact=True)
        message = page.get_by_label("Message")
        assert (model.input_value(), system.input_value()) == ("small:polite", SYSTEM)
        model.select_option("small:brief")
        assert system.input_value() == "Be brief."
        system.fill("Mine.")
        model.select_option("small:polite")
        assert system.input_value() == "Mine."

        def send(text: str) -> None:
            message.fill(text)
            page.get_by_role("button", name="Send").click()
            page.locator(".chat-content", has_text=text).last.wait_for()

        send("wait")
        page.locator("[aria-busy=true] .chat-content p").wait_for()  # rendered while it streams
        assert page.locator("details:not([open])").text_content() == "Thinking<i>Let me think.</i>"
        page.get_by_role("button", name="Stop").click()
        wait_until(lambda: first.num_disconnects == 1, "Stop aborts the request", timeout_s=60)
        page.locator("input[type=file]").set_input_files({"name": "a.png", "mimeType": "image/png", "buffer": b"png"})
        message.fill("look")
        message.press("Enter")
        page.locator("[aria-busy=false] .chat-content", has_text="An image.").wait_for()
        image = {"type": "image_url", "image_url": {"url": "data:image/png;base64,cG5n"}}
        contents = ["Mine.", "wait", "wait", [image, {"type": "text", "text": "look"}]]
        assert [each["content"] for each in first.bodies[-1]["messages"]] == contents
        assert set(first.bodies[-1]) == {"model", "messages", "stream"}
        send("break")
        assert "isn't responding" in page.get_by_role("alert").inner_text()

        page.get_by_role("button", name="Compare").click()
        assert page.get_by_label("Second model").input_value() == "small"
        assert page.get_by_label("Second system prompt").input_value() == SYSTEM
        send("wait")
        page.locator("[aria-busy=true] .chat-content", has_text="wait").nth(1).wait_for()
        assert {body["model"]: len(body["messages"]) for body in first.bodies[3:]} == {"small:polite": 8, "small": 2}
        page.get_by_role("link", name="Runs").click()
        wait_until(lambda: first.num_disconnects == 3, "leaving the view aborts both requests", timeout_s=60)

        first.responses["models"] = JSONResponse({"detail": "starting"}, 503)
        page.goto(f"{url}/#/chat?run=polite")
        page.get_by_text("The chat opens as soon as it responds.").wait_for()
        del first.responses["models"]
        message.fill(MARKDOWN)
        message.press("Enter")
        responses = page.locator("[aria-busy=false] .chat-content")
        assert responses.locator("pre code").text_content() == "x = 1\n"
        assert responses.get_by_role("link").get_attribute("target") == "_blank"
        assert responses.locator("img, b").count() == 0
        page.route("**/chat/markdown", lambda route: route.abort())
        send("**plain**")
        assert responses.nth(1).text_content() == "**plain**"
        assert first.bodies[-1]["messages"][-2] == {"role": "assistant", "content": MARKDOWN}
