"""The loop of docs/feedback.md, with the file and the commands of that page: a server records, a scripted user rates,
SmolLM2 learns from it, and the new model replaces the old one.

Needs the Hugging Face hub. tests/serving/recording/test_consent.py and tests/data/sources/test_feedback.py test the
parts.
"""

import re
import shutil
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from tests.ports import free_port
from tests.ray_start import head_node
from tests.serving.servers import PLAIN

ROOT = Path(__file__).parents[2]
MAIL = "ann@example.org"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000)]


def read_block(language: str) -> str:
    """Returns the first block of the page in a language."""
    page = (ROOT / "docs/feedback.md").read_text()
    return re.findall(rf"```{language}\n(.*?)```", page, flags=re.DOTALL)[0]


def chat(url: str, prompt: str, *, store: bool) -> httpx.Response:
    body = {"model": "smol", "messages": [{"role": "user", "content": prompt}], "max_tokens": 2, "store": store}
    return httpx.post(f"{url}/v1/chat/completions", json=body, timeout=300, **PLAIN)


class OtherUser(threading.Thread):
    """Sends a request every five seconds, and collects the responses that are errors."""

    def __init__(self, url: str) -> None:
        super().__init__(daemon=True)
        self.url = url
        self.num_requests = 0
        self.problems: list[str] = []
        self.ends = threading.Event()

    def run(self) -> None:
        while not self.ends.wait(5):
            try:
                chat(self.url, "hello", store=False).raise_for_status()
            except httpx.HTTPError as error:
                self.problems.append(repr(error))
            self.num_requests += 1


@dataclass(frozen=True)
class Shell:
    """A terminal in the folder of the page. url: of the server."""

    folder: Path
    environment: dict[str, str]
    url: str

    def run(self, command: str, status: int = 0) -> str:
        """Runs a command that must end with a status. Returns its output."""
        if "user.py" in command:
            command = f"{command.partition('#')[0]} {self.url}"
        options = {"cwd": self.folder, "env": self.environment, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        done = subprocess.run(["bash", "-c", command], text=True, check=False, **options)
        assert done.returncode == status, f"{command}\n{done.stdout[-3000:]}"
        return done.stdout


@pytest.fixture
def shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shell]:
    """The cluster and the server have free ports instead of the default ones."""
    monkeypatch.delenv("HF_HUB_OFFLINE")
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    port = free_port()
    (tmp_path / "server.yaml").write_text(f"{read_block('yaml')}port: {port}\n")
    with head_node(num_cpus=4) as head:
        yield Shell(tmp_path, head.environment, f"http://127.0.0.1:{port}")


def read_accepted_share(output: str) -> float:
    return float(output.split()[-1].rstrip("%")) / 100


def test_a_model_learns_from_the_users_of_its_server_which_keeps_its_settings(shell: Shell) -> None:
    """Each model gets 100 questions that it was not trained on. It samples its answers, so the share that is accepted
    has a standard deviation of about 0.05 around 0.1 before a training, and around 0.65 after it."""
    start_ray, deploy, ask, *improve = re.split(r"(?<!\\)\n", read_block("bash").strip())
    assert start_ray.startswith("ray start --head --num-cpus 4")
    shell.run(deploy)
    other = OtherUser(shell.url)
    other.start()
    before = read_accepted_share(shell.run(ask))
    for command in improve:
        shell.run(command)
    after = read_accepted_share(shell.run("python examples/alignment/user.py smol new"))
    refusal = shell.run("raylm deploy runs/feedback", status=2)
    other.ends.set()
    other.join()
    print(f"accepted: {before} and {after}, requests of the other user: {other.num_requests}")
    assert other.num_requests > 10
    assert other.problems == []
    assert before < 0.3
    assert after >= 0.45
    for setting in ("name=smol", "record=", "record_filter=", "limits.requests_per_minute=600"):
        assert setting in refusal
    shell.run(f"raylm verify {shell.url} runs/feedback")

    response = chat(shell.url, f"Write to {MAIL}", store=True)
    assert response.headers["x-ratelimit-limit-requests"] == "600"
    records = "".join(file.read_text() for file in (shell.folder / "traffic").glob("*.traffic.jsonl"))
    assert response.json()["id"] in records
    assert "Write to [mail]" in records
    assert MAIL not in records
