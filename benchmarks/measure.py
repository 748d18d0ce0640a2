"""Runs benchmarks, and writes docs/benchmarks.md and its chart from their results.

    python benchmarks/measure.py                        all that have no result for their arguments in RUNS
    python benchmarks/measure.py tokenizing gpu_fit     these; the page keeps the results of the others
    python benchmarks/measure.py training_steps --case fp32-gsm8k     some of its cases; the others keep their results
    python benchmarks/measure.py commands --case chat --rounds 1      commands also takes its own options
    python benchmarks/measure.py --write                only the page and the chart

Nothing else may run during a measurement. benchmarks/results has the last result of each script, with commit, date and
machine. A result describes that commit, so a later change of raylm/ does not make it stale. RAYLM_SHARED names the
folder with the datasets, which are not in this repository:

    gsm8k_train_alpaca_format.json   GSM8K's training rows (openai/grade-school-math) as instruction, input and output
    banking77/                       train.csv and test.csv, from banking_data/ of PolyAI-LDN/task-specific-datasets
    snips/                           train_GetWeather.json and validate_GetWeather.json, from sonos/nlu-benchmark
    comve/                           dev.csv and test.csv, from "ALL data" of SemEval-2020 Task 4 (arXiv:2007.00236)
    e2e/                             devset.csv, from tuetschek/e2e-dataset
    llamafactory-demo/               the files *_demo.json* in the folder data/ of hiyouga/LLaMA-Factory
    eval/llm-foundry/                arc_easy.jsonl, from scripts/eval/local_data/ of mosaicml/llm-foundry
    tokenizers/gpt2/                 GPT-2's tokenizer files

Without it, the scripts of OPTIONAL_DATA can be run directly, on generated data.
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
from collections.abc import Iterator, Sequence
from datetime import date
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.charts import Comparison, Outcome, draw_comparisons
from benchmarks.headlines import HEADLINES, Headline
from raylm.utils.cores import count_cores

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks/results"
PAGE = ROOT / "docs/benchmarks.md"
CHART = ROOT / "docs/images/benchmarks.svg"
DATA = os.environ.get("RAYLM_SHARED", "")
RUNS = {
    "whole_command": "--data DATA/llamafactory-demo/alpaca_en_demo.json --rounds 3 --other-rounds 1",
    "lora_memory": "--data DATA/llamafactory-demo/alpaca_en_demo.json --rounds 3",
    "training_steps": "--data DATA --rounds 3",
    "alignment_vs_trl": "--objective dpo --rounds 3 --steps 2 --pairs 4 --keep-memory",
    "grpo_vs_trl": "--rounds 3",
    "lisa_memory": "--rounds 3 --steps 6 --interval-steps 1 --tokens 256",
    "sweep_vs_transformers": "--data DATA/llamafactory-demo/alpaca_en_demo.json --rounds 3 --lisa-rounds 1",
    "evaluation": "--data DATA/eval/llm-foundry --task arc_easy --rounds 3 --rows 60",
    "commands": "--data DATA",  # each case records its own number of rounds
    "tokenizing": "--rounds 3 --exchanges 2000 --rows 30000",
    "serve_overhead": "--rounds 3",
    "serve_startup": "--rounds 3",
    "speculation": "--prompts DATA/llamafactory-demo/alpaca_en_demo.json --rounds 3 --max-tokens 40 "
    "--concurrencies 1 4 8",
    "speculation_fine_tune": "--snips DATA/snips",
    "adapter_routing": "",
    "defaults": "--data DATA",  # only collects the cases that have been run
    "model_rates": "",  # likewise
    "default_rates": "--data DATA",
    "plan_memory": "--only 5m-full-single,5m-full-fsdp,5m-full-zero3,5m-lora-single,5m-lisa-single,45m-full-single,"
    "13m-lisa-bf16-single,13m-lisa-bf16-fsdp,13m-lisa-bf16-zero3,smollm2-lora-single,smollm2-lisa-single",
    "zero_vs_stock": "--rounds 3",
    "gpu_fit": "",
    "gpu_estimate": "",
    "data_pipeline": "",
}
"""Arguments of each script, in the order of the page. DATA is the folder in RAYLM_SHARED."""
OPTIONAL_DATA = ("alignment_vs_trl", "lisa_memory", "tokenizing")
"""Scripts that invent their data without RAYLM_SHARED. The page has only their results on real data."""
MARGIN = 1.05
"""Without it, equal sides would have a winner in a quarter of all comparisons of three rounds."""
INTRODUCTION = """\
# Benchmarks

