"""Measures how a run's startup time, reading speed and memory depend on the size of its data.

    python benchmarks/data_pipeline.py [--only start|reading|memory] [--tokens 15e6 500e6] [--rows 1e5 1e7] [--rounds 1]
        [--chats 1e6 3e6]

Start: `raylm train` with default settings, a tiny model and an empty cache, up to the end of step 1. The conversations
are in 200 JSON Lines and Parquet files, in random order or sorted by length. A tenth are too long for the model,
by a margin that makes the true number of steps known. The tokenized text is what the cache holds at that point, so it
includes what the feeder has read ahead.

Reading and memory each start a run with `training.max_steps` for one epoch, and its feeder. This process is its only
worker, as with `raylm train`, but has no model. So the data are read as fast as possible, from all windows.

The data repeat one piece, because tokenizing 500M tokens takes half an hour on two cores. They are a folder of hard
links to one small file, whose tokens are in the cache. All else is as for any data: each file is indexed, and each
piece is read from the cache, checked and shuffled.

- Reading: conversations (see tokenizing.py), the default sizes of pieces and windows, and an object store of at most
  half the tokens of the large data. CPU time is that of all threads of the worker. The clock includes waiting for the
  feeder. The small data are read three times before and after the large data, and the numbers are medians. A last row
  has the default micro-batch, whose overhead is spread over fewer tokens.
- Memory: short conversations and small windows, so that the small data also fill several. Each size has a new process
  and a new Ray. The peak is that of resident memory without shared pages, from the start to the last window.

The last line of stdout is one JSON object.
"""

import argparse
import json
import math
import multiprocessing
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import accumulate, cycle, islice, product
from pathlib import Path
from statistics import median

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq

sys.path.insert(0, str(Path(__file__).parents[1]))

from benchmarks.tokenizing import (
    NUM_CPUS,
    ProcessUsage,
    format_rows,
    load_chats,
    load_tokenizer,
    make_chat,
    watch_processes,
)
from raylm.cluster.connection import WORKER_ENVIRONMENT, connect_to_ray
from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.micro_batches import PackingOptions, plan_micro_batches
from raylm.data.batching.reader import StepReader
from raylm.data.tokenization.table import gather_examples
from raylm.runs.metrics import read_metrics
from raylm.storage.arrow_tables import decode_table
from raylm.storage.cache import Cache

GLOBAL_BATCH_SIZE = 360
BYTES_PER_TOKEN = 4
"""Size of a token id. A window also has masks and a few numbers for each row."""
SMALL_PASSES = 3
SHORT_ROWS_PER_FILE = 10_000
SMALL_WINDOW_BYTES = 2 * 2**20
NUM_FILES = 200
CONTEXT = 128
IDLE_S = 2
"""Time in which a feeder that did not wait for the worker would read many small windows."""


@dataclass(frozen=True, slots=True)
class CachedPiece:
    """A file of one piece, whose tokens are in the cache for this model and this `data.max_seq_len`."""

    file: Path
    model: Path
    cache: Path
    max_seq_len: int
    num_tokens: int
    num_rows: int


@dataclass(frozen=True, slots=True)
class OpenRun:
    """A started run.

    Attributes:
        make_step_reader: Returns the reader of a new worker.
        count_windows: Returns the number of windows that the driver and the feeder have read so far.
    """

    config: TrainConfig
    make_step_reader: Callable[[], StepReader]
    count_windows: Callable[[], int]


@dataclass(frozen=True, slots=True)
class ReadingSpeed:
    """One pass of a worker over all micro-batches of a run."""

    tokens_per_cpu_s: float
    tokens_per_s: float
    num_windows: int


@dataclass(frozen=True, slots=True)
class MemoryUse:
    """The peak memory of a run, and the windows that it has read: in total, and while it waits in its first step."""

    driver_mib: float
    feeder_mib: float
    num_windows: int
    num_early_windows: int


@dataclass(frozen=True, slots=True)
class Start:
    """A run at the end of step 1. driver_mib: its peak memory, which includes the worker's."""

    seconds: float
    text_mib: float
    tokenized_mib: float
    step_error: float
    driver_mib: float


def save_model(folder: Path, **shape: int) -> None:
    """Saves the tokenizer with a tiny model, which a run needs to start. No weights are loaded."""
    from tests.support.tiny_model import build_tiny_model

    tokenizer = load_tokenizer(load_chats())
    build_tiny_model(folder, vocab_size=len(tokenizer), **shape)
    tokenizer.save_pretrained(folder)


