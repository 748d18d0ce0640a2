"""`raylm ui` forwards chats to a real server. The tests are in this folder because they use the shared server."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from openai import BadRequestError, OpenAI

from raylm.config.ui import UiConfig
from raylm.ui.app import create_app
from tests.serving.servers import KEY, MODEL, PLAIN, Running
from tests.ui.chat.support import HELLO, run_in_thread

REQUEST: dict[str, Any] = {"model": MODEL, "messages": HELLO, "max_tokens": 8, "temperature": 0}


@pytest.fixture
def client(server: Running, tmp_path: Path) -> Iterator[OpenAI]:
    (tmp_path / "key").write_text(KEY)
    config = UiConfig(folder=str(tmp_path), servers=(server.url,), server_key_files=(str(tmp_path / "key"),))
    with run_in_thread(create_app(config)) as url, httpx.Client(timeout=60, **PLAIN) as http:
        yield OpenAI(base_url=f"{url}/v1", api_key="token of the ui", max_retries=0, http_client=http)


def test_the_openai_client_lists_models_and_chats(client: OpenAI, server: Running) -> None:
    assert [model.id for model in client.models.list()] == [MODEL]
    expected = server.client().chat.completions.create(**REQUEST).choices[0].message
    chunks = client.chat.completions.create(**REQUEST, stream=True)
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == expected.content
    completion = client.chat.completions.create(**{**REQUEST, "messages": [*HELLO, expected, *HELLO]})
    assert completion.model == MODEL
    with pytest.raises(BadRequestError, match="temperature"):
        client.chat.completions.create(**{**REQUEST, "temperature": -1})


def test_a_template_is_refused_although_the_server_would_run_it(client: OpenAI, server: Running) -> None:
    request = {**REQUEST, "extra_body": {"chat_template": "{{ 7 * 7 }}"}}
    server.client().chat.completions.create(**request)
    with pytest.raises(BadRequestError, match="chat_template: is not a field that raylm ui forwards"):
        client.chat.completions.create(**request)
