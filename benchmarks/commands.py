"""Times whole commands and their Python calls against the plain tool, from start to result, with SmolLM2-135M.

    python benchmarks/commands.py --data FOLDER [--case NAME ...] [--rounds 3] [--python-rounds N] [--baseline CHECKOUT]

FOLDER has the datasets (see measure.py). Each side is a new process on the CPU, offline, in a new folder with empty
data caches. The sides alternate, and seconds are medians of the wall clock until the process exits, or for `chat` until
its first token. A speed is the plain tool's seconds divided by raylm's, so above 1, raylm is faster.

raylm has its default settings (timed_commands/cases.py). The plain tools (timed_commands/plain.py) have theirs, except
that they get raylm's precision and answer length, and vLLM gets its eager mode, cache size and threads. They do less in
some cases: `evaluate` also computes both models' losses, `stats` finds loss masks and near duplicates, `preview` checks
the first rows, and `export` and `merge` check the files that they write. `runs` lists 500 runs of 2,000 steps.

vLLM's default `block_size` on a CPU is longer than the shared system prompt, which lists ten intents in 99 tokens, so
it doesn't cache that prompt. Its users can set the same size as raylm does. They can also run its engine in one
process, as raylm does, with `VLLM_ENABLE_V1_MULTIPROCESSING=0`.

"Same answers" is the lowest share of completions, verdicts, scores, rows or sampled weights that a side has in common
with the plain tool. The last line of stdout is one JSON object.
"""

import argparse
import compileall
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, ROOT, summarize_rounds, take_turns
from benchmarks.timed_commands import plain
from benchmarks.timed_commands.answers import STDOUT_FILE, compute_equal_share
from benchmarks.timed_commands.cases import CASES, Case
from benchmarks.timed_commands.inputs import Inputs

PLAIN = "plain tool"
COMMAND = "command"
CALL = "Python call"
BASELINE = "baseline"
_OFFLINE = {"HF_HUB_OFFLINE": "1", "VLLM_NO_USAGE_STATS": "1", "RAY_USAGE_STATS_ENABLED": "0"}


@dataclass(frozen=True)
class Side:
    """Python's arguments, and the checkout from which it imports raylm."""

    arguments: Sequence[str]
    checkout: Path = ROOT


@dataclass(frozen=True)
class Timing:
    """One round of one side. `answers` is empty if the case has none to compare."""

    seconds: float
    answers: Sequence[object] = field(default=(), repr=False)


def list_sides(case: Case, dtype: str, baseline: Path | None) -> dict[str, Side]:
    """Returns the ways to do a case's job."""
    sides = {COMMAND: Side(["-m", "raylm.cli", *case.command.split()])}
    if case.plain:
        sides[PLAIN] = Side([plain.__file__, dtype, *case.plain.split()])
    if case.call:
        sides[CALL] = Side(["-c", f"import raylm; print({case.call}, flush=True)"])
    if baseline:
        sides[BASELINE] = replace(sides[COMMAND], checkout=baseline)
    return sides


def time_side(case: Case, side: Side, inputs: Inputs) -> Timing:
    """Runs a side once, in a new folder. Exits with its log if it fails."""
    with tempfile.TemporaryDirectory(dir=inputs.work) as scratch, tempfile.TemporaryFile() as log:
        folder = Path(scratch)
        if case.dataset:
            inputs.write_rows(case.dataset, case.num_rows, folder)
        if case.fixture:
            inputs.link_fixture(case.fixture, folder)
        command = [sys.executable, *side.arguments]
        environment = make_environment(side, folder)
        started = time.perf_counter()
        with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=log) as process:
            printed = process.stdout.read(1)
            first_output = time.perf_counter()
            printed += process.stdout.read()
        ended = first_output if case.ends_at_first_output else time.perf_counter()
        if process.returncode:
            log.seek(0)
            output = (printed[-3000:] + log.read()[-3000:]).decode(errors="replace")
            raise SystemExit(f"{' '.join(side.arguments)} failed:\n{output}")
        (folder / STDOUT_FILE).write_bytes(printed)
        return Timing(round(ended - started, 2), case.read_answers(folder) if case.read_answers else ())


