"""How a step's requests are spread over the engines."""

from collections import Counter

import pytest

from raylm.rollouts.engine import Prompt, RolloutRequest, assign_requests


@pytest.mark.parametrize("request_size", [1, 8])
@pytest.mark.parametrize("num_engines", [1, 4, 8, 16, 64])
def test_every_engine_gets_the_same_share_of_eight_groups(num_engines: int, request_size: int) -> None:
    prompts = [Prompt([], row) for row in "abcdefgh" for _ in range(8 // request_size)]
    assigned = assign_requests([RolloutRequest(prompt, "key", request_size) for prompt in prompts], num_engines)
    rollouts = Counter[int]()
    for parts in assigned:
        samples = [part.first_sample + offset for _, part in parts for offset in range(part.num_generations)]
        assert samples == list(range(request_size))
        rollouts.update({engine: part.num_generations for engine, part in parts})
    assert rollouts == dict.fromkeys(range(num_engines), 64 // num_engines)
    assert len({(engine, part.prompt.row) for parts in assigned for engine, part in parts}) == max(8, num_engines)
