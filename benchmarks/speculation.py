"""Measures speculative decoding on SmolLM2-135M.

The methods are n-gram for edits of a text and, with --draft, a draft model.

The servers have the engine arguments of `raylm serve`. All run at the same time, but only one gets requests. A round
measures the same requests without speculation, with each kind of speculation, and without it again. Ratios are relative
to the mean of the two measurements without speculation, and the ratio of these two shows the noise of the machine.
Prefix caching is disabled, so that repeated texts need the same time. The script prints a table, and then one JSON
object.

    python benchmarks/speculation.py --quick
    python benchmarks/speculation.py --draft runs/draft/export

Those servers run on the CPU. With --url, the script instead measures one running server, on any device:

    python benchmarks/speculation.py --url http://127.0.0.1:8000 --prompts prompts.jsonl
"""

import argparse
import json
import logging
import os
import random
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

import httpx
import torch
from prometheus_client.parser import text_string_to_metric_families

sys.path.insert(0, str(Path(__file__).parents[1]))
import benchmarks  # noqa: F401  (ignores running Ray clusters)
from raylm.config.serving import ServeConfig
from raylm.config.speculative import SpeculationConfig
from raylm.models.files.folder import resolve_model_folder
from raylm.serving.application import make_replica_environment
from raylm.serving.engine_args import build_vllm_argv
from raylm.utils.cores import count_cores
from raylm.utils.dtypes import has_native_bf16
from tests.serving.servers import bare_server

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
CONCURRENCIES = (1, 16, 64)
Messages = list[dict[str, Any]]
DrawTasks = Callable[[int, int], list[Messages]]
"""Returns conversations, given their number and a seed."""
KINDS: Mapping[str, Mapping[str, Any]] = {
    "ngram": {"method": "ngram"},
    "ngram, always": {"method": "ngram", "off_above": None},
}
_COUNTER_PREFIX = "vllm:spec_decode_num_"
_TEXTS = (
    "The old lighthouse stood at the end of the harbour wall, where the wind never rested. Every evening the keeper "
    "climbed the narrow stairs with a lamp in one hand and a loaf of bread in the other. He liked to watch the fishing "
    "boats come home, and he knew each of them by the sound of its engine long before he could see its sails.",
    "Rivers carry more than water to the sea. They move sand, clay and small stones, and in times of flood they take "
    "whole trees along. Where the current becomes slow, this load sinks to the bottom, and over many years new land "
    "grows there. Farmers have always valued such land, because it is flat, rich and easy to work.",
    "Bread needs only flour, water, salt and time. The flour is mixed with water first and left alone for an hour, so "
    "that it can swell. Then salt and a little yeast are added, and the dough is folded several times. It should rest "
    "in a cool place overnight, and in the morning it is baked in a very hot oven until the crust is dark.",
    "The city library opened its new reading room last spring. It has tall windows, wooden tables and a lamp at every "
    "seat. Visitors may bring their own books, but most of them come for the newspapers, which hang on long sticks "
    "beside the door. On cold days every chair is taken before noon, and nobody speaks above a whisper.",
    "A good knife is the first tool of every cook. It should lie well in the hand, and its blade must be kept sharp, "
    "because a dull one slips and is dangerous. After use it is washed at once and dried with a cloth. It never goes "
    "into a drawer with other tools, where the edge would touch metal and lose its bite within a week.",
    "Swallows return to the same barn each year in the last days of April. They repair the nest with mud from the pond "
    "and line it with feathers and straw. Four or five eggs are laid, and both parents feed the young from dawn until "
    "dark. By the end of summer the family gathers on the wires, and one morning all of them are gone.",
)


@dataclass(frozen=True, slots=True)
class Measured:
    """One load on one server. answers: the texts, in the order of the requests."""

    tokens_per_second: float
    answers: tuple[str, ...]
    counts: Counter[str]
    """Counts of proposed and accepted tokens."""


