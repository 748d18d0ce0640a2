"""`raylm generate` and `raylm score`."""

import contextlib
import dataclasses
import json
import sys
from argparse import Namespace

import raylm
from raylm.cli.arguments import Commands, add_command, add_overrides, is_setting


def add(commands: Commands) -> None:
    """Declares generate and score."""
    generate = add_command(
        commands,
        "generate",
        _generate,
        "run batch inference on prompts or a dataset (resumable)",
    )
    generate.add_argument("model", help="Hub ID, folder, URI, or GGUF file")
    generate.add_argument("--adapter", metavar="DIR", help="LoRA adapter to use")
    generate.add_argument(
        "prompts", nargs="*", help="prompts, and settings such as max_tokens=100", metavar="PROMPT|key=value"
    )
    generate.set_defaults(config_class="raylm.config.generate:GenerateConfig")
    score = add_command(
        commands,
        "score",
        _score,
        "score a dataset's completions with a reward model (resumable)",
    )
    score.add_argument("model", help="reward model: run directory, exported folder or Hub ID")
    add_overrides(score, "raylm.config.score:ScoreConfig")


def _score(options: Namespace) -> int:
    with contextlib.redirect_stdout(sys.stderr):
        result = raylm.score({"model": options.model}, options.overrides)
    failed = sum(result.failed.values())
    if options.json:
        print(json.dumps(dataclasses.asdict(result)))
    else:
        print(f"{result.completions} completions in {result.rows - failed} rows scored: {result.output}")
    if failed:
        kinds = ", ".join(f"{count} {kind}" for kind, count in result.failed.items())
        print(f"{failed} rows have no score (see the output for details): {kinds}", file=sys.stderr)
    return 3 if failed else 0


def _generate(options: Namespace) -> int:
    settings = [item for item in options.prompts if is_setting(item, "raylm.config.generate:GenerateConfig")]
    prompts = [item for item in options.prompts if item not in settings]
    arguments = {"prompts": prompts, "adapter": options.adapter}
    with contextlib.redirect_stdout(sys.stderr):  # Ray prints messages about lost workers
        result = raylm.generate({"model": options.model, **{k: v for k, v in arguments.items() if v}}, settings)
    failed = sum(result.failed.values())
    if options.json:
        print(json.dumps(dataclasses.asdict(result)))
    else:
        kinds = ", ".join(f"{count} {kind}" for kind, count in result.failed.items())
        rate = f" ({result.tokens_per_second:.0f} tokens/s)" if result.tokens_per_second else ""
        print(f"{result.prompts - failed} completions, {result.completion_tokens} tokens{rate}: {result.output}")
        if failed:
            print(f"{failed} rows failed (see the output for details): {kinds}", file=sys.stderr)
    return 3 if failed else 0
