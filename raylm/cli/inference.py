"""`raylm generate` and `raylm score`."""

import contextlib
import dataclasses
import json
import os
import sys
from argparse import Namespace

import raylm
from raylm.cli.arguments import Commands, add_command, add_settings, format_override
from raylm.cli.output import show, write_answer
from raylm.errors import ConfigError
from raylm.utils.display import ReadableResult
from raylm.utils.garbage import freeze_imports


def add(commands: Commands) -> None:
    """Declares generate and score."""
    summary = "run batch inference on prompts or a dataset (resumable)"
    generate = add_command(commands, "generate", _generate, summary, "runs/mine data=test.jsonl output=replies.jsonl")
    add_settings(generate, "raylm.config.generate:GenerateConfig", raylm.generate, takes_prompts=True)
    summary = "score a dataset's completions with a reward model (resumable)"
    score = add_command(commands, "score", _score, summary, "runs/reward data=replies.jsonl output=scores.jsonl")
    add_settings(score, "raylm.config.score:ScoreConfig", raylm.score)


@freeze_imports("torch")
def _score(options: Namespace) -> int:
    with contextlib.redirect_stdout(sys.stderr):
        result = raylm.score(options.config, options.overrides)
    failed = sum(result.failed.values())
    if options.json:
        show(_format_json(result))
    else:
        show(f"{result.completions} completions in {result.rows - failed} rows scored: {result.output}")
    if failed:
        kinds = ", ".join(f"{count} {kind}" for kind, count in result.failed.items())
        show(f"{failed} rows have no score (see the output for details): {kinds}", file=sys.stderr)
    return 3 if failed else 0


@freeze_imports("torch")
def _generate(options: Namespace) -> int:
    from raylm.config.generate import GenerateConfig
    from raylm.config.load import load_config

    prompts = [format_override("prompts", options.prompts)] if options.prompts else []
    config = load_config(GenerateConfig, options.config, [*options.overrides, *prompts])
    if config.data and (file := next(filter(os.path.isfile, config.prompts), None)):  # the shell expanded a pattern
        raise ConfigError(
            file, "is a file, but would be sent as a prompt.", "List datasets as 'data=[a.jsonl, b.jsonl]'."
        )
    with contextlib.redirect_stdout(sys.stderr):  # Ray prints messages about lost workers
        result = raylm.generate(config)
    if options.json:
        show(_format_json(result))
    else:
        write_answer(f"{result}\n")
    if result.failed and not options.json:
        kinds = ", ".join(f"{count} {kind}" for kind, count in result.failed.items())
        show(f"{sum(result.failed.values())} rows failed (see the output for details): {kinds}", file=sys.stderr)
    return 3 if result.failed else 0


def _format_json(result: ReadableResult) -> str:
    return json.dumps({field.name: getattr(result, field.name) for field in dataclasses.fields(result) if field.repr})
