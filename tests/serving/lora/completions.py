"""Requests greedy completions from a server and compares them."""

from typing import Any

import pytest

from tests.serving.servers import Running

TOKENS = 12
COMMON = [3 + (17 * number) % 250 for number in range(150)]
"""A prompt of four blocks and more, the same for all."""
Answer = tuple[list[int], list[float]]


def ask(server: Running, model: str, prompt: list[int] = COMMON, count: int = TOKENS) -> tuple[Answer, Any]:
    request = {"model": model, "prompt": prompt, "max_tokens": count, "temperature": 0, "logprobs": 1}
    response = server.get("/v1/completions", "POST", json={**request, "ignore_eos": True, "return_token_ids": True})
    assert response.status_code == 200, response.text
    body = response.json()
    [choice] = body["choices"]
    return (choice["token_ids"], choice["logprobs"]["token_logprobs"]), body


def agree(found: Answer, wanted: Answer) -> bool:
    return found[0] == wanted[0] and found[1] == pytest.approx(wanted[1], abs=2e-3)
