"""The requests of `raylm chat` to a server, with a small HTTP server in place of raylm's."""

import copy
import json
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

import raylm
from raylm.cli import main
from raylm.cli.chat import chat_in_terminal
from raylm.config.inference import ChatConfig
from raylm.data.formats.images import as_data_url
from raylm.errors import ConfigError, ServingError
from raylm.inference.chat import open_chat
from tests.support.http_server import serve_http

ASKED: list[Any] = []
"""Bodies of the requests for an answer."""
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}]
FUNCTIONS = [{"name": "weather", "arguments": json.dumps({"place": place})} for place in ("Oslo", "\x1b[2J")]


@contextmanager
def listing(*models: str) -> Iterator[str]:
    """Yields the address of a server that returns this list of models. With tools, it answers a user with two calls."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = {"object": "list", "data": [{"id": name, "object": "model"} for name in models]}
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def do_POST(self) -> None:
            ASKED.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(200)
            self.send_header("content-type", "text/event-stream")
            self.end_headers()
            delta: dict[str, Any] = {"content": "2"}
            if "tools" in ASKED[-1] and ASKED[-1]["messages"][-1]["role"] == "user":
                delta["tool_calls"] = [{"index": index, "function": call} for index, call in enumerate(FUNCTIONS)]
            self.wfile.write(f"data: {json.dumps({'choices': [{'delta': delta}]})}\n\ndata: [DONE]\n\n".encode())

        def log_message(self, *_: object) -> None:
            """Disables the log."""

    with serve_http(Handler) as url:
        yield url


def test_sampling_is_left_to_the_server_unless_it_is_set(caplog: pytest.LogCaptureFixture) -> None:
    """The server uses the model's generation_config.json. No request is logged between the answers."""
    caplog.set_level("INFO")
    request = {"model": "support", "messages": [{"role": "user", "content": "hello"}], "stream": True}
    settings: dict[str, Any] = {"temperature": 0, "top_k": 5, "stop": ["."], "chat_template_kwargs": {"a": 1}}
    with listing("support") as url:
        assert raylm.chat(url, "hello") == "2"
        assert ASKED.pop() == request
        raylm.chat(url, "hello", **settings)
        assert ASKED.pop() == request | settings
        with pytest.raises(ConfigError, match="dtype: can't be changed on a server that's already running"):
            raylm.chat(url, "hello", dtype="float32")
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("wanted", "found"), [("large", "large"), ("polite", "support:polite"), ("support", "support")]
)
def test_a_name_is_the_model_of_that_name_before_an_adapter_of_it(wanted: str, found: str) -> None:
    with listing("support", "support:large", "support:polite", "large") as url:
        raylm.chat(f"{url}#{wanted}", "hello")
    assert ASKED.pop()["model"] == found


def test_a_model_that_the_server_lacks_is_an_error() -> None:
    with listing("support") as url, pytest.raises(ServingError, match="other"):
        raylm.chat(f"{url}#other", "hello")


def test_a_question_on_the_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Image.new("RGB", (4, 4), "red").save(tmp_path / "a.png")
    ASKED.clear()
    with listing("eyes") as url:
        assert main(["chat", url, "--image", str(tmp_path / "a.png"), "What is 1 + 1?"]) == 0
        assert capsys.readouterr().out == "2\n"
        assert main(["chat", url, "What", "is", "this?"]) == 2
        assert "Put the prompt in quotes" in capsys.readouterr().err
    image = {"type": "image_url", "image_url": {"url": as_data_url(str(tmp_path / "a.png"))}}
    messages = [{"role": "user", "content": [image, {"type": "text", "text": "What is 1 + 1?"}]}]
    assert [{"model": "eyes", "messages": messages, "stream": True}] == ASKED


def test_ctrl_c_stops_a_reply_but_not_the_chat() -> None:
    def interrupt(text: str) -> None:
        if text == "2":
            raise KeyboardInterrupt

    lines = iter(["one", "two", "/reset", "three", "/quit"])
    ASKED.clear()
    with listing("tiny") as url, open_chat(ChatConfig(model=url)) as chat:
        chat_in_terminal(chat, read=lambda _: next(lines), write=interrupt)
    contents = [[message["content"] for message in request["messages"]] for request in ASKED]
    assert contents == [["one"], ["one", "2", "two"], ["three"]]


