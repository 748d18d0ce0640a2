"""Compares optimizers with Ray Tune, and exports the model with the lowest validation loss.

    ray job submit --working-dir . -- python jobs/sweep_optimizers.py --output /shared/runs/optimizers

No learning rate suits every optimizer, so each one tries three from its own range. Your own optimizers, written as
file.py:Class, get the range in --own-rates. Trials run in parallel, one per GPU (or CPU core). If the job is
interrupted, submit it again to resume.
"""

import argparse
import sys

import raylm

parser = argparse.ArgumentParser(description="An optimizer and learning rate sweep on Ray Tune.")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID or shared folder")
parser.add_argument("--data", default="examples/data/identity.json", help="file, folder or hf://ORG/NAME")
parser.add_argument("--output", default="~/raylm-runs/optimizers", help="a folder that all nodes share")
parser.add_argument(
    "--optimizers", nargs="+", default=["adamw", "lion", "examples/signum.py:Signum"], help="see docs/optimizers.md"
)
parser.add_argument("--own-rates", nargs=2, type=float, default=[2e-5, 2e-3], metavar=("LOW", "HIGH"))
parser.add_argument("--use-gpu", choices=["auto", "true", "false"], default="auto", help="auto: if a node has one")


def main(args: argparse.Namespace) -> None:
    own = [name for name in args.optimizers if ":" in name]
    sweep = raylm.sweep(
        model=args.model,
        data=args.data,
        eval_ratio=0.1,
        use_gpu=args.use_gpu,
        num_epochs=1,
        space={
            "optimizer.name": {"choice": args.optimizers},
            "optimizer.learning_rate": [
                {"loguniform": args.own_rates, "points": 3, "when": {"optimizer.name": own}},
                {"suggested": True, "points": 3},
            ],
        },
        search="grid",
        output=args.output,
        resume="auto",
    )
    print(sweep)
    if sweep.export_dir is None:
        sys.exit("The sweep ended without a model.")


if __name__ == "__main__":
    main(parser.parse_args())
