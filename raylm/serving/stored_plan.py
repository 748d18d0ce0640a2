"""A plan as Ray Serve keeps it: JSON in each deployment's constructor arguments.

Another release may have written it, so it's read like a stored file (docs/architecture.md#stored-formats).

A new serving setting needs no entry in the table of changes, since older plans get its default. If older servers
behaved differently, write `Added("serve plan", "models.*.args.NAME", was=...)`, and the same for
`models.*.previous.args.NAME`.
"""

import json

from raylm.serving.plan import ServePlan
from raylm.stored.pickles import read_pickle
from raylm.stored.reader import Stored

SERVE_PLAN = Stored("serve plan", ServePlan)
PICKLED_PLAN = b"raylm.serving.plan"
"""Occurs in the pickles that releases up to 0.10 stored instead."""
_ARGUMENT = "raylm_plan"


def dump_plan(plan: ServePlan) -> str:
    """Returns a plan's JSON, with the digests of its API keys."""
    return plan.model_dump_json()


def parse_plan(stored: object) -> ServePlan:
    """Returns the plan in `dump_plan`'s JSON, or in the content of an old pickle. Raises ValueError if it's invalid."""
    return SERVE_PLAN.parse(json.loads(stored) if isinstance(stored, str) else stored)


def has_plan(pickled_arguments: bytes) -> bool:
    """Returns whether a deployment's keyword arguments are raylm's. Unpickling other ones could run code."""
    return _ARGUMENT.encode() in pickled_arguments or PICKLED_PLAN in pickled_arguments


def read_plan_argument(pickled_arguments: bytes) -> ServePlan:
    """Returns the plan in a deployment's keyword arguments, which hold nothing else."""
    [stored] = read_pickle(pickled_arguments).values()
    return parse_plan(stored)
