"""The view `#/chat`."""

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fastapi.testclient import TestClient
from playwright.sync_api import Page
from transformers import AutoModelForCausalLM, AutoTokenizer

from raylm.config.ui import UiConfig
from raylm.data.templates.resolve import load_chat_template
from raylm.models.files.export_record import find_record
from raylm.models.template_defaults import set_default_system
from raylm.runs.events import read_start_time
from raylm.ui.app import create_app
from tests.support.tiny_model import build_thinking_model, build_tiny_model, memorize, set_default_sampling
from tests.support.waiting import wait_until
from tests.ui.browser import open_page
from tests.ui.chat.support import run_in_thread
from tests.ui.commands.support import find_workers, write_exported_run
from tests.ui.folders import write_run

SYSTEM = '"><script>alert(1)</script>'
MARKDOWN = "<b>a</b> ![b](https://a.example)\n```\nx = 1\n```"
INDENTED = "**plain**\n  x"


def test_only_runs_in_the_folder_that_have_a_model_are_offered(tmp_path: Path) -> None:
    folder = write_exported_run(tmp_path / "runs" / "done").parent
    write_run(folder / "early", [1.0])
    secret = write_exported_run(tmp_path / "secret")
    (folder / "linked").symlink_to(secret)
    client = TestClient(create_app(UiConfig(folder=str(folder))))
    assert re.findall(r'data-post="([^"]*)"', client.get("/views/chat").text) == ["commands/chat/start?run=done"]
    assert "early has not exported" in client.get("/views/chat?run=early").text
    for name in ("../secret", str(secret), "linked"):
        assert client.get("/views/chat", params={"run": name}).status_code == 404


def test_a_request_only_has_sampling_settings_and_a_loaded_model(tmp_path: Path) -> None:
    client = TestClient(create_app(UiConfig(folder=str(tmp_path))))
    request = {"model": "a", "messages": [{"role": "user", "content": "hello"}]}
    assert client.post("/chat/reply", json=request).status_code == 404
    for field, value in {"template": "a.yaml", "trust_remote_code": True, "temperature": -1}.items():
        response = client.post("/chat/reply", json={**request, field: value})
        assert (response.status_code, field in response.text) == (400, True)


def write_models(folder: Path) -> None:
    """Writes `runs/tuned` and its base. Told to wait, the run thinks forever and the base answers forever."""
    base = build_thinking_model(folder / "base", hidden_size=128, max_position_embeddings=2**20)
    export = shutil.copytree(base, write_run(folder / "runs/tuned", [1.0], {"model.path": str(base)}) / "export")
    tokenizer = AutoTokenizer.from_pretrained(base)
    prompt = f"<|im_start|>system\n{SYSTEM}<|im_end|>\n<|im_start|>user\n{{}}<|im_end|>\n<|im_start|>assistant\n"
    for path, greeting, opening in ((base, INDENTED, ""), (export, MARKDOWN, "<think>")):
        model = AutoModelForCausalLM.from_pretrained(path)
        replies = {prompt.format("hi"): f"{greeting}<|im_end|>", prompt.format("wait"): opening + "Z" * 50}
        memorize(model, tokenizer, replies)
        model.save_pretrained(path)
    (set_default_sampling(export) / "chat_template.jinja").write_text(
        set_default_system(tokenizer.chat_template, SYSTEM)
    )
    replace(find_record(export), system=SYSTEM, started=read_start_time(export.parent)).write(export)


def send(page: Page, text: str) -> list[Any]:
    """Sends a message, and returns the contents of the messages that the run gets."""
    page.get_by_label("Message").fill(text)
    with page.expect_request("**/chat/reply?*") as sent:
        page.get_by_role("button", name="Send").click()
    return [message["content"] for message in sent.value.post_data_json["messages"]]


def start_endless_replies(page: Page) -> None:
    page.get_by_role("button", name="New chat").click()
    send(page, "wait")
    page.locator("[aria-busy=true] details", has_text="ZZZ").wait_for()
    page.locator("[aria-busy=true] .chat-content p", has_text="ZZZ").wait_for()