def write_chats(folder: Path, num_words: np.ndarray) -> np.ndarray:
    """Writes conversations with about this many tokens, and returns their sizes as JSON. Both are (files, rows)."""
    words = "the model answers a question about numbers and words with care while reading long stories "
    answers = [" ".join(islice(cycle(words.split()), count)) for count in range(num_words.max() + 1)]
    folder.mkdir()
    sizes = []
    for number, counts in enumerate(num_words.tolist()):
        # The texts are numbered, so that Parquet can't store repeats only once.
        chats = [make_chat(f"{number}", f"{index} {answers[count]}") for index, count in enumerate(counts)]
        lines = list(format_rows(chats))
        sizes.append([len(line) for line in lines])
        if number % 2:
            pq.write_table(pa.table({"messages": chats}), folder / f"{number:03d}.parquet")
        else:
            (folder / f"{number:03d}.jsonl").write_text("".join(lines))
    return np.array(sizes)


def train_one_step(model: Path, data: Path, run: Path, cache: Path) -> ProcessUsage:
    """Starts `raylm train`, kills it and its Ray after step 1, and returns what the driver has used."""
    command = [str(Path(sys.executable).with_name("raylm")), "train", str(model), f"data={data}", f"output={run}"]
    with watch_processes() as usages, psutil.Popen([*command, f"cache={cache}", "address=local"]) as driver:
        while not read_metrics(run):
            if driver.poll() is not None:
                raise SystemExit("the run has failed")
            time.sleep(0.2)
        for process in [driver, *driver.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.kill()
    return usages[driver.pid]


def measure_start(model: Path, num_chats: int, *, is_sorted: bool) -> Start:
    """Trains for one step in a new process, with an empty cache."""
    rng = np.random.default_rng(0)
    is_usable = rng.random(num_chats) < 0.9
    num_words = np.where(is_usable, rng.integers(5, CONTEXT // 2, num_chats), rng.integers(CONTEXT, 200, num_chats))
    if is_sorted:
        num_words.sort()
    with tempfile.TemporaryDirectory(dir=model.parent) as scratch:
        folder = Path(scratch)
        sizes = write_chats(folder / "chats", num_words.reshape(NUM_FILES, -1))
        started = time.time()
        usage = train_one_step(model, folder / "chats", folder / "run", folder / "cache")
        seconds = time.time() - started
        cache = Cache(str(folder / "cache"), "tokens")
        tables = (decode_table(cache.read(name)) for name in cache.list_names())
        tokenized_bytes = sum(sizes[table["file"], table["index"]].sum() for table in tables)
        summary = json.loads((folder / "run/data.json").read_text())
    step_error = summary["num_steps"] / math.ceil(is_usable.sum() / summary["examples_per_step"]) - 1
    return Start(seconds, sizes.sum() / 2**20, tokenized_bytes / 2**20, step_error, usage.peak_mib)


def compare_start(model: Path, chat_counts: Sequence[float]) -> dict[str, object]:
    """Returns the results for the start of a default run."""
    save_model(model, max_position_embeddings=CONTEXT)
    results: dict[str, object] = {}
    for num_chats, order in product(chat_counts, ("in random order", "sorted by length")):
        start = measure_start(model, int(num_chats), is_sorted=order == "sorted by length")
        print(start, flush=True)
        results[f"{num_chats:,.0f} conversations, {order}"] = {
            "text, MiB": round(start.text_mib),
            "tokenized by step 1, MiB": round(start.tokenized_mib),
            "error of the estimated steps, %": round(100 * start.step_error, 2),
            "driver's peak, MiB": round(start.driver_mib),
        }
    return results


def cache_piece(file: Path, lines: Sequence[str], model: Path, *, max_seq_len: int) -> CachedPiece:
    """Writes as many lines as fit into one piece, and tokenizes them."""
    from raylm.data.dataset import Use, open_dataset
    from raylm.data.streaming.window_reader import tokenize_all
    from raylm.data.tokenization.source import TokenizerSource

    cache = file.with_name("cache")
    config = DataConfig.model_validate({"train": str(file), "max_seq_len": max_seq_len, "cache": str(cache)})
    num_rows = sum(size <= config.piece_bytes for size in accumulate(map(len, lines)))
    file.write_text("".join(lines[:num_rows]))
    source = TokenizerSource(str(model), "benchmark")
    _, report = tokenize_all(open_dataset(config.train, Use.EXAMPLES, "data", config=config, model=source))
    return CachedPiece(file, model, cache, max_seq_len, report.tokens, report.used)


@contextmanager
def open_run(piece: CachedPiece, num_copies: int, settings: Mapping[str, int]) -> Iterator[OpenRun]:
    """Starts a run of about one epoch over copies of a piece, as `raylm.train` does, but without workers."""
    import ray

    from raylm.trainer.job import Resources
    from raylm.training import attempt
    from raylm.training.data.datasets import prepare_data
    from raylm.training.data.feeder import run_feeder
    from raylm.training.resolve import resolve
    from tests.support.auto import choose_for_cpus

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=piece.file.parent)))
        (folder / "rows").mkdir()
        for number in range(num_copies):
            (folder / f"rows/{number:06d}.jsonl").hardlink_to(piece.file)
        max_steps = num_copies * piece.num_rows // GLOBAL_BATCH_SIZE
        sections = {
            "training.method": "full",
            "model": {"path": str(piece.model)},
            "run": {"output": str(folder / "run")},
            "data": {"train": str(folder / "rows"), "max_seq_len": piece.max_seq_len, "cache": str(piece.cache)},
            "training": {"max_steps": max_steps, "global_batch_size": GLOBAL_BATCH_SIZE},
        }
        resolved = resolve(load_config(TrainConfig, sections, settings))
        run = stack.enter_context(attempt.open_run(resolved))
        prepared = prepare_data(resolved, run.dir.start, folder)
        job = attempt.begin_attempt(run, prepared, choose_for_cpus(run, prepared), Resources())
        order = prepared.order
        fetch = stack.enter_context(run_feeder(job, prepared, lambda event: None)) if prepared.needs_feeder else None
        first_window = ray.put((prepared.table, order))
        if fetch:
            fetch(1)  # in a real run, the feeder starts while the workers load the model

        def make_step_reader() -> StepReader:
            shared_table, shared_order = ray.get(first_window)
            return StepReader(shared_table, shared_order, fetch)

        def count_windows() -> int:
            by_driver = order.num_windows if prepared.is_fully_read else 1
            return by_driver + len(list(job.run_dir.windows.glob("*.json")))

        yield OpenRun(job.config, make_step_reader, count_windows)


