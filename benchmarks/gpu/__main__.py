"""Runs raylm's commands on one GPU, beside other tools and beside its own plan.

    make bench-gpu                      all cases, the most telling first, for at most 15 minutes
    make bench-gpu ARGS='lora serve'    only these
    make bench-gpu ARGS=--rehearse      on a CPU with tiny models, which checks the benchmark and measures nothing

Each result is printed as soon as it's known, and saved in benchmarks/results/gpu.json. A case that fails shows its
error, and the others go on. Large models have their published shapes and random weights, so only SmolLM2 is downloaded.
They need 50 GB of disk space, and the `zero3` case and the peers need a GPU with 80 GB. Rows come from GSM8K if
RAYLM_SHARED is set (see measure.py), and otherwise from examples/tickets.csv. Every figure is from a single run.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from benchmarks.gpu import inference, training
from benchmarks.gpu.bench import Bench, Result
from benchmarks.measure import RESULTS, machine, shown
from benchmarks.rounds import ROOT
from raylm.cluster.gpus import read_visible_gpus

Case = Callable[[Bench], Iterator[Result]]

CASES: dict[str, Case] = {
    "smollm2": inference.run_readme_example,
    "lora": partial(training.compare_adapters, method="lora"),
    "lisa": training.fit_lisa,
    "serve": inference.compare_servers,
    "compile": training.compare_compilation,
    "zero3": training.compare_zero3,
    "qlora": partial(training.compare_adapters, method="qlora"),
    "generate": inference.compare_generation,
    "sweep": training.compare_sweep,
}
PACKAGES = (
    "raylm",
    "torch",
    "transformers",
    "ray",
    "vllm",
    "deepspeed",
    "bitsandbytes",
    "trl",
    "liger-kernel",
    "unsloth",
)
_CLEANUP_S = 30


def run_case(name: str, case: Case, bench: Bench) -> Iterator[Result]:
    """Prints and yields a case's results. If it fails or runs out of time, the last one has the error."""
    started = time.monotonic()
    print(f"\n{name}", flush=True)
    try:
        bench.check_time()
        for result in case(bench):
            print(format_result(result), flush=True)
            yield result
    except Exception as error:  # the other cases may still work
        failure = Result("failed", error=f"{type(error).__name__}: {error}")
        print(format_result(failure), flush=True)
        yield failure
    finally:
        bench.remove_outputs()
    print(f"  ({time.monotonic() - started:.0f} s)", flush=True)


def format_result(result: Result) -> str:
    """Returns a result's line, followed by its error."""
    figures = ", ".join(f"{name} {shown(value)}" for name, value in result.figures.items())
    return f"  {result.name}: {figures}{result.error}"


def describe_setup() -> dict[str, str]:
    """Returns the hardware and the software, which are saved with each case."""
    commit = subprocess.run(["git", "describe", "--always", "--dirty"], cwd=ROOT, capture_output=True, text=True)
    setup = {"date": date.today().isoformat(), "commit": commit.stdout.strip(), "cpu": machine()}
    for gpu in read_visible_gpus()[:1]:
        setup["gpu"] = f"{gpu.name}, {gpu.total_bytes / 2**30:.0f} GiB"
    for package in PACKAGES:
        with suppress(PackageNotFoundError):
            setup[package] = version(package)
    return setup


def save_case(file: Path, name: str, setup: dict[str, str], results: list[Result]) -> None:
    """Replaces one case in the report."""
    report = json.loads(file.read_text()) if file.exists() else {}
    rows = {result.name: {"error": result.error} if result.error else result.figures for result in results}
    report[name] = {"setup": setup, "results": rows}
    file.write_text(json.dumps(report, indent=1, ensure_ascii=False) + "\n")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--rehearse", action="store_true", help="use the CPU and tiny models, and save nothing")
    parser.add_argument("--minutes", type=float, default=15, help="the time limit")
    parser.add_argument("--models", type=Path, help="a folder that keeps the random models for the next time")
    parser.add_argument("--report", type=Path, default=RESULTS / "gpu.json")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown case {min(unknown)}. Use {', '.join(CASES)}.")
    if not options.rehearse and not read_visible_gpus():
        parser.error("found no NVIDIA GPU. To check the benchmark without one, add --rehearse.")
    return options


def main() -> None:
    """Runs the cases in order. Exits with an error if one of them has failed."""
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the running commands are stopped too
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    os.environ["CUDA_VISIBLE_DEVICES"] = "" if options.rehearse else first_gpu
    deadline = time.monotonic() + 60 * options.minutes - _CLEANUP_S
    setup = describe_setup()
    print("; ".join(f"{name} {value}" for name, value in setup.items()), flush=True)
    failed = []
    with tempfile.TemporaryDirectory() as scratch:
        models = options.models or Path(scratch, "models")
        bench = Bench(Path(scratch), models.resolve(), deadline, is_rehearsal=options.rehearse)
        for name in options.cases or CASES:
            results = []
            for result in run_case(name, CASES[name], bench):
                results.append(result)
                if not options.rehearse:
                    save_case(options.report, name, setup, results)
            if any(result.error for result in results):
                failed.append(name)
    if failed:
        sys.exit(f"\nTo repeat the cases that failed: make bench-gpu ARGS='{' '.join(failed)}'")


if __name__ == "__main__":
    main()
