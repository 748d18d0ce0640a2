"""Measures the perplexity of a model beyond its context length, with and without RoPE scaling.

    python benchmarks/long_context.py [--model MODEL] [--types none,linear,ntk,yarn] [--times 1,2,4] [--tail 1024]

The text is the source of Python's standard library, which every machine has. Perplexity is measured on the last
`--tail` tokens, which can attend to all earlier ones. The scaling factor is the one that the length needs. At the
original length, the largest factor is measured too, because it shows the loss of quality for short texts. The model is
not trained; training at the new length improves the results. The last line of stdout is one JSON object.
"""

import argparse
import json
import math
import sys
import sysconfig
import time
from pathlib import Path
from typing import Any

import torch

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
FILES = ("inspect.py", "typing.py", "argparse.py", "zipfile.py", "datetime.py", "pickletools.py")


def text_ids(tokenizer: Any, length: int) -> torch.Tensor:
    """The first `length` tokens of the text, (1, length)."""
    library = Path(sysconfig.get_path("stdlib"))
    text = "\n\n".join((library / name).read_text(encoding="utf-8") for name in FILES)
    ids = tokenizer(text, add_special_tokens=False)["input_ids"][:length]
    assert len(ids) == length, f"the text has only {len(ids)} tokens"
    return torch.tensor([ids])


@torch.inference_mode()
def perplexity(model: Any, ids: torch.Tensor, tail: int) -> float:
    """exp of the mean loss of the last `tail` tokens."""
    logits = model(ids, logits_to_keep=tail + 1, use_cache=False).logits[0, :-1].float()
    return math.exp(torch.nn.functional.cross_entropy(logits, ids[0, -tail:]).item())


def main() -> None:
    """Prints a line for each length and interpolation."""
    from raylm.config.shared import ModelConfig, RopeConfig
    from raylm.models.folder import resolve_model_folder
    from raylm.models.load import load_model, load_model_config
    from raylm.models.rope import get_original_positions
    from raylm.models.tokenizer import load_tokenizer

    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default=SMOLLM2)
    parser.add_argument("--types", default="none,linear,ntk,yarn")
    parser.add_argument("--times", default="1,2,4")
    parser.add_argument("--tail", type=int, default=1024)
    options = parser.parse_args()
    times = [int(value) for value in options.times.split(",")]
    own = get_original_positions(load_model_config(ModelConfig(path=options.model)).get_text_config())
    ids = text_ids(load_tokenizer(resolve_model_folder(options.model, None)), own * max(times))
    found: dict[str, dict[str, float]] = {}
    for kind in options.types.split(","):
        cases = [(time_, time_) for time_ in times]
        if kind != "none" and max(times) > 1:
            cases = [(time_, time_) for time_ in times if time_ > 1] + [(1, max(times))]
        for time_, factor in cases:
            rope = None if kind == "none" else RopeConfig.model_validate({"type": kind, "factor": factor})
            section = ModelConfig(path=options.model, attention="sdpa", rope=rope)
            model = load_model(section, torch.device("cpu")).eval()
            started = time.perf_counter()
            value = perplexity(model, ids[:, : own * time_], options.tail)
            name = kind if kind == "none" else f"{kind} {factor}"
            found.setdefault(name, {})[f"perplexity, {own * time_:,} tokens"] = round(value, 3)
            print(f"{own * time_:,} tokens, {name}: {value:.2f} ({time.perf_counter() - started:.0f} s)", flush=True)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
