"""Which server and model a name means."""

import asyncio
from pathlib import Path

from fastapi.responses import Response
from fastapi.testclient import TestClient

from raylm.ui.chat.catalog import fetch_catalog
from raylm.ui.chat.runs import ChatRun
from raylm.ui.chat.server import ChatServer
from tests.ui.chat.support import HELLO, ScriptedServer, make_cards, write_run


def ask(client: TestClient, model: str) -> tuple[int | str, str]:
    """Returns the URL of the server and its name for the model, or the status and message of the error."""
    response = client.post("/v1/chat/completions", json={"model": model, "messages": HELLO})
    body = response.json()
    if response.status_code == 200:
        return body["served_by"], body["model"]
    return response.status_code, body["error"]["message"]


def test_a_name_of_two_servers_needs_the_address(
    client: TestClient, first: ScriptedServer, second: ScriptedServer
) -> None:
    second.cards += make_cards("small", "other/small")
    names = [f"small@{first.address}", "large", f"small@{second.address}"]
    assert [card["id"] for card in client.get("/v1/models").json()["data"]] == names
    assert [ask(client, name) for name in names] == [(first.url, "small"), (second.url, "large"), (second.url, "small")]
    assert ask(client, "small") == (
        400,
        f"model small: is available on several servers. Set model to {names[0]} or {names[2]}.",
    )
    first.responses["models"] = Response(status_code=503)
    assert ask(client, "small")[0] == 400
    assert ask(client, names[0])[0] == 404


def test_a_request_cannot_name_a_server(client: TestClient, second: ScriptedServer) -> None:
    assert ask(client, "small@example.com")[0] == 404
    assert ask(client, f"small@{second.address}")[0] == 404
    assert ask(client, "smal") == (404, "model smal: no server has loaded it. Did you mean small?")


def test_the_name_of_a_run_means_its_adapter_on_its_base_model(
    client: TestClient, first: ScriptedServer, second: ScriptedServer, tmp_path: Path
) -> None:
    runs = {"a": "org/small", "b": "org/large", "c": "other/large", "d": "/moved/medium"}
    for name, base in runs.items():
        write_run(tmp_path / "runs" / name, base)
    first.cards = make_cards("small", "org/small", *runs) + make_cards("renamed", "other/large", *runs)  # a gateway
    second.cards = make_cards("large", "org/large", *runs) + make_cards("medium", "/models/medium", *runs)
    expected = [(first.url, "small:a"), (second.url, "large:b"), (first.url, "renamed:c"), (second.url, "medium:d")]
    assert [ask(client, name) for name in runs] == expected


def test_the_name_of_a_run_means_its_exported_model(client: TestClient, first: ScriptedServer, tmp_path: Path) -> None:
    run = write_run(tmp_path / "runs" / "sft", "org/small")
    for name in ("sft", "renamed"):
        first.cards = make_cards(name, str(run / "export"))
        assert ask(client, "sft") == (first.url, name)
    first.cards = make_cards("renamed", "/elsewhere/sft/export")
    assert ask(client, "sft")[0] == 404


def test_the_adapter_on_the_web_uis_own_server_is_named_after_its_run(first: ScriptedServer, tmp_path: Path) -> None:
    write_run(tmp_path / "sweep" / "trial", "org/small")
    first.cards = make_cards("small (base)", "org/small", "adapter")
    catalog = asyncio.run(fetch_catalog([ChatServer(first.url, None, run_name="sweep/trial")], tmp_path))
    model = catalog.find("sweep/trial")
    assert (model.name, model.card.id) == ("sweep/trial", "small (base):adapter")
    assert catalog.list_serving(catalog.read_run(model)) == [model]


def test_a_run_that_is_not_served_gets_the_command(client: TestClient, first: ScriptedServer, tmp_path: Path) -> None:
    folder = tmp_path / "runs"
    write_run(folder / "sft", "org/medium")
    first.cards = make_cards("small", "org/small", "sft")
    status, message = ask(client, "sft")
    assert status == 404
    assert f"run `raylm serve org/medium adapters={folder}` and `raylm ui {folder} servers=http" in message
    assert first.bodies == []


def test_a_converted_base_is_found_on_the_web_uis_own_server(first: ScriptedServer, tmp_path: Path) -> None:
    run = ChatRun(write_run(tmp_path / "a", "org/small-bnb-4bit"), "org/small-bnb-4bit", None)
    first.cards = make_cards("small-bnb-4bit (base)", "/cache/org--small-bnb-4bit-abc-1", "adapter")
    catalog = asyncio.run(fetch_catalog([ChatServer(first.url, None, run_name="a")], tmp_path))
    assert [catalog.find_base(run), *catalog.list_serving(run)] == catalog.models
