"""Runs benchmarks, and writes docs/benchmarks.md and its chart from their results and page.md.jinja.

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
    snips/                           each intent's train_*.json and validate_*.json, from sonos/nlu-benchmark
    comve/                           dev.csv and test.csv, from "ALL data" of SemEval-2020 Task 4 (arXiv:2007.00236)
    e2e/                             devset.csv, from tuetschek/e2e-dataset
    llamafactory-demo/               the files *_demo.json* in the folder data/ of hiyouga/LLaMA-Factory
    eval/llm-foundry/                arc_easy.jsonl, from scripts/eval/local_data/ of mosaicml/llm-foundry
    tokenizers/gpt2/                 GPT-2's tokenizer files

Without it, the scripts of OPTIONAL_DATA can be run directly, on generated data.
"""

import argparse
import json
import os
import platform
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any

import jinja2

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.charts import Comparison, Outcome, draw_comparisons
from benchmarks.headlines import HEADLINES, Headline
from raylm.utils.cores import count_cores

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks/results"
PAGE = ROOT / "docs/benchmarks.md"
TEMPLATE = ROOT / "benchmarks/page.md.jinja"
CHART = ROOT / "docs/images/benchmarks.svg"
DATA = os.environ.get("RAYLM_SHARED", "")
RUNS = {
    "whole_command": "--data DATA/llamafactory-demo/alpaca_en_demo.json --rounds 3 --other-rounds 1",
    "start_time": "--rounds 3",
    "host_time": "--rounds 3",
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
    "second_stage": "",  # likewise
    "default_rates": "--data DATA",
    "plan_memory": "--only 5m-full-single,5m-full-fsdp,5m-full-zero3,5m-lora-single,5m-lisa-single,45m-full-single,"
    "13m-lisa-bf16-single,13m-lisa-bf16-fsdp,13m-lisa-bf16-zero3,smollm2-lora-single,smollm2-lisa-single",
    "zero_vs_stock": "--rounds 3",
    "gpu_fit": "",
    "gpu_estimate": "",
    "data_pipeline": "",
}
"""Arguments of each script. DATA is the folder in RAYLM_SHARED."""
OPTIONAL_DATA = ("alignment_vs_trl", "lisa_memory", "tokenizing")
"""Scripts that invent their data without RAYLM_SHARED. The page has only their results on real data."""
MARGIN = 1.05
"""Without it, equal sides would have a winner in a quarter of all comparisons of three rounds."""

Rounds = dict[str, dict[str, list[float]]]
"""Quantity -> side -> one number per round."""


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
    """Returns the last result of each script that has one."""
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
    """Returns the text of docs/benchmarks.md. A section that is headed by a script's name gets that script's result."""
    jinja = jinja2.Environment(undefined=jinja2.StrictUndefined, trim_blocks=True, finalize=shown)
    jinja.filters["hardware"] = shorten_machine
    real_size = {
        file.stem: json.loads(file.read_text())["summary"] for file in sorted(RESULTS.glob("real_size/*.json"))
    }
    sections = []
    for text in re.split(r"(?m)^(?=#)", TEMPLATE.read_text())[1:]:
        template = jinja.from_string(text)
        script = re.match(r"### (\w+)\.py", text)
        section = describe_script(script[1], template) if script else template.render(real_size=real_size)
        sections.append(section.strip() + "\n")
    return "\n".join(sections)


def describe_script(name: str, template: jinja2.Template) -> str:
    """Returns a script's section, which ends with its command, its hardware and a link to its result."""
    try:
        stored = stored_results()[name]
        rounds = stored["result"].get("rounds", {})
        text = template.render(
            result=stored["result"],
            median=partial(find_median, name, rounds),
            speed=partial(format_speed, name, rounds),
        )
    except (KeyError, jinja2.UndefinedError):  # A script leaves out a peer that isn't installed.
        return f"### {name}.py\n\nNot measured yet."
    link = f"[results](../benchmarks/results/{name}.json)"
    return f"{text.strip()}\n\n`make bench ARGS={name}` · {shorten_machine(stored['machine'])} · {link}"


def shorten_machine(name: str) -> str:
    """Returns a machine's description without the usual two cores, and the filler in Intel's model names."""
    return re.sub(r"\b2 cores of |\(R\)| Processor( @)?", "", name)


def find_headline(script: str) -> Headline:
    """Returns a script's first comparison."""
    return next(headline for headline in HEADLINES if headline.script == script)


def find_median(script: str, rounds: Rounds, quantity: str, side: str = "") -> float:
    """Returns a side's median, by default ours."""
    return statistics.median(rounds[quantity][side or find_headline(script).ours])


def format_speed(script: str, rounds: Rounds, quantity: str, ours: str = "") -> str:
    """Returns how many times better our side was, as the median and the range of the rounds."""
    headline = find_headline(script)
    advantages = list_advantages(replace(headline, ours=ours or headline.ours), rounds[quantity])
    return f"{statistics.median(advantages):.2f}\u00d7 ({min(advantages):.2f} to {max(advantages):.2f})"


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


def list_comparisons(headline: Headline, quantities: Rounds) -> list[Comparison]:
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


def tables(result: dict[str, Any]) -> Iterator[list[str]]:
    """Yields a list of the single values, and a table for each set of columns."""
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
