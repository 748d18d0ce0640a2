"""Runs benchmarks, and writes docs/benchmarks.md from their results.

    python benchmarks/measure.py                        all that have no result for the current code
    python benchmarks/measure.py guard_cost resume      these; the page keeps the results of the others
    python benchmarks/measure.py --write                only the page

All scripts need hours on two cores, during which nothing else may run. An interrupted call continues with the same
command. benchmarks/results has the last result of each script, with commit, date and machine. RAYLM_SHARED names
the folder with the datasets.
"""

import argparse
import ast
import json
import os
import platform
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import date
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks/results"
PAGE = ROOT / "docs/benchmarks.md"
DATA = os.environ.get("RAYLM_SHARED", "")
RUNS = {
    "sft_throughput": "--rounds 1 --steps 4",
    "alignment_vs_trl": "--rounds 1 --steps 4 --pairs 4 --objectives dpo,reward",
    "grpo_vs_trl": "--rounds 1 --steps 2",
    "distillation_vs_trl": "--rounds 1",
    "distillation": "--tasks sums --methods untrained,online_distill,sft --seconds 180",
    "lisa_memory": "--intervals 30 --interval-steps 1 --tokens 256",
    "expert_layer": "",
    "expert_adapters": "DATA/gsm8k_train_alpaca_format.json attention,2/4,2/32,16/32 attention,2/4,2/32,16/32 --cpus 1",
    "optimizer_step": "--rounds 2",
    "long_context": "--times 2 --types none,ntk",
    "sequence_parallel": "",
    "plan_memory": "--only 5m-full-single,5m-full-fsdp,5m-full-zero3,5m-lora-single,5m-lisa-single,45m-full-single,"
    "13m-lisa-bf16-single,13m-lisa-bf16-fsdp,13m-lisa-bf16-zero3",
    "large_models": "",
    "gpus_needed": "",
    "single_worker": "--rounds 1",
    "resume": "--steps 1",
    "cluster": "",
    "tokenizing": "--rounds 1",
    "near_duplicates": "--rounds 1",
    "data_pipeline": "",
    "vocabulary": "",
    "sweep_overhead": "--trials 6 --bare 1 --peer 2 --only overhead",
    "evaluation": "--data DATA/eval/llm-foundry --rows 60 --tasks arc_easy,openbook_qa",
    "quantized_loss": "DATA/gsm8k_train_alpaca_format.json --rows 100 --rounded int4",
    "generate_overhead": "--rows 200 --rounds 1",
    "serve_overhead": "--quick --models tiny --skip ray_llm",
    "serve_scale": "--quick",
    "serve_soak": "--minutes 4",
    "guard_cost": "",
    "request_drift": "",
    "open_charts": "",
    "speculation": "--quick --concurrencies 1 16",
}
"""Arguments of each script, in the order of the page. DATA is the folder in RAYLM_SHARED."""
INTRODUCTION = """\
# Benchmarks

Written by `make bench`. Each section is a script in `benchmarks/`, whose first lines describe the measurement. The
speed of machines varies, so compare ratios, not absolute speeds. Most ratios are from one short round, so they are
noisy; the defaults of the scripts measure longer. Nothing has run on a GPU yet: `make bench-gpu` measures one.
"""


def measure(name: str, commit: str) -> bool:
    """Runs a script and stores the last line that it prints. Returns False if the script fails."""
    arguments = [word.replace("DATA", DATA) for word in RUNS[name].split()]
    command = [sys.executable, f"benchmarks/{name}.py", *arguments]
    started = time.monotonic()
    print(*command[1:], flush=True)
    line = ""
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as script:
        for line in script.stdout or ():
            print(line, end="", flush=True)
    if script.returncode or not line.startswith("{"):
        return False
    found = {
        "commit": commit,
        "date": date.today().isoformat(),
        "machine": machine(),
        "minutes": round((time.monotonic() - started) / 60, 1),
        "arguments": RUNS[name],
        "result": json.loads(line),
    }
    RESULTS.mkdir(exist_ok=True)
    (RESULTS / f"{name}.json").write_text(json.dumps(found, indent=1, ensure_ascii=False) + "\n")
    PAGE.write_text(page())
    return True


