"""Times the steps of `raylm train` against TRL's defaults, tuned TRL and LMFlow's loop, on the same rows and labels.

    python benchmarks/training_steps.py --data FOLDER [--case NAME ...] [--peers trl trl-tuned lmflow] [--rounds 3]

FOLDER has the datasets (see measure.py). raylm runs its real command with default settings, except that it exports
nothing, reads the sampled rows in order, and has a smaller batch where the result says so (steps/cases.py). Each peer
has its own process and default threads, and gets raylm's tokens, labels, adapters and LISA blocks (steps/peers.py).
No row is truncated. Where raylm splits a conversation into turns, the peers render it once instead, as TRL does.

The sides take turns at every step, in alternating order, and a side that waits is suspended. After a warm-up step,
every step has new rows, because oneDNN caches its kernels by shape. LISA's first switch comes after the timed steps.

Seconds and tokens are medians per round. The share of the peak counts FLOPs as `train/mfu` does, for the tokens that a
side computes: padding, recomputation, attention scores and logits without a label don't count. The first loss is the
warm-up's, which shows that the sides do the same work. The last line of stdout is one JSON object.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, Program, Side, start_sides
from benchmarks.steps import generated
from benchmarks.steps.cases import CASES, HYBRID, Case, Sample, draw_sample
from benchmarks.steps.peers import LMFLOW, TRL_DEFAULTS, TRL_TUNED
from benchmarks.steps.summary import FASTEST, RAYLM, Measurements, compute_median_ratio, list_seconds, summarize_sides

PEER_OPTIONS = {"trl": TRL_DEFAULTS, "trl-tuned": TRL_TUNED, "lmflow": LMFLOW}


def build_command(case: Case, model: str, sample: Sample, folder: Path) -> Program:
    """Writes the sample to the folder, and returns the `raylm train` command for it."""
    data = folder / "train.jsonl"
    data.write_text("".join(f"{json.dumps(row)}\n" for rows in sample.steps for row in rows))
    settings = {
        "data.train": data,
        "data.template": case.template,
        "data.shuffle": "false",
        "training.method": case.method,
        "training.precision": case.precision,
        "training.global_batch_size": sample.batch_size,
        "training.num_epochs": 1,
        "training.callbacks": "[benchmarks.steps.callback:TakeTurns]",
        "export.enabled": "false",
        "run.output": folder / "run",
    }
    return Program(["-m", "raylm.cli", "train", model, *(f"{key}={value}" for key, value in settings.items())])


def load_peers(case: Case, model: str, ours: dict[str, Any], peers: Mapping[str, Side]) -> dict[str, Measurements]:
    """Has the peers load the model, in bf16 wherever the case and the device allow it, whatever raylm chose."""
    setup = {
        "model": model,
        "method": case.method,
        "precision": "bf16" if case.precision == "auto" and ours["has_bf16"] else "fp32",
        "lora": ours["lora"],
        "learning_rate": ours["learning_rate"],
    }
    return {name: Measurements(peer.ask({"setup": setup})) for name, peer in peers.items()}


def measure_case(case: Case, model: str, sample: Sample, peers: Mapping[str, Side]) -> dict[str, Measurements]:
    """Starts raylm, and lets it and the peers take the sample's steps."""
    with (
        tempfile.TemporaryDirectory() as scratch,
        start_sides({RAYLM: build_command(case, model, sample, Path(scratch))}) as started,
    ):
        ours = started[RAYLM]
        ours.suspend()
        print(f"  raylm computes in {ours.steps[0]['precision']}", flush=True)
        sides = {RAYLM: ours, **peers}
        results = {RAYLM: Measurements(ours.steps[0]), **load_peers(case, model, ours.steps[0], peers)}
        for number, rows in enumerate(sample.steps):
            plan = ours.ask({})
            has_split_turns = len(plan["sequences"]) > len(rows)
            sequences = generated.render_whole(model, rows) if has_split_turns else plan["sequences"]
            request = {"sequences": sequences, "trained_blocks": plan["trained_blocks"]}
            for name in sides if number % 2 else reversed(sides):
                step = sides[name].ask(request)
                step["flops"] = step["tokens"] * plan["flops_per_token"] + step["labels"] * plan["flops_per_label"]
                if name != RAYLM and step["trained_parameters"] != plan["trained_parameters"]:
                    counts = (
                        f"{step['trained_parameters']:,} parameters, but raylm trains {plan['trained_parameters']:,}"
                    )
                    raise SystemExit(f"{name} trains {counts}.")
                results[name].steps.append(step)
                print(f"  step {number + 1}, {name}: {step['seconds']:.2f} s for {step['tokens']} tokens", flush=True)
    return results


