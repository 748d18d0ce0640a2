"""Limits of requests and tokens per minute, with a clock that the test controls."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raylm.serving.middleware.rate_limit import RateLimiter, TokenBucket
from tests.serving.middleware.support import KEYS, Clock, ask, behind, costing, echo
from tests.support.waiting import run_in_virtual_time


@settings(deadline=None)
@given(
    per_minute=st.integers(1, 5000),
    steps=st.lists(st.tuples(st.floats(0, 90), st.integers(1, 300)), min_size=1, max_size=60),
)
def test_a_token_bucket_admits_at_most_its_capacity_and_its_refill(
    per_minute: int, steps: list[tuple[float, int]]
) -> None:
    """In every interval, the amount spent is at most capacity + rate x time. The suggested wait is long enough."""
    bucket = TokenBucket(per_minute, 0.0)
    now = 0.0
    spent = []
    for wait, amount in steps:
        now += wait
        before = bucket.balance(now)
        assert before <= per_minute
        if before >= amount:
            bucket.spend(amount, now)
            spent.append((now, amount))
        elif amount <= per_minute:
            later = now + bucket.seconds_until(amount, now)
            assert bucket.balance(later) >= amount - 1e-6
            now = later
    for start in range(len(spent)):
        total = 0
        for at, amount in spent[start:]:
            total += amount
            assert total <= per_minute + (at - spent[start][0]) * per_minute / 60 + 1e-6


@settings(deadline=None)
@given(costs=st.lists(st.integers(1, 500), min_size=1, max_size=30))
def test_tokens_are_paid_afterwards_and_a_debt_is_waited_for(costs: list[int]) -> None:
    limiter = RateLimiter(None, 600, 0.0)
    now = 0.0
    booked = 0
    for cost in costs:
        refusal = limiter.admit(now)
        if refusal is not None:
            assert limiter.admit(now + refusal[1] * 0.99) is not None
            now += refusal[1] + 1e-6
            assert limiter.admit(now) is None
        limiter.spend("tokens", cost, now)
        booked += cost
        assert booked <= 600 + now * 10 + cost  # one request may run into debt, never two


def test_a_refused_request_costs_nothing() -> None:
    limiter = RateLimiter(2, 10, 0.0)
    assert limiter.admit(0.0) is None
    limiter.spend("tokens", 100, 0.0)
    for _ in range(5):
        refusal = limiter.admit(0.0)
        assert refusal is not None
        assert "10 tokens per minute" in refusal[0]
    assert dict(limiter.make_headers(0.0))[b"x-ratelimit-remaining-requests"] == b"1"


def test_each_key_has_its_own_request_limit_and_gets_retry_after() -> None:
    clock = Clock()
    app = behind(echo, keys=KEYS, clock=clock, requests_per_minute=1)
    first, second, third = (run_in_virtual_time(ask(app, key="b0b")) for _ in range(3))
    assert [response.status for response in (first, second, third)] == [200, 200, 429]
    assert first.headers["x-ratelimit-limit-requests"] == "2"
    assert [response.headers["x-ratelimit-remaining-requests"] for response in (first, second, third)] == [
        "1",
        "0",
        "0",
    ]
    assert third.headers["x-ratelimit-reset-requests"] == "60s"
    assert third.headers["retry-after"] == "30"
    assert third.error["type"] == "rate_limit_error"
    assert third.error["code"] == "rate_limit_exceeded"
    assert "2 requests per minute" in third.error["message"]
    assert run_in_virtual_time(ask(app, key="al1ce")).status == 200
    assert run_in_virtual_time(ask(app, key="al1ce")).status == 429  # the limit of keys without one of their own
    assert run_in_virtual_time(ask(app, "/v1/models", method="GET", key="b0b")).status == 200  # listing costs nothing
    clock.now = 29.9
    assert run_in_virtual_time(ask(app, key="b0b")).headers["retry-after"] == "1"
    clock.now = 30.0
    assert run_in_virtual_time(ask(app, key="b0b")).status == 200


def test_tokens_are_charged_to_the_key_that_used_them() -> None:
    clock = Clock()
    app = behind(costing(30, 90), keys=KEYS, clock=clock)
    first = run_in_virtual_time(ask(app, key="b0b"))
    assert [message["type"] for message in first.messages] == ["http.response.start", "http.response.body"]
    assert first.headers["x-ratelimit-remaining-tokens"] == "100"  # before its own cost was known
    second = run_in_virtual_time(ask(app, key="b0b"))
    assert (second.status, second.headers["retry-after"]) == (429, "13")  # 21 of 100 a minute
    assert (second.headers["x-ratelimit-limit-tokens"], second.headers["x-ratelimit-remaining-tokens"]) == ("100", "0")
    assert "x-ratelimit-limit-tokens" not in run_in_virtual_time(ask(app, key="al1ce")).headers
    clock.now = 12.7
    assert run_in_virtual_time(ask(app, key="b0b")).status == 200


def test_without_keys_all_clients_share_the_rate_limits() -> None:
    app = behind(echo, clock=Clock(), requests_per_minute=2)
    assert [run_in_virtual_time(ask(app)).status for _ in range(3)] == [200, 200, 429]


def test_tokens_of_a_failed_request_count_too() -> None:
    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        try:
            raise RuntimeError("broken")
        finally:
            await send({"type": "raylm.usage", "model": "m", "prompt_tokens": 100, "completion_tokens": 1})

    middleware = behind(app, keys=KEYS, clock=Clock())
    with pytest.raises(RuntimeError, match="broken"):
        run_in_virtual_time(ask(middleware, key="b0b"))
    assert run_in_virtual_time(ask(middleware, key="b0b")).status == 429
