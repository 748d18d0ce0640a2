"""The `limits` section of a server: queue, rates, sizes and timeouts of requests."""

from typing import Annotated, Self

from pydantic import Field, field_validator, model_validator

from raylm.config.base import BaseConfig, ValueT

Positive = Annotated[int, Field(ge=1)]


class LimitsConfig(BaseConfig):
    """Limits for requests that reach the engine (POST). Routes such as /v1/models and /metrics are not limited."""

    max_concurrent: Positive | None = None
    """Maximum number of requests in the engine. Default: no limit, and the engine queues them."""
    max_queue: Annotated[int, Field(ge=0)] | None = None
    """Maximum number of requests that wait because of `max_concurrent`; further ones get status 429. Default:
    `max_concurrent`."""
    request_timeout_s: Annotated[float, Field(gt=0)] | None = None
    """Maximum time in seconds from the arrival of a request to the end of its response, including the queue. After it,
    the client gets status 504, or an error event if the response is a stream that has begun."""
    max_request_mib: float = Field(16.0, gt=0)
    """Maximum size of a request body in MiB; a larger one gets status 413."""
    requests_per_minute: Positive | None = None
    """Maximum number of requests per minute for API keys without their own limit; further ones get status 429."""
    tokens_per_minute: Positive | None = None
    """Maximum number of prompt and generated tokens per minute for API keys without their own limit; further requests
    get status 429."""

    @field_validator("*", mode="before")
    @classmethod
    def read_none(cls, value: ValueT) -> ValueT | None:
        return None if value == "none" else value

    @model_validator(mode="after")
    def check_queue(self) -> Self:
        if self.max_queue is not None and self.max_concurrent is None:
            raise ValueError("max_queue needs max_concurrent. Set both")
        return self

    @property
    def max_waiting(self) -> int:
        """Number of requests that may wait; 0 if `max_concurrent` is not set."""
        if self.max_queue is not None:
            return self.max_queue
        return self.max_concurrent or 0

    @property
    def max_request_bytes(self) -> int:
        """`max_request_mib` in bytes."""
        return int(self.max_request_mib * 2**20)