def report_case(name: str, sample: Sample, sides: Mapping[str, Measurements]) -> dict[str, Any]:
    """Prints a case's result, and returns its part of the JSON object."""
    case = CASES[name]
    setup = sides[RAYLM].setup
    seconds = list_seconds(sides, case.steps_per_round)
    overview = {
        "model": case.model,
        "method": case.method,
        "precision": setup["precision"],
        "rows per step": sample.batch_size,
        "raylm's default": sample.default_batch_size,
        "steps per round": case.steps_per_round,
        "peak GFLOP/s": setup["peak_flops"] / 1e9,
        f"raylm's speed / {FASTEST}": compute_median_ratio(seconds[FASTEST], seconds[RAYLM]),
    }
    rows = {f"{name}: {side}": row for side, row in summarize_sides(sides, case.steps_per_round).items()}
    for title, row in {name: overview, **rows}.items():
        cells = (
            f"{key} {round(value, 2) if isinstance(value, float) else value}" for key, value in row.items() if value
        )
        print(f"{title:38}", ", ".join(cells), flush=True)
    return {name: overview, **rows, "rounds": {f"seconds, {name}": seconds}}


def compare(samples: Mapping[str, Sample], peer_names: Sequence[str], hybrid: Path) -> dict[str, Any]:
    """Runs the cases one after the other. A peer's process serves all of them, which saves its imports."""
    result: dict[str, Any] = {}
    rounds = {}
    with start_sides({peer: Program(["-m", "benchmarks.steps.peers", peer]) for peer in peer_names}) as peers:
        for peer in peers.values():
            peer.suspend()
        if any(CASES[name].model == HYBRID for name in samples):
            generated.save_hybrid(hybrid)
        for name, sample in samples.items():
            case = CASES[name]
            print(f"Starting {name}", flush=True)
            model = str(hybrid) if case.model == HYBRID else case.model
            sides = measure_case(case, model, sample, {peer: peers[peer] for peer in case.peers if peer in peers})
            result |= report_case(name, sample, sides)
            rounds |= result.pop("rounds")
    return {**result, "rounds": rounds}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=Path(), help="not needed for tickets and the hybrid")
    parser.add_argument("--case", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--peers", nargs="+", choices=PEER_OPTIONS, default=list(PEER_OPTIONS))
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    options = parser.parse_args()
    try:
        samples = {name: draw_sample(CASES[name], options.data, options.rounds) for name in options.case}
    except FileNotFoundError as error:
        parser.error(f"{error.filename} doesn't exist. Set --data to the folder with the datasets.")
    peers = [PEER_OPTIONS[option] for option in options.peers]
    if alone := [name for name in samples if set(peers).isdisjoint(CASES[name].peers)]:
        parser.error(f"{alone[0]} has none of these peers. Change --peers or --case.")
    needed = [peer for peer in peers if any(peer in CASES[name].peers for name in samples)]
    with tempfile.TemporaryDirectory() as hybrid:
        print(json.dumps(compare(samples, needed, Path(hybrid))))


if __name__ == "__main__":
    main()
