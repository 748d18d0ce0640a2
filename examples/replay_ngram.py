"""Estimates what `speculation=ngram` would gain on your own traffic, using only a tokenizer.

    python examples/replay_ngram.py runs/mine/export/tokenizer.json completions.jsonl

Each line needs a `completion` and a `prompt` or `messages`, as `raylm generate` writes them.
"""

import argparse
import json
from collections import Counter
from pathlib import Path

from tokenizers import Tokenizer

from raylm.config.speculative import SpeculationConfig

DEFAULTS = SpeculationConfig(method="ngram").build_speculative_config(use_gpu=False)


def propose(history: list[int]) -> list[int]:
    """Returns the tokens that followed the longest earlier match of the history's last tokens."""
    for size in range(DEFAULTS["prompt_lookup_max"], DEFAULTS["prompt_lookup_min"] - 1, -1):
        suffix = history[-size:]
        for end in range(size, len(history)):
            if history[end - size : end] == suffix:
                return history[end : end + DEFAULTS["num_speculative_tokens"]]
    return []


def replay(prompt: list[int], completion: list[int]) -> Counter[str]:
    """Counts a completion's `tokens`, and the forward `passes` and computed `positions` that generating it takes."""
    counts = Counter(tokens=len(completion))
    num_done = 0
    while num_done < len(completion):
        draft = propose(prompt + completion[:num_done]) if num_done else []
        counts.update(passes=1, positions=1 + len(draft))
        for drafted, actual in zip(draft, completion[num_done:], strict=False):
            if drafted != actual:
                break
            num_done += 1
        num_done += 1
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tokenizer", help="the model's tokenizer.json")
    parser.add_argument("completions", type=Path, help="a JSON Lines file")
    options = parser.parse_args()
    tokenizer = Tokenizer.from_file(options.tokenizer)
    totals = Counter[str]()
    for row in map(json.loads, filter(None, options.completions.read_bytes().splitlines())):
        prompt = row.get("messages") or row["prompt"]
        if not isinstance(prompt, str):
            prompt = "\n".join(str(message.get("content") or "") for message in prompt)
        completion = tokenizer.encode(row.get("completion") or "", add_special_tokens=False)
        totals += replay(tokenizer.encode(prompt).ids, completion.ids)
    if not totals:
        parser.error(f"no line of {options.completions} has a `completion`")
    print(f"{totals['tokens'] / totals['passes']:.2f} tokens per pass")
    print(f"{totals['positions'] / totals['tokens']:.1f}x the compute")


if __name__ == "__main__":
    main()