def test_images_belong_to_one_message(tmp_path: Path) -> None:
    """The message has those of --image and those of /image."""
    Image.new("RGB", (4, 4), "red").save(tmp_path / "a.png")
    url = as_data_url(str(tmp_path / "a.png"))
    assert url.startswith("data:image/png;base64,")
    lines = iter([f"/image {tmp_path}/a.png", "/image absent.png", "what?", "and now?", "/quit"])
    written: list[str] = []
    ASKED.clear()
    with listing("eyes") as address, open_chat(ChatConfig(model=address)) as chat:
        chat_in_terminal(chat, images=[url], read=lambda _: next(lines), write=written.append)
    first, second = (request["messages"] for request in ASKED)
    image = {"type": "image_url", "image_url": {"url": url}}
    assert first == [{"role": "user", "content": [image, image, {"type": "text", "text": "what?"}]}]
    assert second[-1] == {"role": "user", "content": "and now?"}
    assert any("absent.png cannot be read: there is no such file" in text for text in written)


def test_the_user_types_each_result_of_a_call() -> None:
    lines = iter(["rain?", "", "/wet", "dry", "again?", "/reset", "hi", "/quit"])
    prompts: list[str] = []
    written: list[str] = []
    ASKED.clear()
    with listing("tiny") as url, open_chat(ChatConfig(model=url, tools=TOOLS)) as chat:
        chat_in_terminal(chat, read=lambda prompt: prompts.append(prompt) or next(lines), write=written.append)
    assert prompts == ["> ", *["result> "] * 3, "> ", "result> ", "> ", "result> "]
    assert 'Call: weather({"place": "Oslo"})\n' in written
    assert "\x1b" not in "".join(written)
    assert [(len(request["messages"]), request["tools"]) for request in ASKED] == [(n, TOOLS) for n in (1, 4, 6, 1)]
    _, reply, *results = ASKED[1]["messages"]
    assert (reply["content"], [call["function"] for call in reply["tool_calls"]]) == ("2", FUNCTIONS)
    ids = [call["id"] for call in reply["tool_calls"]]
    assert [(result["tool_call_id"], result["content"]) for result in results] == [(ids[0], "/wet"), (ids[1], "dry")]


def test_calls_come_beside_the_text(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "tools.json"
    file.write_text(json.dumps(TOOLS))
    with listing("tiny") as url:
        reply = raylm.chat(url, "rain?", tools=file)
        parts = list(raylm.chat(url, "rain?", tools=TOOLS, stream=True))
        assert raylm.chat(url, "rain?", tools=[]).tool_calls == []
        later = raylm.chat(
            url, [{"role": "user", "content": "a"}, reply.message, {"role": "user", "content": "b"}], tools=file
        )
        for value in (file, json.dumps(TOOLS)):
            assert main(["chat", url, "rain?", f"tools={value}", "--json"]) == 0
            assert json.loads(capsys.readouterr().out) == {"reply": reply, "tool_calls": reply.tool_calls}
            assert ASKED[-1]["tools"] == TOOLS
    assert reply.startswith('2\n<tool_call>\n{"name": "weather"')
    assert [call["function"] for call in reply.tool_calls] == FUNCTIONS
    assert ("".join(parts), parts[-1].tool_calls) == (reply, reply.tool_calls)
    assert len({call["id"] for call in reply.tool_calls + later.tool_calls}) == 4
    assert copy.deepcopy(reply).message == reply.message


@pytest.mark.parametrize(
    ("content", "message"),
    [(None, "No such file"), ("[{", "isn't valid JSON"), ("{}", "an object, not a list"), ('[{"a": 1}]', "no name")],
)
def test_bad_tools_are_refused_before_the_model_is_opened(tmp_path: Path, content: str | None, message: str) -> None:
    if content:
        (tmp_path / "tools.json").write_text(content)
    with pytest.raises(ConfigError, match=message):
        raylm.chat(tmp_path / "no-model", "hello", tools=tmp_path / "tools.json")
