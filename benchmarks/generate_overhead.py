"""Measures the overhead of `raylm generate` over vLLM's `LLM.generate` for the same prompts.

vLLM gets all prompts as token ids in one call. raylm reads a file and writes one. The two take turns, each in its own
process, and the start of the engine is not counted. The script also measures how much the memory of raylm's driver
grows. It prints a table, and then one JSON object.

    python benchmarks/generate_overhead.py --rows 2000 --rounds 2
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"


def bare(model: str, data: Path, max_tokens: int) -> dict[str, Any]:
    """tokens_per_second of one call with all prompts."""
    from raylm.data.tokenization.prompt_encoder import PromptEncoder
    from raylm.engines.vllm_engine import load_engine, make_engine_environment
    from raylm.models.folder import resolve_model_folder
    from raylm.models.tokenizer import load_tokenizer

    os.environ |= make_engine_environment(1.0, {}, use_gpu=False) | {
        "OMP_NUM_THREADS": "1"
    }  # as an actor of one CPU has
    folder = resolve_model_folder(model)
    engine = load_engine(folder, dtype="auto", max_model_len=None, seed=0, use_gpu=False)
    from vllm import SamplingParams

    encoder = PromptEncoder(load_tokenizer(folder), model)
    rows = [json.loads(line)["question"] for line in data.read_text().splitlines()]
    started = time.perf_counter()
    prompts = [
        {"prompt_token_ids": encoder.encode_conversation({"messages": [{"role": "user", "content": text}]})}
        for text in rows
    ]
    outputs = engine.generate(prompts, SamplingParams(max_tokens=max_tokens, temperature=0.0), use_tqdm=False)
    tokens = sum(len(output.outputs[0].token_ids) for output in outputs)
    return {"tokens_per_second": tokens / (time.perf_counter() - started)}


def ours(model: str, data: Path, max_tokens: int) -> dict[str, Any]:
    """tokens_per_second of a run, and by how much this process grew from its first answers to its end, in MiB."""
    import raylm

    process = psutil.Process()
    sizes = list[float]()
    output = data.with_name("answers.jsonl")
    log = data.with_name(".answers.jsonl.raylm") / "batches.jsonl"

    def watch() -> None:
        while True:
            with suppress(FileNotFoundError):  # the log exists only during the run
                if log.stat().st_size:
                    sizes.append(process.memory_info().rss / 2**20)
            time.sleep(0.2)

    threading.Thread(target=watch, daemon=True).start()
    result = raylm.generate({"model": model, "data": str(data), "output": str(output), "max_tokens": max_tokens})
    return {"tokens_per_second": result.tokens_per_second, "growth_mib": max(sizes) - sizes[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=SMOLLM2)
    parser.add_argument("--rows", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--max-tokens", type=int, default=32)
    parser.add_argument("--one", choices=("bare", "ours"), help="measure one of them, in this process")
    parser.add_argument("--data", type=Path)
    options = parser.parse_args()
    if options.one:
        found = (bare if options.one == "bare" else ours)(options.model, options.data, options.max_tokens)
        print(json.dumps(found))
        return
    found = {"bare": list[float](), "ours": list[float]()}
    growth = []
    for _ in range(options.rounds):
        for name in found:
            with tempfile.TemporaryDirectory() as folder:
                data = Path(folder) / "data.jsonl"
                data.write_text(
                    "".join(json.dumps({"question": f"What is {n} plus one?"}) + "\n" for n in range(options.rows))
                )
                command = [sys.executable, __file__, "--one", name, "--data", str(data), "--model", options.model]
                done = subprocess.run(
                    [*command, "--max-tokens", str(options.max_tokens)], stdout=subprocess.PIPE, text=True, check=True
                )
                measured = json.loads(done.stdout.splitlines()[-1])
                found[name].append(measured["tokens_per_second"])
                growth.append(measured.get("growth_mib", 0))
                print(f"{name:6}{found[name][-1]:10.0f} tokens/s", flush=True)
    ratio = statistics.median(found["ours"]) / statistics.median(found["bare"])
    grown = max(growth)
    print(f"ratio {ratio:.2f}, the driver grew by {grown:.0f} MiB over {options.rows} rows")
    rates = {"raylm, tokens/s": statistics.median(found["ours"]), "vLLM, tokens/s": statistics.median(found["bare"])}
    print(json.dumps({**rates, "raylm / vLLM": round(ratio, 2), "memory growth of raylm's driver, MiB": round(grown)}))


if __name__ == "__main__":
    main()