![raylm's advantage or disadvantage in each comparison, on a log scale](images/benchmarks.svg)

Dots are medians, lines span the rounds, and gray means too close to call. Times and memory are inverted, so 2\u00d7
means twice as fast or half the memory. The first rows leave out Ray Train, whose slower start
[cancels the lead over LMFlow](comparison.md#from-the-command-to-a-model).

These benchmarks ran on CPUs with small models, so compare the ratios rather than the absolute speeds. `make bench`
regenerates this page, and `make bench-gpu` measures your own GPU.

## Comparisons

Each comparison runs three rounds, alternating which side goes first, and reports medians. Training steps use the
default precision, and the other comparisons use fp32. The ratio is raylm's number divided by the other side's, and a
winner has to be at least 5% better in every round. "CPU-specific" says whether the difference would disappear on a
GPU. It comes from reading both sides' code, not from a measurement.
"""
REAL_SIZE = """## At real size

`benchmarks/real_size.py CASE` runs whole commands once, and stores [each phase](../benchmarks/results/real_size). The
1.7B cases train, evaluate and serve SmolLM2 on Banking77 at the default rates. The 8B case has random weights, and
takes two steps with a kill in between before it exports and chats.
"""
GPU_ESTIMATE = """## On a GPU: an estimate

**These numbers are estimates, not measurements.** They compare Llama 3 8B on H100s with a bf16 model that uses Liger,
as in a tuned TRL run. raylm's side has the strategy and gradient checkpointing that it chooses by default. Above 1,
raylm is faster. [Details](#gpu_estimatepy)

| raylm | compared with | estimated speed | when compiled, as long runs are |
|---|---|---|---|
| LoRA on one GPU | Liger with fused adapters like Unsloth's, not recomputing | 0.82 | 0.96 |
| full fine-tuning on eight GPUs, with the default ZeRO-3 | Liger, recomputing | 1.10 | can't compile |
| the same with `strategy=fsdp` | Liger, recomputing | 1.10 | 1.22 |

The lead in full fine-tuning comes from storing activations. If Liger stores them too, 1.10 becomes 0.88 and 1.22
becomes 0.98, and if both sides recompute, it's 0.88. An unsharded run that recomputes gets 0.71, because raylm keeps
trained weights in fp32 and has to convert them. In bf16, most small updates would be rounded away.

The times come from counting the FLOPs and bytes of the 32 decoder blocks for 2,048 tokens, assuming 700 TFLOP/s and
2.8 TB/s for the H100, and 150 TFLOP/s and 0.9 TB/s for the RTX 4090. They leave out attention scores, the loss, the
optimizer, kernel launches, and sharding's copies and communication. Compiled blocks are counted as one graph, from the
kernels that Inductor schedules for a CPU.
"""
DETAILS = """\
## All results

Each section is a script in `benchmarks/`, whose docstring describes the method. Results without a range mostly come
from one short round, so they're noisy.
"""


def measure(name: str, commit: str, cases: Sequence[str] = (), options: Sequence[str] = ()) -> bool:
    """Runs a script, or some of its cases, and stores the last line that it prints. Returns False if it fails."""
    arguments = [word.replace("DATA", DATA) for word in RUNS[name].split()]
    if cases:
        arguments += ["--case", *cases]
    command = [sys.executable, f"benchmarks/{name}.py", *arguments, *options]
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
    if cases and name not in list_unmeasured():
        found = merge_results(stored_results()[name], found)
    store_result(name, found)
    return True


def merge_results(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Returns a stored result in which some cases are replaced. It names the commits and machines of both."""
    result = old["result"] | new["result"]
    if "rounds" in result:
        result["rounds"] = old["result"]["rounds"] | new["result"]["rounds"]
    origin = {key: " and ".join(dict.fromkeys([*old[key].split(" and "), new[key]])) for key in ("commit", "machine")}
    return {**new, **origin, "result": result}


def store_result(name: str, result: dict[str, Any]) -> None:
    """Replaces a stored result, and updates the page."""
    file = RESULTS / f"{name}.json"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(result, indent=1, ensure_ascii=False) + "\n")
    write_docs()


def write_docs() -> None:
    """Writes the page and its chart from the stored results."""
    PAGE.write_text(page())
    CHART.write_text(chart())


def current_commit() -> str:
    """Returns the last commit that changed raylm or the scripts. Exits if they have changes that are not committed."""
    paths = ["--", "raylm", "benchmarks", ":!benchmarks/results"]
    if subprocess.check_output(["git", "status", "--porcelain", *paths], cwd=ROOT):
        raise SystemExit("raylm/ or benchmarks/ has changes. Commit them, because a result belongs to a commit.")
    return subprocess.check_output(["git", "log", "-1", "--format=%H", *paths], cwd=ROOT, text=True)[:8]


def stored_results() -> dict[str, dict[str, Any]]:
    """Returns the last result of each script that has one, in the order of the page."""
    files = {name: RESULTS / f"{name}.json" for name in RUNS}
    return {name: json.loads(file.read_text()) for name, file in files.items() if file.is_file()}


def list_unmeasured() -> list[str]:
    """Returns the scripts that have no result, or one for other arguments than those in RUNS."""
    results = stored_results()
    return [name for name, arguments in RUNS.items() if results.get(name, {}).get("arguments") != arguments]


def machine() -> str:
    """Returns the CPU, and the instructions on which the speed of models depends."""
    info = Path("/proc/cpuinfo")
    pairs = [line.partition(":") for line in info.read_text().splitlines()] if info.is_file() else []
    lines = {name.strip(): value.strip() for name, _, value in pairs}
    known = {"amx_tile": "AMX", "avx512f": "AVX-512", "avx2": "AVX2"}
    best = next((name for flag, name in known.items() if flag in lines.get("flags", "")), "")
    return f"{count_cores()} cores of {lines.get('model name', platform.machine())} {best}".strip()


def page() -> str:
    """Returns the text of docs/benchmarks.md: the comparisons of HEADLINES, and then the result of each script."""
    results = stored_results()
    parts = [INTRODUCTION, *describe_headlines(results), *describe_real_size(), GPU_ESTIMATE, DETAILS]
    if missing := [f"`{name}.py`" for name in RUNS if name not in results]:
        parts.append(f"Not measured yet: {', '.join(missing)}.\n")
    for name, stored in results.items():
        script = ast.get_docstring(ast.parse((ROOT / f"benchmarks/{name}.py").read_text())) or ""
        origin = "Measured on commit {commit}, {date}, {machine}.".format(**stored)
        arguments = f" Arguments: `{stored['arguments']}`" if stored["arguments"] else ""
        parts.append(f"### {name}.py\n\n{script.splitlines()[0]} {origin}{arguments}\n")
        parts += ["\n".join(table) + "\n" for table in tables(stored["result"])]
    return "\n".join(parts)


def chart() -> str:
    """Returns the SVG at the top of the page."""
    results = stored_results()
    rows = []
    for headline in HEADLINES:
        if is_measured(headline, results):
            rows += list_comparisons(headline, results[headline.script]["result"]["rounds"])
    return "\n".join(draw_comparisons(rows)) + "\n"


def is_measured(headline: Headline, results: dict[str, dict[str, Any]]) -> bool:
    """Returns whether both sides have a current result. A script whose peer is missing stores no rounds."""
    if headline.script in list_unmeasured():
        return False
    return headline.quantity in results[headline.script]["result"].get("rounds", {})


def list_comparisons(headline: Headline, quantities: dict[str, dict[str, list[float]]]) -> list[Comparison]:
    """Returns a row for the headline's quantity on every workload, since its own may be the most favorable one.

    A quantity's name has the workload after a comma, as in `conversations/s, agents`.
    """
    measure = headline.quantity.partition(",")[0]
    title = f"{headline.title} vs. {headline.other}"
    rows = []
    for quantity, rounds in quantities.items():
        if quantity.partition(",")[0] == measure and headline.other in rounds:
            advantages = list_advantages(headline, rounds)
            rows.append(Comparison(title=title, quantity=quantity, advantages=advantages, outcome=judge(advantages)))
    return rows


def describe_real_size() -> list[str]:
    """Returns the section on real_size.py, whose cases are too long for RUNS and store their own results."""
    results = {file.stem: json.loads(file.read_text()) for file in sorted(RESULTS.glob("real_size/*.json"))}
    cases = {name: {**result["summary"], "date": result["date"]} for name, result in results.items()}
    return ["\n".join([REAL_SIZE, *table, ""]) for table in tables(cases)]


def describe_headlines(results: dict[str, dict[str, Any]]) -> list[str]:
    """Returns the table of the comparisons, and a note on each."""
    table = "| | model and data | measured | raylm | compared with | ratio (range) | winner | CPU-specific | date |\n"
    table += "|---" * 9 + "|\n"
    notes = []
    for headline in HEADLINES:
        cells = ["", headline.other, "not measured yet", ""]
        measured_on = ""
        if is_measured(headline, results):
            stored = results[headline.script]
            cells = compare_sides(headline, stored["result"]["rounds"][headline.quantity])
            measured_on = stored["date"]
        row = [headline.title, headline.workload, headline.quantity, *cells, headline.depends_on_cpu, measured_on]
        table += f"| {' | '.join(row)} |\n"
        link = f" [Details](#{headline.script}py)" if headline.script in results else ""
        notes.append(f"- **{headline.title}.** {headline.measured} {headline.reason}{link}\n")
    return [table, "".join(notes)]


def compare_sides(headline: Headline, rounds: dict[str, list[float]]) -> list[str]:
    """Returns the cells of both medians, their ratio and the winner."""
    ours = rounds[headline.ours]
    other = rounds[headline.other]
    winners = {"better": headline.ours, "worse": headline.other, "too close to call": "cannot tell"}
    winner = winners[judge(list_advantages(headline, rounds))]
    medians = [shown(statistics.median(ours)), f"{headline.other}: {shown(statistics.median(other))}"]
    return [*medians, format_range(list_ratios(headline, rounds)), winner]


def judge(advantages: Sequence[float]) -> Outcome:
    """Returns how our side did. A winner is better by MARGIN in all rounds."""
    if min(advantages) > MARGIN:
        return "better"
    if max(advantages) < 1 / MARGIN:
        return "worse"
    return "too close to call"


def list_advantages(headline: Headline, rounds: dict[str, list[float]]) -> list[float]:
    """Returns how many times better our side was in each round."""
    ratios = list_ratios(headline, rounds)
    return ratios if headline.better == "higher" else [1 / ratio for ratio in ratios]


def list_ratios(headline: Headline, rounds: dict[str, list[float]]) -> list[float]:
    """Returns our number divided by the other side's, for each round."""
    return [ours / other for ours, other in zip(rounds[headline.ours], rounds[headline.other], strict=True)]


def format_range(values: Sequence[float]) -> str:
    """Returns the median with the minimum and the maximum, such as `2.5 (2.4 to 2.7)`."""
    return f"{shown(statistics.median(values))} ({shown(min(values))} to {shown(max(values))})"


def tables(result: dict[str, Any]) -> Iterator[list[str]]:
    """Yields a list of the single values, and a table for each set of columns. `rounds` has further rows."""
    result = dict(result)
    for quantity, sides in result.pop("rounds", {}).items():
        result[quantity] = {side: format_range(values) for side, values in sides.items()}
    single = {name: value for name, value in result.items() if not isinstance(value, dict | list)}
    if single:
        yield [f"- {name}: {shown(value)}" for name, value in single.items()]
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
    parser.add_argument("--case", nargs="+", default=(), help="measure only these cases of training_steps or commands")
    parser.add_argument("--write", action="store_true", help="only write the page and the chart")
    options, others = parser.parse_known_args()
    if others and options.names != ["commands"]:
        parser.error(f"unknown option {others[0]}. Only commands takes options of its own.")
    if options.write:
        write_docs()
        return
    if unknown := sorted(set(options.names) - set(RUNS)):
        parser.error(f"unknown script {unknown[0]}. Use {', '.join(RUNS)}.")
    if options.case and options.names not in (["training_steps"], ["commands"]):
        parser.error("only training_steps and commands have cases. Name one of them alone.")
    commit = current_commit()
    names = options.names or list_unmeasured()
    if not DATA and (needing := [name for name in names if "DATA" in RUNS[name] or name in OPTIONAL_DATA]):
        parser.error(
            f"{' and '.join(needing)}: set RAYLM_SHARED to the folder with the datasets, or name other scripts."
        )
    if failed := [name for name in names if not measure(name, commit, options.case, others)]:
        raise SystemExit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
