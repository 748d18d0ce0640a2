"""Compares the peak memory of LoRA on rows of all lengths with LMFlow's stored result, for SmolLM2-135M.

    python benchmarks/lora_memory.py --data alpaca_en_demo.json [--rounds 3]

It repeats one of whole_command.py's commands, and needs no peer installed. Every round is compared with the median that
whole_command.py stored for LMFlow, so the times only mean something on the same machine.

The last line of stdout is one JSON object.

raylm keeps rows whole, so its largest pass has 890 tokens to LMFlow's 641. On any device, it holds one copy of the
logits, and its LoRA layers make fewer temporary tensors. That matters more on a CPU, where freed tensors leave gaps in
the heap.
"""

import argparse
import json
import sys
import tempfile
from operator import itemgetter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks import whole_command
from benchmarks.measure import stored_results
from benchmarks.rounds import NUM_ROUNDS, summarize_rounds, take_turns


def main() -> None:
    """Runs raylm's command, and prints its rounds next to LMFlow's stored medians."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, required=True, help="a JSON file of Alpaca rows")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    options = parser.parse_args()
    model = whole_command.download_model()
    rows = whole_command.read_rows(options.data, model)
    _, data, held_out = whole_command.split_rows(rows, whole_command.NUM_SHORT_ROWS)
    stored = stored_results()["whole_command"]
    lmflow = stored["result"].get(f"LoRA, {data.name}: LMFlow")
    if not lmflow or stored["result"][data.name] != data.summary:
        raise SystemExit(f"LMFlow has no stored result for {data.summary}. Run `make bench ARGS=whole_command` first.")
    result: dict[str, object] = {
        "raylm": whole_command.warm_up()["raylm"],
        "LMFlow": "stored by whole_command.py on {date}, {machine}".format(**stored),
        data.name: data.summary,
    }

    def measure() -> dict[str, float]:
        with tempfile.TemporaryDirectory() as scratch:
            folder = Path(scratch)
            whole_command.write_inputs(folder, data, model)
            costs = whole_command.run_command(whole_command.build_raylm_command("LoRA", data), folder)
            if "held-out loss" not in result:
                result["held-out loss"] = f"{whole_command.compute_loss(folder / whole_command.EXPORT, held_out):.3f}"
        return costs

    sides = take_turns({"raylm": measure}, options.rounds) | {"LMFlow": [lmflow] * options.rounds}
    result["rounds"] = {name: summarize_rounds(sides, itemgetter(name)) for name in ("peak memory, MiB", "CPU seconds")}
    print(json.dumps(result))


if __name__ == "__main__":
    main()
