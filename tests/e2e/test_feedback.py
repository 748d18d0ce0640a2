"""The loop of docs/feedback.md: a server records, a scripted user rates, and SmolLM2 learns from it, twice.

Needs the Hugging Face hub. tests/serving/test_consent.py and tests/data/test_recorded.py test the parts.
"""

import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.ports import free_port
from tests.serving.servers import PLAIN
from tests.waiting import wait_until

ROOT = Path(__file__).parents[2]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000)]


class OtherUser(threading.Thread):
    """Asks the newest model again and again, and records each answer that is not complete."""

    def __init__(self, url: str) -> None:
        super().__init__(daemon=True)
        self.url, self.model, self.answers, self.problems, self.ends = url, "smol", 0, list[str](), threading.Event()

    def run(self) -> None:
        while not self.ends.wait(5):
            question = {"role": "user", "content": "hello"}
            body = {"model": self.model, "messages": [question], "max_tokens": 2, "store": False}
            try:
                answer = httpx.post(f"{self.url}/v1/chat/completions", json=body, timeout=300, **PLAIN)
                self.problems += [] if answer.status_code == 200 else [answer.text]
            except httpx.HTTPError as error:
                self.problems.append(repr(error))
            self.answers += 1


def run(folder: Path, *command: str) -> str:
    """Runs a command of the page. Returns its output."""
    done = subprocess.run([sys.executable, *command], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A server that records, and serves the adapters in a folder. It downloads the model if necessary."""
    monkeypatch.delenv("HF_HUB_OFFLINE")
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    (tmp_path / "adapters").mkdir()
    port = free_port()
    settings = ["name=smol", "record=traffic", "adapters=adapters", "max_adapter_rank=16", "max_model_len=512"]
    command = [sys.executable, "-m", "raylm.cli", "serve", MODEL, f"port={port}", *settings]
    log = tmp_path / "serve.log"
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=tmp_path, stdout=output, stderr=output)
    try:
        wait_until(lambda: "is served at" in log.read_text() or process.poll() is not None, "it serves", timeout_s=900)
        assert process.poll() is None, log.read_text()
        yield f"http://127.0.0.1:{port}"
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(timeout=120)


def test_a_model_learns_from_the_users_of_its_server(server: str, tmp_path: Path) -> None:
    """Each model gets 100 questions that it was not trained on. It samples its answers, so the share that is accepted
    has a standard deviation of about 0.05 around 0.1 before a training, and around 0.7 after it."""

    def ask(model: str, group: str) -> float:
        return float(run(tmp_path, "examples/alignment/user.py", model, group, server).split()[-1].rstrip("%")) / 100

    other = OtherUser(server)
    other.start()
    accepted: list[float] = []
    model = "smol"
    for group in ("first", "second"):
        accepted.append(ask(model, group))
        run(tmp_path, "-m", "raylm.cli", "train", "examples/alignment/feedback.yaml", f"run.dir=runs/{group}")
        shutil.copytree(tmp_path / "runs" / group / "adapter", tmp_path / "adapters/.new")
        os.rename(tmp_path / "adapters/.new", tmp_path / "adapters" / group)
        model = other.model = f"smol:{group}"
    accepted.append(ask(model, "new"))
    other.ends.set()
    other.join()
    print(f"accepted: {accepted}, answers to the other user: {other.answers}")
    assert other.answers > 20
    assert other.problems == []
    untrained, after_one, after_two = accepted
    assert untrained < 0.3
    assert after_one >= 0.45
    assert after_two >= 0.55
