"""Measures the loss on held-out rows after `raylm export --quantize`, and after plain rounding of the weights.

Half of the rows calibrate, the others measure. The last line of stdout is one JSON object.

    python benchmarks/quantized_loss.py DATASET [--rows 100] [--model HuggingFaceTB/SmolLM2-135M-Instruct]
"""

import argparse
import json
import tempfile
from pathlib import Path
from unittest import mock

import raylm
from raylm.config.data import SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.data.sources.resolve import list_files
from raylm.evaluation.tasks import read_source_rows
from raylm.runs.resolve import resolve_model
from raylm.weights.quantization import quantize
from raylm.weights.quantization.folder_loss import measure_loss
from raylm.weights.source import resolve_source_folder


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    parser.add_argument("--rows", type=int, default=100, help="default: 100")
    parser.add_argument("--rounded", default="int8,fp8,int4", help="types to measure with plain rounding")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    options = parser.parse_args()
    rows = read_source_rows(list_files([SourceConfig(path=options.data)], for_training=False), options.rows)
    with tempfile.TemporaryDirectory() as scratch:
        known = Path(scratch, "known.jsonl")
        held_out = Path(scratch, "held-out.jsonl")
        for file, part in ((known, rows[::2]), (held_out, rows[1::2])):
            file.write_text("".join(json.dumps(json.loads(row.raw.text)) + "\n" for row in part))
        config = EvaluateConfig(model=options.model, data=str(held_out))

        def measure(kind: str, method: str) -> None:
            name = f"{kind}, {method}"
            raylm.quantize(options.model, Path(scratch, name), kind, str(known) if kind == "int4" else None)
            losses[f"loss with {name}"] = measure_loss(Path(scratch, name), config).nll
            print(losses, flush=True)

        losses = {
            "loss before quantizing": measure_loss(resolve_source_folder(resolve_model(options.model)), config).nll
        }
        with mock.patch.object(quantize, "calibrate"):  # layers without a calibration are rounded
            for kind in filter(None, options.rounded.split(",")):
                measure(kind, "plain rounding")
        measure("int4", "calibrated")
    print(json.dumps({name: round(loss, 4) for name, loss in losses.items()}))


if __name__ == "__main__":
    main()