def current_commit() -> str:
    """Returns the last commit that changed raylm/. Exits if raylm/ has changes that are not committed."""
    if subprocess.check_output(["git", "status", "--porcelain", "raylm"], cwd=ROOT):
        raise SystemExit("raylm/ has changes. Commit them, because a result belongs to a commit.")
    return subprocess.check_output(["git", "log", "-1", "--format=%H", "--", "raylm"], cwd=ROOT, text=True)[:8]


def stored_results() -> dict[str, dict[str, Any]]:
    """Returns the last result of each script that has one, in the order of the page."""
    files = {name: RESULTS / f"{name}.json" for name in RUNS}
    return {name: json.loads(file.read_text()) for name, file in files.items() if file.is_file()}


def machine() -> str:
    """Returns the CPU, and the instructions on which the speed of models depends."""
    info = Path("/proc/cpuinfo")
    pairs = [line.partition(":") for line in info.read_text().splitlines()] if info.is_file() else []
    lines = {name.strip(): value.strip() for name, _, value in pairs}
    known = {"amx_tile": "AMX", "avx512f": "AVX-512", "avx2": "AVX2"}
    best = next((name for flag, name in known.items() if flag in lines.get("flags", "")), "")
    return f"{os.cpu_count()} cores of {lines.get('model name', platform.machine())} {best}".strip()


def page() -> str:
    """Returns the text of docs/benchmarks.md. It names the scripts that have no result, or one of another commit."""
    results = stored_results()
    origins = {name: "commit {commit}, {date}, {machine}".format(**found) for name, found in results.items()}
    usual = statistics.mode(origins.values())
    parts = [INTRODUCTION, f"Measured on {usual}, unless a section names another commit.\n"]
    if missing := [f"`{name}.py`" for name in RUNS if name not in results]:
        parts.append(f"Not measured yet: {', '.join(missing)}.\n")
    for name, found in results.items():
        script = ast.get_docstring(ast.parse((ROOT / f"benchmarks/{name}.py").read_text())) or ""
        parts.append(f"## {name}.py\n\n{script.splitlines()[0]}\n")
        parts += ["\n".join(table) + "\n" for table in tables(found["result"])]
        notes = [f"`{found['arguments']}`"] * bool(found["arguments"]) + [origins[name]] * (origins[name] != usual)
        parts.append(", ".join([*notes, f"{found['minutes']:g} minutes\n"]))
    return "\n".join(parts)


def tables(result: dict[str, Any]) -> Iterator[list[str]]:
    """Yields a table of the single values, and one for the rows with the same columns."""
    single = {name: value for name, value in result.items() if not isinstance(value, dict | list)}
    if single:
        yield ["| | |", "|---|---|", *(f"| {name} | {shown(value)} |" for name, value in single.items())]
    groups: dict[tuple[str, ...], list[str]] = {}
    for name, row in result.items():
        if isinstance(row, dict):
            cells = {column: shown(value) for column, value in row.items() if not isinstance(value, dict | list)}
            groups.setdefault(tuple(cells), []).append(f"| {name} | {' | '.join(cells.values())} |")
    for columns, lines in groups.items():
        if columns:
            yield [f"| | {' | '.join(columns)} |", "|---" * (len(columns) + 1) + "|", *lines]


def shown(value: object) -> str:
    """Returns a number with three digits."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
    return f"{value:,}" if isinstance(value, int) else str(value)


def main() -> None:
    """Runs the scripts one after the other. Exits with an error if one of them has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(RUNS))
    parser.add_argument("--write", action="store_true", help="only write the page")
    options = parser.parse_args()
    if options.write:
        PAGE.write_text(page())
        return
    if unknown := sorted(set(options.names) - set(RUNS)):
        parser.error(f"unknown script {unknown[0]}. Use {', '.join(RUNS)}.")
    commit = current_commit()
    results = stored_results()
    names = options.names or [name for name in RUNS if results.get(name, {}).get("commit") != commit]
    if not DATA and (needing := [name for name in names if "DATA" in RUNS[name]]):
        parser.error(
            f"{' and '.join(needing)}: set RAYLM_SHARED to the folder with the datasets, or name other scripts."
        )
    if failed := [name for name in names if not measure(name, commit)]:
        raise SystemExit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
