"""Measures the cost of the gateway: one replica with and without it, in turn.

python benchmarks/serve_scale.py --quick
"""

import argparse
import asyncio
import json
import logging
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent))
from serve_overhead import Load, free_port, measure, tiny_model

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.serving.server import run_server
from raylm.utils.cluster import connect_to_ray


def run_cost(folder: str, rounds: int, *, quick: bool) -> dict[str, dict[str, float]]:
    """Gateway to direct, one replica: ratios of the medians of throughput and time to first token, by load."""
    loads = [
        Load(concurrency, stream, concurrency * (4 if quick else 8), 64)
        for stream in (False, True)
        for concurrency in (1, 16)
    ]
    figures: dict[tuple[str, Load], list[Any]] = {}
    for _ in range(rounds):
        for gateway in ("auto", "always"):
            with run_server(config_of(folder, gateway=gateway)) as server:
                asyncio.run(measure(server.url, "tiny", Load(4, True, 8, 8)))
                for load in loads:
                    figures.setdefault((gateway, load), []).extend(
                        asyncio.run(measure(server.url, "tiny", load)) for _ in range(3)
                    )
    table = {}
    for load in loads:
        direct = figures["auto", load]
        hop = figures["always", load]
        table[f"gateway / direct, {'streamed' if load.stream else 'complete'}, {load.concurrency} at once"] = {
            title: round(_median(hop, name) / _median(direct, name), 3)
            for name, title in (("tokens_per_second", "throughput"), ("time_to_first_token_s", "time to first token"))
        }
    return table


def _median(figures: list[Any], name: str) -> float:
    return statistics.median(getattr(figure, name) for figure in figures)


def config_of(folder: str, **settings: Any) -> ServeConfig:
    common = {"model": folder, "name": "tiny", "dtype": "float32", "kv_cache_gib": 1, "max_model_len": 2048}
    return load_config(ServeConfig, {**common, "port": free_port(), **settings})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true", help="one round of fewer requests")
    options = parser.parse_args()
    logging.basicConfig(level=logging.WARNING)
    with tempfile.TemporaryDirectory() as scratch, connect_to_ray(None):
        folder = tiny_model(Path(scratch) / "tiny")
        print(json.dumps(run_cost(folder, 1 if options.quick else 2, quick=options.quick)))


if __name__ == "__main__":
    main()
