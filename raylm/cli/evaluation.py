"""`raylm evaluate`."""

import contextlib
import dataclasses
import json
import sys
from argparse import Namespace

import raylm
from raylm.cli.arguments import Commands, StoreOnce, add_command, add_settings
from raylm.cli.output import show
from raylm.errors import ConfigError
from raylm.utils.garbage import freeze_imports

_FAIL_IF_HELP = "exit with code 3 if the new model is worse, or 4 if the comparison is inconclusive"


def add(commands: Commands) -> None:
    """Declares evaluate."""
    summary = "evaluate a model on tasks or datasets, or compare two models"
    evaluate = add_command(commands, "evaluate", _evaluate, summary, "runs/mine data=test.jsonl metrics=exact_match")
    evaluate.add_argument(
        "--compare", action=StoreOnce, nargs=2, metavar=("OLD", "NEW"), help="compare two result folders"
    )
    evaluate.add_argument("--fail-if", choices=["worse"], help=_FAIL_IF_HELP)
    add_settings(evaluate, "raylm.config.evaluation:EvaluateConfig", raylm.evaluate)


@freeze_imports("torch", runs_user_code=True)
def _evaluate(options: Namespace) -> int:
    from raylm.config.evaluation import ComparisonConfig, EvaluateConfig
    from raylm.config.load import load_config

    with contextlib.redirect_stdout(sys.stderr):
        if options.compare and options.config:
            raise ConfigError("--compare", "reads saved results, so it doesn't take a model.")
        if options.compare:
            result = raylm.compare(*options.compare, **dict(load_config(ComparisonConfig, None, options.overrides)))
        else:
            config = load_config(EvaluateConfig, options.config, options.overrides)
            from raylm.evaluation.measuring.candidates import locate_models

            if options.fail_if and len(locate_models(config)) < 2:
                raise ConfigError("--fail-if worse", "needs a model to compare with.", "Add --against MODEL.")
            result = raylm.evaluate(config)
    show(json.dumps(dataclasses.asdict(result)) if options.json else result)
    if not options.fail_if:
        return 3 if any(task.skipped for task in result.results) else 0
    if not options.json:
        show(f"--fail-if {options.fail_if}: {result.check}")
    return {"passes": 0, "fails": 3, "cannot tell": 4}[result.check.outcome]
