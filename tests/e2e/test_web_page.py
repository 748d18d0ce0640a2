"""From a file to a chat with the tuned model, with `raylm ui` and Chromium."""

import csv
import re
from pathlib import Path

import openai
import pytest
from playwright.sync_api import expect

from tests.e2e.background import run_command
from tests.ports import free_port
from tests.serving.servers import replica_process
from tests.ui.browser import click_point, open_page
from tests.vllm_programs import VllmPrograms

pytestmark = pytest.mark.slow

SYSTEM = "you answer customers"
REPLY = "it arrives on friday"
WAIT_MS = 300_000


def write_tickets(path: Path) -> Path:
    with path.open("w", newline="") as file:
        rows = [[number, f"where is order <b>{number}</b>?", REPLY] for number in range(40)]
        csv.writer(file).writerows([["ticket_id", "customer_message", "agent_reply"], *rows])
    return path


def test_from_a_csv_file_to_a_chat_with_the_tuned_model(
    vllm: VllmPrograms, served_model_dir: Path, tmp_path: Path
) -> None:
    runs = tmp_path / "runs"
    server_port = free_port()
    ui_command = ["ui", str(runs), f"port={free_port()}", f"token_file={tmp_path}/token"]
    ui_command += [f"models={served_model_dir}", f"servers=http://127.0.0.1:{server_port}"]
    with open_page() as page:
        with run_command(*ui_command) as ui:
            token = (tmp_path / "token").read_text().strip()
            page.goto(f"{ui['url']}/#token={token}")
            page.get_by_role("link", name="New run").click()
            page.get_by_label("Upload a CSV").set_input_files(write_tickets(tmp_path / "tickets.csv"))
            page.get_by_label("Role of customer_message").select_option("prompt")
            page.get_by_label("Role of agent_reply").select_option("response")
            page.get_by_label("System prompt").fill(SYSTEM)
            page.get_by_label("Run name").fill("support")
            page.get_by_label("Method").select_option("full")
            page.get_by_label("Epochs").fill("3")
            page.get_by_label("Learning rate").fill("0.003")
            expect(page.locator(".yaml")).to_contain_text("learning_rate: 0.003", timeout=WAIT_MS)
            expect(page.locator(".tokens mark").first).to_contain_text(REPLY)
            expect(page.locator(".tokens").first).to_contain_text("where is order <b>0</b>?")
            expect(page.locator("[data-part=plan]")).to_contain_text("fits", timeout=WAIT_MS)
            page.get_by_role("button", name="Start").click()
            page.get_by_role("button", name="Stop").wait_for()
        expect(page.get_by_text("This page is not up to date")).to_be_visible(timeout=WAIT_MS)
        with run_command(*ui_command) as ui:  # the run has continued without a server
            expect(page.locator("#headline .badge")).to_have_text(re.compile("done|failed"), timeout=WAIT_MS)
            expect(page.locator("#headline")).to_contain_text("evaluation loss")
            page.get_by_text("Sample completions").wait_for()
            click_point(page, 2)
            expect(page.get_by_role("dialog")).to_contain_text(re.compile(r"tickets\.csv:\d+"), timeout=WAIT_MS)
            expect(page.get_by_role("dialog").locator("mark").first).to_contain_text(REPLY)
            page.keyboard.press("Escape")
            page.locator("#headline").get_by_role("link", name="Chat").click()
            expect(page.locator("main pre").first).to_contain_text(f"raylm serve {runs}/support")
            with replica_process(vllm, [f"model={runs}/support", "kv_cache_gib=0.1"], tmp_path, port=server_port):
                page.reload()
                expect(page.get_by_label("System prompt")).to_have_value(SYSTEM)
                page.get_by_role("button", name="Sampling").click()
                page.get_by_label("Temperature").fill("0")
                page.get_by_label("Message").fill("where is order <b>77</b>?")
                page.get_by_role("button", name="Send").click()
                expect(page.get_by_role("log")).to_contain_text(REPLY, timeout=WAIT_MS)
                expect(page.get_by_role("log")).to_contain_text("<b>77</b>")
                client = openai.OpenAI(base_url=f"{ui['url']}/v1", api_key=token)
                (job,) = client.fine_tuning.jobs.list()
                messages = [
                    {"role": "system", "content": SYSTEM},
                    {"role": "user", "content": "where is order <b>5</b>?"},
                ]
                response = client.chat.completions.create(model=job.fine_tuned_model, messages=messages, temperature=0)
                assert response.choices[0].message.content.strip() == REPLY
