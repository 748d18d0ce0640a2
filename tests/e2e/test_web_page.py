"""From a spreadsheet's CSV file to a chat with the tuned model, with only `raylm ui` and Chromium."""

import csv
import json
import re
import shutil
from pathlib import Path

import openai
import pytest
from playwright.sync_api import Page, expect

from tests.e2e.background import run_command
from tests.support.ports import free_port
from tests.ui.browser import click_point, open_page
from tests.ui.commands.support import find_workers, wait_for_exit

pytestmark = pytest.mark.slow

SYSTEM = "you answer customers"
REPLY = "it arrives on friday"
WAIT_MS = 300_000


def write_tickets(path: Path) -> Path:
    """Writes what Excel saves as "CSV UTF-8" in much of Europe: a byte order mark, semicolons and CRLF."""
    with path.open("w", newline="", encoding="utf-8-sig") as file:
        rows = [[number, f"where is order <b>{number}</b>?", REPLY] for number in range(40)]
        csv.writer(file, delimiter=";").writerows([["ticket_id", "customer_message", "agent_reply"], *rows])
    return path


def plant_code(run: Path, proof: Path) -> None:
    """Makes a run ask for its own model classes, which create the file `proof`."""
    (run / "export" / "evil.py").write_text(f"open({str(proof)!r}, 'w')")
    classes = {"auto_map": {"AutoConfig": "evil.Config", "AutoModelForCausalLM": "evil.Model"}}
    model_config = run / "export" / "config.json"
    model_config.write_text(json.dumps(json.loads(model_config.read_text()) | classes))
    settings = run / "config.yaml"
    settings.write_text(settings.read_text().replace(" trust_remote_code: false", " trust_remote_code: true"))


def click_and_wait(page: Page, button: str, command: str, state: str) -> None:
    page.locator("#headline").get_by_role("button", name=button).click()
    card = page.locator(f"#command-{command}")
    expect(card.get_by_role("progressbar")).to_be_visible(timeout=WAIT_MS)
    expect(card.locator(".badge")).to_have_text(re.compile(f"{state}|failed"), timeout=WAIT_MS)
    assert card.locator(".badge").inner_text() == state, card.text_content()


def test_from_a_csv_file_to_a_chat_with_the_tuned_model(served_model_dir: Path, tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    ui_command = ["ui", str(runs), f"port={free_port()}", f"token_file={tmp_path}/token"]
    ui_command += [f"models={served_model_dir}"]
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
            expect(page.locator("#headline")).to_contain_text("validation loss")
            page.get_by_text("before and after training").wait_for()
            expect(page.locator("#headline")).to_contain_text(f"raylm serve {runs / 'support'}")
            page.get_by_role("button", name="Show their text").click()
            expect(page.locator(".outliers mark").first).to_contain_text(REPLY, timeout=WAIT_MS)
            click_point(page, 2)
            expect(page.get_by_role("dialog")).to_contain_text(re.compile(r"tickets\.csv:\d+"), timeout=WAIT_MS)
            expect(page.get_by_role("dialog").locator("mark").first).to_contain_text(REPLY)
            page.keyboard.press("Escape")

            shutil.rmtree(runs / "support" / "export")  # like a stopped run, it now has only checkpoints
            click_and_wait(page, "Export", "export", "done")
            plant_code(runs / "support", tmp_path / "proof")
            click_and_wait(page, "Evaluate", "evaluate", "done")
            page.get_by_text("Answers at step").wait_for()
            page.get_by_role("link", name="Evaluation results").click()
            page.get_by_text("perplexity").first.wait_for()
            page.go_back()

            click_and_wait(page, "Chat", "chat", "ready")
            expect(page.get_by_label("Second model")).to_have_value("tiny-llama (base)", timeout=WAIT_MS)
            expect(page.get_by_label("System prompt", exact=True)).to_have_value(SYSTEM)
            page.get_by_role("button", name="Sampling").click()
            page.get_by_label("Temperature").fill("0")
            page.get_by_label("Max tokens").fill("30")
            page.get_by_label("Message").fill("where is order <b>77</b>?")
            page.get_by_role("button", name="Send").click()
            expect(page.locator(".chat-response[aria-busy=false]")).to_have_count(2, timeout=WAIT_MS)
            expect(page.get_by_role("alert")).to_have_count(0)
            tuned, base = page.get_by_role("log").all_inner_texts()
            assert "<b>77</b>" in tuned
            assert REPLY in tuned
            assert REPLY not in base
            client = openai.OpenAI(base_url=f"{ui['url']}/v1", api_key=token)
            (job,) = client.fine_tuning.jobs.list()
            assert job.fine_tuned_model == "support"

            assert not (tmp_path / "proof").exists()
            (worker,) = find_workers(runs)
            processes = [worker, *worker.children(recursive=True)]
            page.goto("about:blank")
            worker.parent().kill()
            wait_for_exit(processes)
