"""The chat process's code, in this process. tests/ui/chat/test_view.py runs the real one."""

import asyncio
import json
import logging
import shutil
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.ui import UiConfig
from raylm.inference.chat import free_chat_model
from raylm.ui.chat.routes import relay_reply
from raylm.ui.commands.chat import run_chat
from raylm.ui.commands.spec import CommandReport, LoadedChat, ReplyRequest, build_spec
from tests.support import in_process
from tests.support.stages import configure_sft
from tests.support.tiny_model import set_default_sampling
from tests.ui.folders import write_run

pytestmark = pytest.mark.integration


def ask_all(run: Path, content: Any, **sampling: Any) -> tuple[LoadedChat, list[str]]:
    """Loads a run's chat, and asks all its models at once. Returns their replies or errors."""

    async def ask(chat: LoadedChat, model: str) -> str:
        request = ReplyRequest(model=model, messages=[{"role": "user", "content": content}], max_tokens=8, **sampling)
        body = b"".join([chunk async for chunk in relay_reply(chat.socket, request)])
        events = [json.loads(line.removeprefix(b"data: ")) for line in body.splitlines() if line]
        if "error" in events[-1]:
            return events[-1]["error"]["message"]
        return "".join(choice["delta"]["content"] for event in events for choice in event["choices"])

    async def load_and_ask() -> tuple[LoadedChat, list[str]]:
        spec = build_spec(UiConfig(folder=str(run.parent)), "chat", run.name)
        reports: asyncio.Queue[CommandReport] = asyncio.Queue()
        async with asyncio.TaskGroup() as tasks:
            worker = tasks.create_task(run_chat(spec, reports.put_nowait))
            chat = (await reports.get()).chat
            assert Path(chat.socket).parent.stat().st_mode & 0o077 == 0
            replies = await asyncio.gather(*(ask(chat, model) for model in chat.models))
            worker.cancel()
        assert not Path(chat.socket).parent.exists()
        return chat, replies

    return asyncio.run(load_and_ask())


def write_copy(path: Path, model: Path, base: Path) -> Path:
    """Writes a run that exported a copy of the model, with greedy decoding as its default."""
    set_default_sampling(shutil.copytree(model, write_run(path, [1.0], {"model.path": str(base)}) / "export"))
    return path


def test_a_qlora_run_that_only_fits_in_4_bits_replies_as_in_the_terminal(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    run = tmp_path / "run"
    in_process.train(configure_sft(tiny_model_dir, run), ["method=qlora", "data.system=Be brief."])
    room = 0.7 * (tiny_model_dir / "model.safetensors").stat().st_size
    monkeypatch.setattr("raylm.inference.fit.read_free_host_bytes", lambda: room)
    with caplog.at_level(logging.INFO, "raylm"):
        chat, (tuned, base) = ask_all(run, "hello", temperature=0)
    assert "loaded in 4 bits" in caplog.text
    assert (chat.takes_turns, chat.system) == (True, "Be brief.")
    assert tuned == raylm.chat(run, "hello", temperature=0, max_tokens=8) != base
    assert base == raylm.chat(
        tiny_model_dir, "hello", temperature=0, max_tokens=8, system="Be brief.", load_in_4bit=True
    )
    free_chat_model()
    shutil.rmtree(run / "export")
    assert ask_all(run, "hello", temperature=0)[1] == [tuned, base]


def test_the_base_gets_the_runs_sampling_defaults(tiny_model_dir: Path, tmp_path: Path) -> None:
    run = write_copy(tmp_path / "run", tiny_model_dir, tiny_model_dir)
    chat, replies = ask_all(run, "hello")
    assert not chat.takes_turns
    assert replies == [raylm.chat(tiny_model_dir, "hello", temperature=0, max_tokens=8)] * 2
    free_chat_model()


def test_a_run_chats_alone_if_its_base_cannot_be_loaded(tiny_model_dir: Path, tmp_path: Path) -> None:
    base = shutil.copytree(tiny_model_dir, tmp_path / "base")
    (base / "model.safetensors").write_text("damaged")
    chat, _ = ask_all(write_copy(tmp_path / "run", tiny_model_dir, base), "hello")
    assert chat.models == ["run"]
    assert str(base) in chat.base_problem


@pytest.mark.parametrize("url", ["/etc/passwd", "http://127.0.0.1:1/a.png"])
def test_an_image_cannot_name_a_file_or_a_server(tiny_model_dir: Path, tmp_path: Path, url: str) -> None:
    run = write_copy(tmp_path / "run", tiny_model_dir, tmp_path / "gone")
    _, (error,) = ask_all(run, [{"type": "image_url", "image_url": {"url": url}}])
    assert "path or URL" in error