def read_batches(run: OpenRun) -> ReadingSpeed:
    """Reads all micro-batches of a run."""
    from raylm.data.batching.prefetch import BatchReader

    reader = BatchReader(run.config.model)
    started = time.perf_counter()
    started_cpu = time.process_time()
    options = PackingOptions(run.config.training.micro_batch_limit, shares_prefixes=True)
    steps = reader.read(
        run.make_step_reader().iter_steps(),
        lambda step: plan_micro_batches(gather_examples(step.table, step.rows), options),
    )
    num_tokens = sum(batch.num_tokens for batches in steps for batch in batches)
    cpu_s = time.process_time() - started_cpu
    return ReadingSpeed(num_tokens / cpu_s, num_tokens / (time.perf_counter() - started), run.count_windows())


def measure_reading(
    piece: CachedPiece, num_tokens: float, *, micro_batch_tokens: int, passes: int
) -> list[ReadingSpeed]:
    """Returns the speed of each pass over data with about this many tokens."""
    num_copies = math.ceil(num_tokens / piece.num_tokens)
    with open_run(piece, num_copies, {"training.micro_batch_tokens": micro_batch_tokens}) as run:
        speeds = [read_batches(run) for _ in range(passes)]
    print(f"{num_copies * piece.num_tokens:,} tokens:", *speeds, sep="\n  ", flush=True)
    return speeds


def measure_spilled_mib() -> float:
    """Returns how much the object store has written to disk since Ray started. Ray has no public function for it."""
    import ray
    from ray._private.internal_api import get_memory_info_reply, get_state_from_address

    state = get_state_from_address(ray.get_runtime_context().gcs_address)
    return get_memory_info_reply(state).store_stats.spilled_bytes_total / 2**20


def compare_reading(model: Path, small_tokens: float, large_tokens: float, *, rounds: int) -> dict[str, object]:
    """Returns the results for the speed of reading."""
    chats = load_chats()
    random.Random(0).shuffle(chats)
    lines = list(format_rows(chats))
    piece = cache_piece(model.with_name("chats.jsonl"), lines, model, max_seq_len=4096)
    with connect_to_ray(None, num_cpus=NUM_CPUS) as ray:
        store_bytes = ray.cluster_resources()["object_store_memory"]
        small = measure_reading(piece, small_tokens, micro_batch_tokens=8192, passes=SMALL_PASSES)
        large = []
        for _ in range(rounds):
            large += measure_reading(piece, large_tokens, micro_batch_tokens=8192, passes=1)
            small += measure_reading(piece, small_tokens, micro_batch_tokens=8192, passes=SMALL_PASSES)
        default = measure_reading(piece, small_tokens, micro_batch_tokens=1024, passes=1)
        spilled_mib = measure_spilled_mib()
    small_row = summarize_speeds(small)
    large_row = summarize_speeds(large)
    ratios = {unit: round(large_row[unit] / small_row[unit], 3) for unit in ("tokens per CPU s", "tokens/s")}
    return {
        **{f"speed with large / small data, {unit}": ratio for unit, ratio in ratios.items()},
        "size of Ray's object store / large data": round(store_bytes / (large_tokens * BYTES_PER_TOKEN), 3),
        "spilled to disk, MiB": round(spilled_mib),
        f"{small_tokens / 1e6:g}M tokens, micro-batches of 8192": small_row,
        f"{large_tokens / 1e6:g}M tokens, micro-batches of 8192": large_row,
        f"{small_tokens / 1e6:g}M tokens, micro-batches of 1024": summarize_speeds(default),
    }