def make_environment(side: Side, folder: Path) -> dict[str, str]:
    """Moves raylm's and Datasets' caches into the folder. Downloaded models and compiled Python code stay shared."""
    from huggingface_hub.constants import HF_HUB_CACHE

    caches = {"HF_HOME": f"{folder}/.cache", "HF_DATASETS_CACHE": f"{folder}/.datasets", "HF_HUB_CACHE": HF_HUB_CACHE}
    environment = {**os.environ, **_OFFLINE, **caches, "PYTHONPATH": str(side.checkout), "CUDA_VISIBLE_DEVICES": ""}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    return environment


def summarize_case(case: Case, timings: Mapping[str, Sequence[Timing]], baseline_commit: str) -> dict[str, object]:
    """Returns a case's row. Every row has all columns, so that the page shows them as one table."""
    seconds = summarize_rounds(timings, lambda timing: timing.seconds)
    medians = {name: statistics.median(values) for name, values in seconds.items()}

    def compute_speed(side: str, other: str) -> float | None:
        return round(medians[other] / medians[side], 2) if {side, other} <= medians.keys() else None

    same_answers = None
    if case.read_answers:
        expected = timings[PLAIN][0].answers
        ours = [timing.answers for side in (COMMAND, CALL) for timing in timings.get(side, ())]
        same_answers = f"{min(compute_equal_share(answers, expected) for answers in ours):.1%}"
    rounds = str(len(seconds[COMMAND]))
    if len(seconds.get(CALL, seconds[COMMAND])) != len(seconds[COMMAND]):
        rounds += f" (call: {len(seconds[CALL])})"
    return {
        "rows": case.num_rows or None,
        "plain tool": case.tool,
        "its seconds": medians.get(PLAIN),
        "command's seconds": medians[COMMAND],
        "Python call's seconds": medians.get(CALL),
        "command's speed": compute_speed(COMMAND, PLAIN),
        "call's speed": compute_speed(CALL, PLAIN),
        "speed / earlier commit": f"{compute_speed(COMMAND, BASELINE)} ({baseline_commit})" if baseline_commit else "",
        "same answers": same_answers,
        "rounds": rounds,
        "seconds": seconds,
    }


def choose_dtype() -> str:
    """Returns the type that raylm computes in on this CPU."""
    import torch

    from raylm.utils.dtypes import has_native_bf16

    return "bfloat16" if has_native_bf16(torch.device("cpu")) else "float32"


def compare(options: argparse.Namespace, inputs: Inputs) -> dict[str, dict[str, object]]:
    """Times the cases one after the other, and returns their rows."""
    baseline_commit = ""
    if options.baseline:
        baseline_commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=options.baseline, text=True)[:8]
    for checkout in filter(None, (ROOT, options.baseline)):
        compileall.compile_dir(checkout / "raylm", quiet=1)
    dtype = choose_dtype()
    limits = {} if options.python_rounds is None else {CALL: options.python_rounds}
    rows = {}
    for name in options.case:
        print(f"Starting {name}", flush=True)
        case = CASES[name]
        case = replace(case, num_rows=min(case.num_rows, options.max_rows or case.num_rows))
        sides = list_sides(case, dtype, options.baseline)
        turns = {title: partial(time_side, case, side, inputs) for title, side in sides.items()}
        timings = take_turns(turns, options.rounds, limits)
        rows[name] = summarize_case(case, {side: found for side, found in timings.items() if found}, baseline_commit)
        print(f"{name}:", ", ".join(f"{key} {value}" for key, value in rows[name].items() if value), flush=True)
    return rows


def main() -> None:
    def absolute(path: str) -> Path:
        return Path(path).resolve()

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=absolute, required=True)
    parser.add_argument("--case", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--python-rounds", type=int, help="fewer rounds for the Python calls, or 0 to skip them")
    parser.add_argument("--baseline", type=absolute, help="another Git checkout, whose commands are timed too")
    parser.add_argument("--work", type=absolute, help="keeps the LoRA run, the reward model and the 500 runs for reuse")
    parser.add_argument("--max-rows", type=int, help="shortens every dataset, to try the benchmark out")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        work = options.work or Path(scratch)
        work.mkdir(parents=True, exist_ok=True)
        print(json.dumps(compare(options, Inputs(options.data, work))))


if __name__ == "__main__":
    main()
