"""Keeps a real server busy while a test changes it."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import httpx

from tests.serving.servers import PLAIN

REQUEST = {"prompt": [5, 6, 7, 8, 9], "max_tokens": 48, "temperature": 0, "ignore_eos": True}


@contextmanager
def keep_busy(url: str, model: str, key: str, *, pause_s: float) -> Iterator[list[httpx.Response]]:
    """Sends streaming and plain requests during the block, each kind on a kept-alive connection. None may fail."""
    has_ended = threading.Event()
    responses: list[httpx.Response] = []

    def send_requests(stream: bool) -> None:
        body = {**REQUEST, "model": model, "stream": stream}
        with httpx.Client(headers={"authorization": f"Bearer {key}"}, timeout=300, **PLAIN) as client:
            while not has_ended.is_set():
                response = client.post(f"{url}/v1/completions", json=body)
                assert response.status_code == 200, response.text
                assert not stream or "data: [DONE]" in response.text
                responses.append(response)
                has_ended.wait(pause_s)

    with ThreadPoolExecutor(2) as executor:
        clients = [executor.submit(send_requests, stream) for stream in (False, True)]
        try:
            yield responses
        finally:
            has_ended.set()
    for client in clients:
        client.result()
