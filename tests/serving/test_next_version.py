"""A model's second week, as in docs/next-version.md, with real training, evaluations and servers."""

import json
import re
import runpy
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

import raylm
from raylm.cli import main
from raylm.serving.deploy import delete_deployment
from tests.e2e.documentation import ROOT
from tests.serving.load import REQUEST, keep_busy
from tests.serving.servers import PLAIN
from tests.support.ports import free_port
from tests.support.tiny_model import build_tiny_model

pytestmark = [pytest.mark.slow, pytest.mark.needs_vllm]

KEY = "s3cret"


@pytest.fixture
def url(ray_cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address in server.yaml, in a working directory that also has the model `base`."""
    monkeypatch.chdir(tmp_path)
    build_tiny_model(tmp_path / "base", hidden_size=128, max_position_embeddings=512)
    port = free_port()
    Path("api.key").write_text(KEY)
    Path("server.yaml").write_text(f"{{name: assistant, api_key_file: api.key, port: {port}, kv_cache_gib: 0.1}}")
    yield f"http://127.0.0.1:{port}"
    for deployment in raylm.list_deployments():
        delete_deployment(app_name=deployment.app_name)


def test_the_second_week(url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Leaves the output for the guide in transcript.txt."""

    def record(text: str) -> None:
        with (tmp_path / "transcript.txt").open("a") as transcript:
            transcript.write(f"{text}\n")

    def run(command: str) -> str:
        started = time.monotonic()
        code = main(shlex.split(command)[1:])
        out, err = capsys.readouterr()
        record(f"$ {command}  # {time.monotonic() - started:.0f} s\n{out}")
        assert code == 0, err
        return out

    def complete(key: str = KEY) -> httpx.Response:
        body = {**REQUEST, "model": "assistant", "logprobs": 0}
        headers = {"authorization": f"Bearer {key}"}
        return httpx.post(f"{url}/v1/completions", json=body, headers=headers, timeout=60, **PLAIN)

    def read_first_logprob() -> float:
        return float(complete().json()["choices"][0]["logprobs"]["token_logprobs"][0])

    tickets = (ROOT / "examples/tickets.csv").read_text()
    Path("tickets.csv").write_text(tickets.replace("example.com", "old-shop.net"))
    run("raylm train base data=tickets.csv eval_ratio=0.1 num_epochs=2 output=runs/v1")
    assert raylm.list_deployments() == []
    first = json.loads(run("raylm deploy server.yaml model=runs/v1 --json"))["serving"]["assistant"]
    first_logprob = read_first_logprob()

    Path("tickets.csv").write_text(tickets)
    run("raylm train base data=tickets.csv eval_ratio=0.1 num_epochs=2 output=runs/v2")
    comparison = run("raylm evaluate runs/v2 --against runs/v1 --fail-if worse")
    assert "better" in comparison
    assert "not checked" not in comparison
    assert len(set(re.findall(r"tickets\.csv@\w+", run("raylm runs")))) == 2

    with keep_busy(url, "assistant", KEY, pause_s=0.2) as responses:
        run("raylm deploy server.yaml model=runs/v2 limits.max_request_mib=0.01")
    record(f"{len(responses)} requests, none lost")
    assert read_first_logprob() != pytest.approx(first_logprob, abs=1e-3)
    [status] = yaml.safe_load(run("raylm deploy --status"))["applications"]
    second = status["serving"]["assistant"]
    assert status["previous"] == {"assistant": first}
    assert (first["path"], second["path"]) == (str(tmp_path / "runs/v1/export"), str(tmp_path / "runs/v2/export"))
    assert second["step"] > 0
    assert second["deployed_at"] > first["deployed_at"]

    job = runpy.run_path(str(ROOT / "jobs/train_and_deploy.py"))
    options = ["--model=base", "--data=tickets.csv", "--eval-ratio=0.5", "--output=runs/v3"]
    with pytest.raises(SystemExit, match=r"the verdict is 'worse' against .*runs/v2/export") as refusal:
        job["main"](job["parser"].parse_args(options))
    record(f"$ python jobs/train_and_deploy.py {' '.join(options)}\n{capsys.readouterr().out}{refusal.value}")
    assert raylm.list_deployments()[0].serving == {"assistant": raylm.ServedVersion(**second)}

    Path("api.key").unlink()  # a rollback takes the keys from the server
    with keep_busy(url, "assistant", KEY, pause_s=0.2) as responses:
        restored = yaml.safe_load(run("raylm deploy --rollback"))
    record(f"{len(responses)} requests, none lost")
    assert (restored["serving"]["assistant"]["path"], restored["previous"]) == (first["path"], {"assistant": second})
    assert read_first_logprob() == pytest.approx(first_logprob, abs=1e-3)
    assert complete("wrong").status_code == 401
    headers = {"authorization": f"Bearer {KEY}"}
    assert httpx.post(f"{url}/v1/completions", content=" " * 20_000, headers=headers, **PLAIN).status_code == 413

    assert raylm.rollback().serving["assistant"].path == first["path"]
    assert KEY not in (tmp_path / "transcript.txt").read_text()
