"""From a file to a chat with the tuned model, with the commands that an operator would run: in Chromium on one machine,
and with the `openai` client on a cluster."""

import csv
import json
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import openai
import pytest
from playwright.sync_api import expect

from tests.ports import free_port
from tests.ray_start import head_node
from tests.ui.browser import click_point, open_page
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

SYSTEM = "you answer customers"
REPLY = "it arrives on friday"
WAIT_MS = 300_000


@contextmanager
def run_command(*arguments: str, environment: Mapping[str, str] | None = None) -> Iterator[dict[str, str]]:
    """Yields what a command of raylm prints as soon as it serves, and stops it afterward."""
    command = [sys.executable, "-m", "raylm.cli", *arguments, "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            assert process.stdout
            yield json.loads(process.stdout.readline())
        finally:
            process.terminate()


def write_tickets(path: Path) -> Path:
    with path.open("w", newline="") as file:
        rows = [[number, f"where is order <b>{number}</b>?", REPLY] for number in range(40)]
        csv.writer(file).writerows([["ticket_id", "customer_message", "agent_reply"], *rows])
    return path


def test_from_a_csv_file_to_a_chat_with_the_tuned_model(served_model_dir: Path, tmp_path: Path) -> None:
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
            page.get_by_label("Recipe").select_option("full")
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
            expect(page.locator("#headline")).to_contain_text("The evaluation loss went from")
            page.get_by_text("Sample completions").wait_for()
            click_point(page, 2)
            expect(page.get_by_role("dialog")).to_contain_text(re.compile(r"tickets\.csv:\d+"), timeout=WAIT_MS)
            expect(page.get_by_role("dialog").locator("mark").first).to_contain_text(REPLY)
            page.keyboard.press("Escape")
            page.locator("#headline").get_by_role("link", name="Chat").click()
            expect(page.locator("main pre").first).to_contain_text(f"raylm serve {runs}/support")
            with run_command("serve", str(runs / "support"), f"port={server_port}", "kv_cache_gib=0.1"):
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


def test_the_openai_client_trains_and_asks_a_model_on_a_cluster(served_model_dir: Path, tmp_path: Path) -> None:
    """The page starts Serve, and the server of the base model joins it before there is any run."""
    runs = tmp_path / "runs"
    port = free_port()
    with head_node(num_cpus=6) as head:
        address = [f"cluster_address={head.address}", f"port={port}"]
        ui_command = ["ui", str(runs), *address, f"token_file={tmp_path}/token", f"models={served_model_dir}"]
        serve_command = ["serve", str(served_model_dir), *address, f"adapters={runs}", "kv_cache_gib=0.1"]
        with (
            run_command(*ui_command, f"servers=http://127.0.0.1:{port}", environment=head.environment) as ui,
            run_command(*serve_command, environment=head.environment) as server,
        ):
            assert ui["url"] == f"{server['url']}/ui"
            client = openai.OpenAI(base_url=f"{ui['url']}/v1", api_key=(tmp_path / "token").read_text().strip())
            file = client.files.create(file=write_tickets(tmp_path / "tickets.csv"), purpose="fine-tune")
            options = {"columns": {"prompt": "customer_message", "response": "agent_reply"}, "learning_rate": 0.01}
            jobs = client.fine_tuning.jobs
            job = jobs.create(model=str(served_model_dir), training_file=file.id, extra_body=options)
            wait_until(
                lambda: jobs.retrieve(job.id).status not in ("queued", "running"),
                "the job has ended",
                timeout_s=900,
                interval_s=1,
            )
            job = jobs.retrieve(job.id)
            assert (job.status, job.error) == ("succeeded", None)

            def ask(model: str) -> str:
                messages = [{"role": "user", "content": "where is order <b>5</b>?"}]
                chunks = client.chat.completions.create(
                    model=model, messages=messages, temperature=0, max_tokens=20, stream=True
                )
                return "".join(chunk.choices[0].delta.content or "" for chunk in chunks)

            assert ask(job.fine_tuned_model).startswith(REPLY[:10])
            assert not ask(server["model"]).startswith(REPLY[:10])
