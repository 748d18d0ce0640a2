"""Limits each API key's request and token rates with token buckets.

A bucket holds one minute's allowance, which an idle key can spend in a burst. Tokens are only counted after they're
generated, so in-flight requests can push a balance negative. The key then waits until it's positive again.
"""

import math

MINUTE_S = 60.0


class TokenBucket:
    """Holds up to `per_minute` and refills at that rate. Times are in seconds, from any monotonic clock."""

    def __init__(self, per_minute: int, now: float) -> None:
        self.per_minute = per_minute
        self._balance = float(per_minute)
        self._updated_at = now

    def balance(self, now: float) -> float:
        """Refills the bucket and returns its balance, which is negative if too much was spent."""
        self._balance = min(self.per_minute, self._balance + (now - self._updated_at) * self.per_minute / MINUTE_S)
        self._updated_at = now
        return self._balance

    def spend(self, amount: float, now: float) -> None:
        """Subtracts the amount; a negative one is a refund."""
        self._balance = min(self.per_minute, self.balance(now) - amount)

    def seconds_until(self, amount: float, now: float) -> float:
        """Returns the seconds until the balance is `amount`, if nothing is spent in the meantime."""
        return max(0.0, (amount - self.balance(now)) * MINUTE_S / self.per_minute)


class RateLimiter:
    """The buckets of one API key. A request is admitted if at least one request and one token are left."""

    def __init__(self, requests_per_minute: int | None, tokens_per_minute: int | None, now: float) -> None:
        limits = {"requests": requests_per_minute, "tokens": tokens_per_minute}
        self._buckets = {unit: TokenBucket(limit, now) for unit, limit in limits.items() if limit}

    def admit(self, now: float) -> tuple[str, float] | None:
        """Spends one request and returns None, or returns the reason for a refusal and the seconds to wait."""
        for unit, bucket in self._buckets.items():
            if bucket.balance(now) < 1:
                reason = f"the key reached its limit of {bucket.per_minute} {unit} per minute"
                return reason, bucket.seconds_until(1, now)
        self.spend("requests", 1, now)
        return None

    def spend(self, unit: str, amount: int, now: float) -> None:
        """Subtracts `requests` or `tokens`; a negative amount is a refund."""
        if unit in self._buckets:
            self._buckets[unit].spend(amount, now)

    def make_headers(self, now: float) -> list[tuple[bytes, bytes]]:
        """Returns OpenAI's x-ratelimit headers: each limit, its remainder, and the time until it is fully reset."""
        headers = []
        for unit, bucket in self._buckets.items():
            remaining = max(0, math.floor(bucket.balance(now)))
            reset = f"{math.ceil(bucket.seconds_until(bucket.per_minute, now))}s"
            for name, value in (("limit", bucket.per_minute), ("remaining", remaining), ("reset", reset)):
                headers.append((f"x-ratelimit-{name}-{unit}".encode(), str(value).encode()))
        return headers
