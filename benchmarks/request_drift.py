"""Measures the CPU time that the comparison with the training rows adds to a chat request.

Times all that a replica does for it: the hook on the parsed body, the comparison when the request reaches the engine,
and for a request that differs, its count and Ray's metric. The chat template has a variable for thinking. The result
is the minimum over all rounds, because other processes can only make a round slower. Prints a table, and then one JSON
object.

    python benchmarks/request_drift.py
"""

import argparse
import asyncio
import json
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raylm.data.templates.traits import digest_text, digest_tools
from raylm.models.export.input_profile import ABSENT, OFF, InputProfile
from raylm.serving.drift.monitor import DriftMonitor
from raylm.serving.middleware import usage
from raylm.utils.cluster import connect_to_ray

TEMPLATE = (
    "{% if enable_thinking is not defined %}{% set enable_thinking = false %}{% endif %}{{ tools or '' }}"
    "{% for message in messages %}{{ message.role }}: {{ message.content }}\n{% endfor %}"
    "{% if enable_thinking %}<think>{% endif %}"
)
SYSTEM = ("You answer the customers of Example Ltd. " * 25)[:1000]
PARAMETERS = {"type": "object", "properties": {"order": {"type": "string", "description": "The number of the order."}}}
TOOLS: list[Any] = [
    {"type": "function", "function": {"name": f"tool_{number}", "description": "Finds it.", "parameters": PARAMETERS}}
    for number in range(5)
]
PROFILES = {
    "no profile": None,
    "chat": InputProfile(100, False, digest_text(SYSTEM), False, ABSENT, {"enable_thinking": OFF}, (250, 300)),
    "agent": InputProfile(100, False, digest_text(SYSTEM), False, digest_tools(TOOLS), {}, (250, 300)),
}


def make_body(system: str | None, **options: Any) -> dict[str, Any]:
    """Returns the parsed body of a chat request."""
    first = [{"role": "system", "content": system}] if system else []
    return {"model": "m", "messages": [*first, {"role": "user", "content": "Where is my order?"}], **options}


CASES = {
    "model without a profile": ("no profile", make_body(SYSTEM)),
    "the system prompt of the training, 1 kB": ("chat", make_body(SYSTEM)),
    "another system prompt, 1 kB": ("chat", make_body(SYSTEM.upper())),
    "no system prompt": ("chat", make_body(None)),
    "another system prompt, 1 kB, and thinking": ("chat", make_body(SYSTEM.upper(), reasoning_effort="low")),
    "the system prompt and 5 tools of the training, 2 kB": ("agent", make_body(SYSTEM, tools=TOOLS)),
}
"""Name -> key of PROFILES, and request."""


async def measure(profile: InputProfile | None, body: dict[str, Any], num_rounds: int, num_requests: int) -> float:
    """Returns the microseconds of CPU time of this thread for one request."""
    monitor = DriftMonitor("m", lambda: TEMPLATE)
    with tempfile.TemporaryDirectory() as folder:
        if profile:
            profile.write(Path(folder))
        monitor.load_profile(Path(folder))
    state: Any = SimpleNamespace(prompt_len=280, lora_name=None)
    send: Any = None
    request = usage.RequestUsage(send, "m", None)
    request.states.append(state)
    usage._CURRENT.set(request)
    rounds = []
    for _ in range(num_rounds):
        start = time.thread_time()
        for _ in range(num_requests):
            monitor.watch(body)
            if request.on_first_request:  # as in `track_engine_requests`
                request.on_first_request(request.model, state)
        await asyncio.sleep(1.1)  # the counts of a second are passed to Ray together
        rounds.append((time.thread_time() - start) / num_requests * 1e6)
    return min(rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--requests", type=int, default=1000, help="requests in a round of one second")
    options = parser.parse_args()
    results = {}
    with connect_to_ray(None, num_cpus=1):  # without Ray, its metrics record nothing
        for name, (profile, body) in CASES.items():
            results[name] = round(asyncio.run(measure(PROFILES[profile], body, options.rounds, options.requests)), 1)
            print(f"{name:56}{results[name]:6.1f} µs")
    print(json.dumps({"CPU µs per request": results}))


if __name__ == "__main__":
    main()
