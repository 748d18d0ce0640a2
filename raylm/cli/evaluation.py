"""`raylm evaluate` and `raylm judge`."""

import contextlib
import dataclasses
import json
import sys
from argparse import Namespace
from typing import TYPE_CHECKING

import raylm
from raylm.cli.arguments import Commands, add_command, add_overrides
from raylm.errors import ConfigError

if TYPE_CHECKING:
    from raylm.evaluation.verdicts import Check

_FAIL_IF_HELP = "exit with code 3 if the new model is worse, or 4 if the comparison is inconclusive"


def add(commands: Commands) -> None:
    """Declares evaluate and judge."""
    evaluate = add_command(
        commands, "evaluate", _evaluate, "evaluate a model on tasks or datasets, or compare two models"
    )
    evaluate.add_argument("model", nargs="?", help="run directory, Hub ID, folder, URI or GGUF file")
    evaluate.add_argument("--against", metavar="MODEL", help="model to compare with, such as the base model")
    evaluate.add_argument("--compare", nargs=2, metavar=("OLD", "NEW"), help="compare two result folders")
    evaluate.add_argument("--fail-if", choices=["worse"], help=_FAIL_IF_HELP)
    add_overrides(evaluate, "raylm.config.evaluation:EvaluateConfig")
    judge = add_command(commands, "judge", _judge, "compare two models' completions with an LLM judge")
    judge.add_argument("old", help="the old model's completions, from raylm generate")
    judge.add_argument("new", help="the new model's completions for the same data")
    judge.add_argument("--fail-if", choices=["worse"], help=_FAIL_IF_HELP)
    add_overrides(judge, "raylm.config.evaluation:JudgeConfig")


def _evaluate(options: Namespace) -> int:
    with contextlib.redirect_stdout(sys.stderr):
        if options.fail_if and not (options.compare or options.against):
            raise ConfigError("--fail-if worse", "needs a model to compare with.", "Add --against MODEL.")
        if options.compare and (options.model or options.against):
            raise ConfigError("--compare", "reads saved results, so it doesn't take a model or settings.")
        if options.compare:
            result = raylm.compare(*options.compare)
        elif options.model:
            against = {"against": options.against} if options.against else {}
            result = raylm.evaluate({"model": options.model, **against}, options.overrides)
        else:
            raise ConfigError("raylm evaluate", "needs a model.", "Pass one, or use --compare OLD NEW.")
    print(json.dumps(dataclasses.asdict(result)) if options.json else result)
    if options.fail_if:
        return _report_check(result.check, options)
    return 3 if any(task.skipped for task in result.results) else 0


def _judge(options: Namespace) -> int:
    result = raylm.judge({"old": options.old, "new": options.new}, options.overrides)
    print(json.dumps(dataclasses.asdict(result)) if options.json else result)
    if options.fail_if:
        return _report_check(result.check, options)
    return 3 if result.failed else 0


def _report_check(check: "Check", options: Namespace) -> int:
    """Prints the result of `--fail-if`, which the JSON already has. Returns the exit code."""
    if not options.json:
        print(f"--fail-if {options.fail_if}: {check}")
    return {"passes": 0, "fails": 3, "cannot tell": 4}[check.outcome]
