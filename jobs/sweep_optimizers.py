"""Compares optimizers with Ray Tune, and exports the model with the lowest validation loss.

    ray job submit --working-dir . -- python jobs/sweep_optimizers.py --output s3://bucket/runs/optimizers

No learning rate suits every optimizer, so the sweep finds each one's best, starting from its default. Your own
optimizers, written as file.py:Class, start from --own-rate. Trials run in parallel, one per GPU (or CPU core). If the
job is interrupted, submit it again to resume.
"""

import argparse
import sys

import raylm

parser = argparse.ArgumentParser(description="An optimizer and learning rate sweep on Ray Tune.")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID, URI or shared folder")
parser.add_argument("--data", default="examples/data/identity.json", help="file, folder, URI or hf://ORG/NAME")
parser.add_argument("--output", default="~/raylm-runs/optimizers", help="s3:// or gs:// URI, or shared folder")
parser.add_argument(
    "--optimizers", nargs="+", default=["adamw", "lion", "examples/signum.py:Signum"], help="see docs/optimizers.md"
)
parser.add_argument("--own-rate", type=float, default=2e-4, help="the first learning rate for your own optimizers")
parser.add_argument("--max-rates", type=int, default=6, help="the most learning rates to try per optimizer")
parser.add_argument("--use-gpu", choices=["auto", "true", "false"], default="auto", help="auto: if a node has one")


def main(args: argparse.Namespace) -> None:
    has_own = any(":" in name for name in args.optimizers)
    sweep = raylm.sweep(
        model=args.model,
        data=args.data,
        optimizer=args.optimizers,
        learning_rate=args.own_rate if has_own else "auto",
        max_rates=args.max_rates,
        use_gpu=args.use_gpu,
        num_epochs=1,
        output=args.output,
        resume="auto",
    )
    print(sweep)
    if sweep.export_dir is None:
        sys.exit("The sweep ended without a model.")


if __name__ == "__main__":
    main(parser.parse_args())
