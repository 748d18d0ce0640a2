"""Measures the wait for a model's first reply with `raylm chat`, `raylm.chat` and a Transformers `pipeline`.

    python benchmarks/first_reply.py [--rounds 3] [--model MODEL] [--max-tokens 16]

Each side starts in a new process, loads the same downloaded model and generates the same tokens greedily in fp32. The
time runs until the whole reply is printed, so it includes the imports.

The last line of stdout is one JSON object.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, take_turns

PROMPT = "Explain in detail, in a single long paragraph, why the sky is blue."
RAYLM_SCRIPT = """
import sys, raylm
model, prompt, max_tokens = sys.argv[1:]
print(raylm.chat(model, prompt, max_tokens=int(max_tokens), temperature=0, dtype="float32"), flush=True)
"""
PIPELINE_SCRIPT = """
import sys
from transformers import pipeline
model, prompt, max_tokens = sys.argv[1:]
generate = pipeline("text-generation", model, dtype="float32")
result = generate([{"role": "user", "content": prompt}], max_new_tokens=int(max_tokens), do_sample=False)
print(result[0]["generated_text"][-1]["content"], flush=True)
"""


def wait_for_reply(*arguments: str) -> float:
    """Returns the seconds from starting Python with these arguments to its last line of output."""
    with tempfile.TemporaryFile("w+") as log:
        started = time.perf_counter()
        with subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE, stderr=log) as process:
            assert process.stdout is not None
            times = [time.perf_counter() for _ in process.stdout]
        if process.returncode:
            log.seek(0)
            raise SystemExit(log.read()[-3000:])
    return round(times[-1] - started, 1)


def main() -> None:
    """Lets the sides take turns, and prints their ratios."""
    from raylm.models.files.download import fetch_model

    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Hub ID or a folder")
    parser.add_argument("--max-tokens", default="16")
    options = parser.parse_args()
    model = fetch_model(options.model, weights=True)
    settings = (f"max_tokens={options.max_tokens}", "temperature=0", "dtype=float32")
    sides = {
        "raylm": partial(wait_for_reply, "-m", "raylm.cli", "chat", model, PROMPT, *settings),
        "pipeline": partial(wait_for_reply, "-c", PIPELINE_SCRIPT, model, PROMPT, options.max_tokens),
        "raylm from Python": partial(wait_for_reply, "-c", RAYLM_SCRIPT, model, PROMPT, options.max_tokens),
    }
    medians = {name: statistics.median(rounds) for name, rounds in take_turns(sides, options.rounds).items()}
    pipeline = medians["pipeline"]
    ratios = {f"{name} / pipeline": round(value / pipeline, 2) for name, value in medians.items() if name != "pipeline"}
    print(json.dumps({f"{name}, s": median for name, median in medians.items()} | ratios))


if __name__ == "__main__":
    main()