def summarize_speeds(speeds: Sequence[ReadingSpeed]) -> dict[str, int]:
    """Returns the medians of some passes."""
    return {
        "tokens per CPU s": round(median(speed.tokens_per_cpu_s for speed in speeds)),
        "tokens/s": round(median(speed.tokens_per_s for speed in speeds)),
        "windows": speeds[0].num_windows,
    }


def measure_memory(piece: CachedPiece, num_copies: int) -> MemoryUse:
    """Runs through the steps of all windows, without making tensors. Needs a process that has not run anything else."""
    with watch_processes() as usages, open_run(piece, num_copies, {"data.window_bytes": SMALL_WINDOW_BYTES}) as run:
        steps = run.make_step_reader().iter_steps()
        next(steps)
        time.sleep(IDLE_S)
        num_early_windows = run.count_windows()
        for _ in steps:
            pass
        num_windows = run.count_windows()
        (feeder,) = (usage for usage in list(usages.values()) if usage.name.startswith("ray::Feeder"))
    return MemoryUse(usages[os.getpid()].peak_mib, feeder.peak_mib, num_windows, num_early_windows)


def compare_memory(model: Path, small_rows: float, large_rows: float) -> dict[str, object]:
    """Returns the results for memory."""
    chats = (make_chat(f"What is {n} + {n % 97}?", f"{n + n % 97}") for n in range(SHORT_ROWS_PER_FILE))
    piece = cache_piece(model.with_name("sums.jsonl"), list(format_rows(chats)), model, max_seq_len=1024)
    uses = []
    for num_rows in (small_rows, large_rows):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            uses.append(process.submit(measure_memory, piece, math.ceil(num_rows / SHORT_ROWS_PER_FILE)).result())
        print(f"{num_rows:,.0f} rows: {uses[-1]}", flush=True)
    small, large = uses
    return {
        "more memory of the driver with large data, MiB": round(large.driver_mib - small.driver_mib),
        "more memory of the feeder with large data, MiB": round(large.feeder_mib - small.feeder_mib),
        f"{small_rows:,.0f} rows": summarize_memory(small),
        f"{large_rows:,.0f} rows": summarize_memory(large),
    }


def summarize_memory(use: MemoryUse) -> dict[str, int]:
    """Returns a row of the results."""
    return {
        "driver, MiB": round(use.driver_mib),
        "feeder, MiB": round(use.feeder_mib),
        "windows": use.num_windows,
        "windows read before the first step": use.num_early_windows,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=["start", "reading", "memory"])
    parser.add_argument("--chats", type=float, nargs="+", default=[1e6, 3e6], help="conversations for the start")
    parser.add_argument("--tokens", type=float, nargs=2, default=[15e6, 500e6], metavar=("SMALL", "LARGE"))
    parser.add_argument("--rows", type=float, nargs=2, default=[1e5, 1e7], metavar=("SMALL", "LARGE"))
    parser.add_argument("--rounds", type=int, default=1, help="number of passes over the large data of --tokens")
    options = parser.parse_args()
    # PyTorch and Ray read these variables when they are imported.
    store_bytes = round(options.tokens[1] * BYTES_PER_TOKEN / 2)
    os.environ.update(WORKER_ENVIRONMENT, RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES=str(store_bytes))
    result: dict[str, object] = {}
    with tempfile.TemporaryDirectory() as scratch:
        model = Path(scratch) / "model"
        save_model(model)
        if options.only in (None, "start"):
            result |= compare_start(model.with_name("short-context"), options.chats)
        if options.only in (None, "reading"):
            result |= compare_reading(model, *options.tokens, rounds=options.rounds)
        if options.only in (None, "memory"):
            result |= compare_memory(model, *options.rows)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
