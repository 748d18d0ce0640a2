"""`raylm export` writes GGUF files, and uploads models to the Hugging Face hub."""

import json
import shutil
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli import main
from raylm.errors import ModelError
from tests.support.http_server import serve_http


@pytest.fixture
def run(tiny_model_dir: Path, tmp_path: Path) -> Path:
    """A run directory with an exported model."""
    shutil.copytree(tiny_model_dir, tmp_path / "run" / "export")
    (tmp_path / "run" / "export" / "notes.txt").write_text("mine")
    return tmp_path / "run"


def test_a_quantized_file_is_written_by_the_command(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = run.parent / "tiny.gguf"
    assert main(["export", str(run), "--gguf", str(file), "type=q8_0", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)["gguf"]
    assert result["num_bytes"] == file.stat().st_size
    assert main(["export", str(run), "--gguf", str(file), "kind=q8_0"]) == 2


class _Hub(BaseHTTPRequestHandler):
    """The routes of the hub that an upload uses."""

    files: dict[str, Any]

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if self.path == "/api/repos/create":
            self.files["create"] = json.loads(body)
            answer: Any = {"url": f"http://{self.headers['Host']}/org/tiny"}
        elif "/preupload/" in self.path:
            paths = [file["path"] for file in json.loads(body)["files"]]
            answer = {"files": [{"path": path, "uploadMode": "regular", "shouldIgnore": False} for path in paths]}
        else:
            lines = [json.loads(line) for line in body.splitlines()]
            self.files["uploaded"] = {line["value"]["path"] for line in lines if line["key"] == "file"}
            answer = {
                "success": True,
                "commitUrl": f"http://{self.headers['Host']}/org/tiny/commit/1",
                "commitOid": "1",
            }
        self._answer(answer)

    def do_GET(self) -> None:
        self._answer([] if "/tree/" in self.path else {"id": "org/tiny", "sha": "0", "siblings": []})

    def _answer(self, tree: Any) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(tree).encode())

    def log_message(self, *_: Any) -> None:
        """Writes nothing."""


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    from huggingface_hub import constants

    files: dict[str, Any] = {}
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setenv("HF_TOKEN", "hf_test")
    with serve_http(type("Hub", (_Hub,), {"files": files})) as url:
        monkeypatch.setattr(constants, "ENDPOINT", url)
        yield files


def test_a_new_repository_is_private_and_has_the_files_of_the_model(run: Path, hub: dict[str, Any]) -> None:
    (run / "export/additional_chat_templates").mkdir()
    (run / "export/additional_chat_templates/tool_use.jinja").write_text("tools")
    assert raylm.push_to_hub(run, "org/tiny").endswith("org/tiny")
    assert "additional_chat_templates/tool_use.jinja" in hub["uploaded"]
    assert hub["create"]["visibility"] == "private"
    assert {"config.json", "model.safetensors", "tokenizer.json"} <= hub["uploaded"]
    assert "notes.txt" not in hub["uploaded"]


def test_the_code_of_a_model_is_published_with_it_and_other_code_is_not(run: Path, hub: dict[str, Any]) -> None:
    config = run / "export" / "config.json"
    classes = {"AutoConfig": "configuration_toy.ToyConfig", "AutoModelForCausalLM": "modeling_toy.ToyForCausalLM"}
    config.write_text(json.dumps({**json.loads(config.read_text()), "auto_map": classes}))
    sources = {"configuration_toy": "", "modeling_toy": "from .layers_toy import Layer\n", "layers_toy": "", "mine": ""}
    for name, source in sources.items():
        (run / "export" / f"{name}.py").write_text(source)
    raylm.push_to_hub(run, "org/tiny")
    code = {name for name in hub["uploaded"] if name.endswith(".py")}
    assert code == {"configuration_toy.py", "modeling_toy.py", "layers_toy.py"}


def test_a_failed_upload_says_what_to_do(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ModelError, match="HF_TOKEN"):
        raylm.push_to_hub(run, "not a name")