def edit_tasks(count: int, seed: int = 0) -> list[Messages]:
    """Requests to copy a paragraph and correct its spelling: the work that n-gram speculation is made for."""
    draw = random.Random(seed)
    tasks: list[Messages] = []
    for number in range(count):
        words = _TEXTS[number % len(_TEXTS)].split()
        first = draw.randrange(len(words) // 3)
        words = words[first:] + words[:first]
        for place in draw.sample([place for place, word in enumerate(words) if len(word) > 4], 5):
            word = words[place]
            at = draw.randrange(1, len(word) - 2)
            words[place] = word[:at] + word[at + 1] + word[at] + word[at + 2 :]
        text = " ".join(words)
        request = f"Correct the spelling of this text. Repeat the whole text and change nothing else:\n\n{text}"
        tasks.append([{"role": "user", "content": request}])
    return tasks


def draw_prompts(file: Path, count: int, seed: int) -> list[Messages]:
    """Draws conversations from a JSON Lines file with `prompt` or `messages`, leaving out their final replies."""
    rows = [json.loads(line) for line in file.read_bytes().splitlines() if line.strip()]
    tasks = []
    for row in random.Random(seed).choices(rows, k=count):
        prompt = row.get("messages") or row["prompt"]
        messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        tasks.append(messages[:-1] if messages[-1]["role"] == "assistant" else messages)
    return tasks


def measure_server(
    url: str, draw_tasks: DrawTasks, *, concurrencies: Sequence[int], rounds: int, max_tokens: int
) -> None:
    """Prints a running server's throughput and acceptance at each concurrency. Every run sends the same requests."""
    measure_load(url, edit_tasks(2), concurrency=2, max_tokens=16)
    for concurrency in concurrencies:
        tasks = draw_tasks(rounds * max(concurrency, 4), concurrency)
        load = measure_load(url, tasks, concurrency=concurrency, max_tokens=max_tokens)
        rate = compute_acceptance(load.counts)["acceptance_rate"]
        accepted = "nothing drafted" if rate is None else f"{rate:.0%} of drafted tokens accepted"
        print(f"{concurrency} at once: {load.tokens_per_second:.1f} tokens/s, {accepted}", flush=True)


def measure_load(url: str, tasks: Sequence[Messages], *, concurrency: int, max_tokens: int) -> Measured:
    """Sends all tasks, `concurrency` at a time, to an idle server. url: `http://HOST:PORT`."""
    options: dict[str, Any] = {"max_tokens": max_tokens, "temperature": 0}
    with httpx.Client(base_url=url, timeout=600, trust_env=False) as client, ThreadPoolExecutor(concurrency) as threads:
        if key := os.environ.get("VLLM_API_KEY"):
            client.headers["authorization"] = f"Bearer {key}"
        options["model"] = client.get("/v1/models").raise_for_status().json()["data"][0]["id"]

        def ask(messages: Messages) -> tuple[str, int]:
            response = client.post("/v1/chat/completions", json={"messages": messages, **options}).raise_for_status()
            answer = response.json()
            return answer["choices"][0]["message"]["content"] or "", answer["usage"]["completion_tokens"]

        before = parse_draft_counts(client.get("/metrics").text)
        started = time.perf_counter()
        answers = list(threads.map(ask, tasks))
        seconds = time.perf_counter() - started
        counts = parse_draft_counts(client.get("/metrics").text) - before
    return Measured(sum(tokens for _, tokens in answers) / seconds, tuple(text for text, _ in answers), counts)


@contextmanager
def server(config: ServeConfig) -> Iterator[str]:
    """vLLM's server with the arguments and variables of our replica's engine. Yields its address when it answers."""
    words = build_vllm_argv(
        config, resolve_model_folder(config.model), on_cpu=True, native_bf16=has_native_bf16(torch.device("cpu"))
    )
    variables = make_replica_environment(config, on_cpu=True) | {"OMP_NUM_THREADS": str(count_cores())}
    with tempfile.TemporaryDirectory() as folder, bare_server(words, variables, Path(folder) / "log") as url:
        yield url


def parse_draft_counts(text: str) -> Counter[str]:
    """Returns the numbers of `drafts`, `draft_tokens` and `accepted_tokens`, summed over all engines.

    Args:
        text: The response from /metrics.
    """
    counts = Counter[str]()
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            if sample.name.startswith(_COUNTER_PREFIX) and sample.name.endswith("_total"):
                counts[sample.name.removeprefix(_COUNTER_PREFIX).removesuffix("_total")] += int(sample.value)
    return counts


def compute_acceptance(counts: Counter[str]) -> dict[str, float | None]:
    """Returns two metrics, which are None if no tokens were drafted.

    `acceptance_rate` is the fraction of the drafted tokens that the target model has accepted. `mean_accepted_length`
    is the mean number of tokens of a step with drafted tokens, including the target model's own token.
    """
    num_accepted = counts["accepted_tokens"]
    num_drafts = counts["drafts"]
    if not num_drafts:
        return {"acceptance_rate": None, "mean_accepted_length": None}
    return {
        "acceptance_rate": round(num_accepted / counts["draft_tokens"], 4),
        "mean_accepted_length": round(1 + num_accepted / num_drafts, 3),
    }


def compare(
    urls: Mapping[str, str], draw_tasks: DrawTasks, *, concurrency: int, rounds: int, max_tokens: int
) -> dict[str, Any]:
    """Medians over rounds: tokens/s without, and for each kind its ratio and what was accepted."""
    ratios: dict[str, list[float]] = {name: [] for name in urls if name != "none"}
    last: dict[str, Measured] = {}
    plain = []
    noise = []
    same = []
    for number in range(rounds):
        tasks = draw_tasks(max(concurrency, 4), 1000 * concurrency + number)

        def measure(name: str, tasks: Any = tasks) -> Measured:
            return measure_load(urls[name], tasks, concurrency=concurrency, max_tokens=max_tokens)

        before = measure("none")
        for name in ratios:
            last[name] = measure(name)
        after = measure("none")
        mean = (before.tokens_per_second + after.tokens_per_second) / 2
        plain.append(mean)
        noise.append(after.tokens_per_second / before.tokens_per_second)
        for name, found in ratios.items():
            found.append(last[name].tokens_per_second / mean)
            same += [ours == theirs for ours, theirs in zip(last[name].answers, before.answers, strict=True)]
    return {
        "tokens_per_second": round(statistics.median(plain), 1),
        "none_to_none": round(statistics.median(noise), 3),
        "same_completions": round(sum(same) / len(same), 4) if same else None,
        "kinds": {
            name: {"speed_up": round(statistics.median(found), 3), **compute_acceptance(last[name].counts)}
            for name, found in ratios.items()
        },
    }


def benchmark(
    model: str,
    kinds: Mapping[str, Mapping[str, Any]],
    draw_tasks: DrawTasks,
    *,
    concurrencies: tuple[int, ...],
    rounds: int,
    max_tokens: int,
    dtype: Literal["float32", "auto"],
) -> dict[str, Any]:
    """The measurements by concurrency; prints a line for each."""
    base = ServeConfig(
        model=model,
        name="model",
        dtype=dtype,
        kv_cache_gib=0.5,
        max_model_len=1024 if draw_tasks is edit_tasks else None,
        engine={"enable_prefix_caching": False},
    )
    table: dict[str, Any] = {}
    with ExitStack() as servers:
        urls = {"none": servers.enter_context(server(base))}
        for name, settings in kinds.items():
            section = SpeculationConfig.model_validate(settings)
            urls[name] = servers.enter_context(server(base.model_copy(update={"speculation": section})))
        for url in urls.values():
            measure_load(url, edit_tasks(2), concurrency=2, max_tokens=16)
        print(f"{'at once':>7}  {'kind':14} {'tokens/s':>8}  {'ratio':>5}  {'accepted':>8}  {'length':>6}")
        for concurrency in concurrencies:
            found = compare(urls, draw_tasks, concurrency=concurrency, rounds=rounds, max_tokens=max_tokens)
            table[str(concurrency)] = found
            rate = found["tokens_per_second"]
            print(f"{concurrency:7}  {'none':14} {rate:8.1f}  {found['none_to_none']:5.2f}", flush=True)
            for name, row in found["kinds"].items():
                accepted = "-" if row["acceptance_rate"] is None else f"{row['acceptance_rate']:.0%}"
                length = "-" if row["mean_accepted_length"] is None else f"{row['mean_accepted_length']:.2f}"
                speed_up = row["speed_up"]
                print(
                    f"{'':7}  {name:14} {rate * speed_up:8.1f}  {speed_up:5.2f}  {accepted:>8}  {length:>6}", flush=True
                )
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--max-tokens", type=int, default=96)
    parser.add_argument("--concurrencies", nargs="+", type=int, default=list(CONCURRENCIES))
    parser.add_argument(
        "--kinds", nargs="*", choices=list(KINDS), default=list(KINDS), help="n-gram with and without off_above"
    )
    parser.add_argument("--dtype", choices=["float32", "auto"], default="float32", help="auto: as raylm serve takes it")
    parser.add_argument("--model", default=SMOLLM2, help="Hub ID or folder (default: SmolLM2-135M)")
    parser.add_argument("--draft", help="folder of a draft model to measure as well")
    parser.add_argument("--prompts", type=Path, help="JSON Lines with `prompt` or `messages` (default: text edits)")
    parser.add_argument("--url", help="measure this running server; its key is read from VLLM_API_KEY")
    parser.add_argument("--quick", action="store_true", help="one round")
    options = parser.parse_args()
    logging.basicConfig(level=logging.WARNING)
    draw_tasks: DrawTasks = partial(draw_prompts, options.prompts) if options.prompts else edit_tasks
    draw_tasks(1, 0)  # an unreadable file fails before any server starts
    rounds = 1 if options.quick else options.rounds
    if options.url:
        url = options.url.rstrip("/").removesuffix("/v1")
        measure_server(
            url, draw_tasks, concurrencies=options.concurrencies, rounds=rounds, max_tokens=options.max_tokens
        )
        return
    kinds = {name: KINDS[name] for name in options.kinds}
    if options.draft:
        kinds["draft"] = {"method": "draft_model", "model": options.draft}
    table = benchmark(
        options.model,
        kinds,
        draw_tasks,
        concurrencies=tuple(options.concurrencies),
        rounds=rounds,
        max_tokens=options.max_tokens,
        dtype=options.dtype,
    )
    print(
        json.dumps(
            {
                f"{kind}, {concurrency} at once": {
                    "tokens/s with / without speculation": row["speed_up"],
                    "fraction of proposed tokens accepted": row["acceptance_rate"],
                    "tokens per forward pass": row["mean_accepted_length"],
                }
                for concurrency, found in table.items()
                for kind, row in found["kinds"].items()
            }
        )
    )


if __name__ == "__main__":
    main()