@pytest.mark.slow
def test_two_models_stream_side_by_side_and_stop_in_a_browser(tmp_path: Path) -> None:
    write_models(tmp_path)
    with run_in_thread(create_app(UiConfig(folder=str(tmp_path / "runs")))) as url, open_page() as page:
        page.goto(f"{url}/#/chat")
        page.get_by_role("button", name="Load").click()
        assert page.get_by_label("Second model").input_value() == "base (base)"
        assert page.get_by_label("Second system prompt").input_value() == SYSTEM
        (worker,) = find_workers(tmp_path)
        assert worker.net_connections("inet") == []

        start_endless_replies(page)
        page.get_by_role("button", name="Stop").click()
        page.get_by_text("Stopped.").nth(1).wait_for()
        wait_until(lambda: worker.cpu_percent(0.5) == 0, "Stop ends both replies")
        start_endless_replies(page)
        page.get_by_role("link", name="Runs").click()
        page.get_by_role("heading", name="Runs").first.wait_for()

        page.go_back()
        page.locator(".chat-response[aria-busy=true]").nth(1).wait_for()
        assert page.get_by_text("Stopped.").count() == 0
        assert page.locator(".chat-prompt").all_inner_texts() == ["wait", "wait"]
        page.get_by_role("button", name="New chat").click()
        send(page, "hi")
        responses = page.locator("[aria-busy=false] .chat-content")
        assert responses.locator("pre code").text_content() == "x = 1\n"
        assert responses.locator("strong").text_content() == "plain"
        assert responses.get_by_role("link").get_attribute("target") == "_blank"
        assert responses.locator("img, b").count() == 0
        assert responses.nth(1).inner_text().strip() == "plain\n  x"

        for _ in range(2):
            page.get_by_role("button", name="Compare").click()
        assert responses.count() == 2
        page.get_by_label("Model", exact=True).select_option("base (base)")
        assert responses.locator("strong").count() == responses.count() == 1
        page.route("**/chat/reply?*", lambda route: route.abort())
        assert send(page, "unheard") == [SYSTEM, "hi", INDENTED, "unheard"]
        page.get_by_role("button", name="Send").wait_for()
        page.unroute("**/chat/reply?*")
        page.get_by_label("Model", exact=True).select_option("tuned")
        request = {"model": "base (base)", "messages": [{"role": "user", "content": "hi"}]}
        assert page.request.post(f"{url}/chat/reply?key=of-another-run", data=request).status == 404

        page.get_by_label("System prompt", exact=True).fill("Mine.")
        page.locator("input[type=file]").set_input_files({"name": "a.png", "mimeType": "image/png", "buffer": b"png"})
        image = {"type": "image_url", "image_url": {"url": "data:image/png;base64,cG5n"}}
        assert send(page, "look") == ["Mine.", "hi", MARKDOWN, [image, {"type": "text", "text": "look"}]]
        page.get_by_role("alert").filter(has_text="data:image/png").nth(1).wait_for()

        page.reload()
        page.route("**/chat/markdown", lambda route: route.abort())
        page.get_by_role("button", name="Sampling").click()
        page.get_by_label("Max tokens").fill("16")
        send(page, "hi")
        assert responses.nth(1).text_content() == INDENTED
        assert page.get_by_text("Cut off").count() == 1
        page.unroute("**/chat/markdown")

        page.reload()
        start_endless_replies(page)
        page.request.post(f"{url}/commands/chat/stop")  # as from another tab, which keeps this one's conversation
        page.get_by_text("No model is loaded.").wait_for()
        page.get_by_text("closed before the response finished").nth(1).wait_for()
        assert find_workers(tmp_path) == []


@pytest.mark.slow
def test_a_call_is_shown_and_its_result_is_typed_in_a_browser(tmp_path: Path) -> None:
    tools = [{"type": "function", "function": {"name": "weather"}}]
    function = {"name": "weather", "arguments": {"place": "<b>Oslo</b>"}}
    base = build_tiny_model(tmp_path / "base", hidden_size=128, max_position_embeddings=2048)
    export = shutil.copytree(base, write_run(tmp_path / "runs/tuned", [1.0], {"model.path": str(base)}) / "export")
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.chat_template = load_chat_template("qwen2_5_1m", tokenizer, "tiny", {}).export(None)
    messages = [
        {"role": "user", "content": "Rain?"},
        {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": function}]},
        {"role": "tool", "content": "<i>wet</i>"},
    ]
    first, second = (
        tokenizer.apply_chat_template(messages[:end], tools, add_generation_prompt=True, tokenize=False)
        for end in (1, 3)
    )
    model = AutoModelForCausalLM.from_pretrained(base)
    call = f"<tool_call>\n{json.dumps(function)}\n</tool_call>"
    memorize(model, tokenizer, {first: f"{call}<|im_end|>", second: "Yes.<|im_end|>"})
    model.save_pretrained(export)
    tokenizer.save_pretrained(set_default_sampling(export))
    started = read_start_time(export.parent)
    replace(find_record(export), tools=tuple(tools), template_setting="qwen2_5_1m", started=started).write(export)

    with run_in_thread(create_app(UiConfig(folder=str(tmp_path / "runs")))) as url, open_page() as page:
        page.goto(f"{url}/#/chat")
        page.get_by_role("button", name="Load").click()
        page.get_by_role("button", name="Compare").click()
        page.get_by_role("button", name="Tools: on").click()
        assert json.loads(page.get_by_label("Tools, as").input_value()) == tools
        send(page, "Rain?")
        assert page.locator(".chat-calls pre").text_content() == 'weather({"place": "<b>Oslo</b>"})'
        assert page.locator(".chat-content").text_content() == ""
        result = page.get_by_label("Result of weather")
        result.fill("<i>wet</i>")
        with page.expect_request("**/chat/reply?*") as sent:
            result.press("Enter")
        _, reply, answer = sent.value.post_data_json["messages"]
        assert answer == {"role": "tool", "tool_call_id": reply["tool_calls"][0]["id"], "content": "<i>wet</i>"}
        assert page.locator("[aria-busy=false] .chat-content").nth(1).inner_text().strip() == "Yes."
        page.get_by_role("button", name="Send result").wait_for(state="detached")
        assert page.locator(".chat-log :is(b, i)").count() == 0

        page.get_by_label("Tools, as").fill("{}")
        page.get_by_label("Message").fill("Again?")
        page.get_by_role("button", name="Send").click()
        assert "aren't a JSON list" in page.get_by_role("alert").inner_text()
        assert page.get_by_label("Message").input_value() == "Again?"
