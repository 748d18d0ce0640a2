"""The command distill-draft."""

import dataclasses
import json
from argparse import Namespace

import raylm
from raylm.cli.arguments import Commands, add_command, add_overrides


def add_distillation(commands: Commands) -> None:
    """Declares distill-draft."""
    distill = add_command(commands, "distill-draft", _distill, "train a draft model for speculative decoding")
    distill.add_argument("model", help="target model: hub id, folder, or GGUF file")
    distill.add_argument("--data", action="append", required=True, metavar="FILE", help="dataset with prompts")
    distill.add_argument("--output", required=True, help="folder for the draft")
    distill.add_argument("--num-layers", type=int, metavar="N", help="number of blocks to copy (default: an eighth)")
    add_overrides(distill, "raylm.config.speculative:DistillDraftConfig")


def _distill(options: Namespace) -> None:
    names = ("model", "data", "output", "num_layers")
    arguments = {name: getattr(options, name) for name in names if getattr(options, name) is not None}
    result = raylm.distill_draft(arguments, options.overrides)
    if options.json:
        print(json.dumps(dataclasses.asdict(result)))
        return
    print(f"draft           {result.output}")
    print(f"parameters      {result.parameters / 1e6:.1f} million (target model: {result.target_parameters / 1e6:.1f})")
    rate = result.acceptance["acceptance_rate"] or 0.0
    length = result.acceptance["mean_accepted_length"] or 1.0
    print(f"accepted        {rate:.1%} of the proposed tokens, {length:.2f} tokens per step")
    print(f"speed-up        {result.speed_up:.2f} times, with one request at a time")
    print(f"same output     {result.same_completions:.0%}")
    print(f"serve both      {result.serve}")
