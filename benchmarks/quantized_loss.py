"""Measures the loss on held-out rows after `raylm export --quantize`, and after plain rounding of the weights.

Half of the rows calibrate, the others measure. The last line of stdout is one JSON object.

    python benchmarks/quantized_loss.py DATASET [--rows 100] [--model HuggingFaceTB/SmolLM2-135M-Instruct]
"""

import argparse
import json
import tempfile
from functools import partial
from pathlib import Path

import torch

from raylm.config.load import load_config
from raylm.config.tree import TrainConfig
from raylm.models.fewer_bits import Rounded, linear_layers, round_weight
from raylm.models.load import load_for_sharding
from raylm.quantizing import CALIBRATION_TOKENS, EVALUATION_TOKENS, calibrate, converted, loss_of, read_rows


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--rows", type=int, help="default: as many as `raylm export` reads")
    parser.add_argument("--rounded", default="int8,fp8,int4", help="types to measure with plain rounding")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    options = parser.parse_args()
    config = load_config(TrainConfig, {"model.path": options.model, "data.train": options.data})
    causal = load_for_sharding(config.model, torch.device("cpu"), precision="fp32")
    rows = list(read_rows(config, config.data.train, CALIBRATION_TOKENS + EVALUATION_TOKENS))[: options.rows]
    known, held_out = rows[::2], rows[1::2]
    losses = {"before": loss_of(causal, held_out)}
    print("tokens with loss:", sum(sum(mask[1:]) for _, mask in held_out), losses, flush=True)
    layers, group = linear_layers(causal, "int4")

    def rounded(kind: str, _: str, weight: torch.Tensor) -> Rounded:
        return round_weight(weight.float(), kind, group, weight.dtype)

    for kind in filter(None, options.rounded.split(",")):
        losses[f"{kind}, rounded"] = loss_of(causal, held_out, layers, partial(rounded, kind))
        print(losses, flush=True)
    with tempfile.TemporaryDirectory() as folder:
        calibrate(causal, layers, group, known, Path(folder))
        losses["int4"] = loss_of(causal, held_out, layers, partial(converted, Path(folder), "int4", group))
    print(json.dumps({name: round(loss or 0.0, 4) for name, loss in losses.items()}))


if __name__ == "__main__":
    main()
