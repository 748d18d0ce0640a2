"""The whole system on the GPUs of a machine: every strategy, training beside TRL, serving beside bare vLLM.

    python benchmarks/gpu/system.py [--size tiny]

Needs Ray and vLLM. It runs other benchmarks one after the other and prints the last line of each, which is JSON.
`--size tiny` checks them on CPUs. This has never run on a GPU.
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path

FOLDER = Path(__file__).parents[1]


def main() -> None:
    """Runs the benchmarks; one that fails does not keep the others from running."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", choices=["1b", "tiny"], default="1b")
    size = parser.parse_args().size
    commands = {
        "strategies": ["gpu/train.py", "--size", size, "--methods", "ddp,fsdp,full,lora,lisa", "--steps", "6"],
        "trl": ["training_steps.py", "--case", "hybrid-tool-calls" if size == "tiny" else "granite-tickets"],
        "vllm": ["serve_overhead.py", "--rounds", "1", "--models", "tiny"],
    }
    failed = []
    for name, (script, *options) in commands.items():
        done = subprocess.run([sys.executable, FOLDER / script, *options], stdout=subprocess.PIPE, text=True)
        if done.returncode:
            failed.append(name)
        else:
            print(json.dumps({name: json.loads(done.stdout.splitlines()[-1])}), flush=True)
    if failed:
        raise SystemExit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
