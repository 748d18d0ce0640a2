"""Prints a plan."""

from collections.abc import Sequence
from datetime import timedelta

from raylm.planning.estimate import Plan
from raylm.planning.memory import Memory
from raylm.utils.formatting import format_count

GIB = 2**30
_TOTALS = ("peak", "host")
_PARTS = ("weights", "gradients", "optimizer", "activations", "loss", "communication", "loading", "exporting")
"""Fields of Memory. A table with all of them for each strategy would be 190 characters wide."""


def format_plan(plan: Plan) -> list[str]:
    """Returns the output of `raylm plan`."""
    sequences = format_count(plan.sequences, "sequence")
    rows = format_count(plan.packed_sequences_per_step, "packed row")
    examples = format_count(round(plan.sequences / max(1, plan.steps_per_epoch[0])), "sequence")
    share = 100 * plan.trainable_parameters / plan.parameters
    accuracy, source = {
        "cache": ("", "from the cache of tokenized rows"),
        "tokenized": ("", "counted"),
        "sample": ("about ", "estimated from the first rows of each file"),
        "beginning": ("at least ", "only the first rows of each file; the size of the rest is unknown"),
    }[plan.data_source]
    epochs = ", ".join(map(str, dict.fromkeys(plan.steps_per_epoch)))
    duration = timedelta(seconds=round(plan.seconds))
    rejected = ", ".join(f"{reason} {rows:,}" for reason, rows in plan.rejected.items())
    lines = [
        f"model           {plan.model}",
        f"method          {plan.method}",
        f"trains          {plan.trainable_parameters:,} of {plan.parameters:,} parameters ({share:.2f} %)",
        f"run             {plan.strategy}, workers: {plan.workers}, {plan.device}, {plan.precision}",
        f"data            {sequences}, {100 * plan.loss_token_ratio:.0f} % of tokens carry loss ({source})",
        *([f"rejected rows   {rejected}, among the rows that were read"] if rejected else []),
        f"steps           {accuracy}{plan.steps:,}, per epoch {accuracy}{epochs}; a step has {rows}, about {examples}",
        f"tokens          {plan.tokens_per_step:,} per step, {plan.tokens:,} in total",
        f"FLOPs           {plan.flops_per_token:.3g} per token, {plan.flops:.3g} in total",
        f"time            {duration} at {plan.tokens_per_second:,.0f} tokens/s ({plan.rate_source})",
        "",
        f"memory of one rank in GiB; {_amount(plan.limit_bytes)} available ({plan.limit_source})",
        *_format_totals(plan.memory),
        f"parts of {plan.chosen.name}:",
        *_format_parts(plan.chosen),
        f"a node with {format_count(plan.node_workers, 'worker')} needs {_amount(plan.node_bytes)} GiB of host memory"
        + (f", {_amount(plan.node_limit_bytes)} available" if plan.node_limit_bytes else ""),
    ]
    if not plan.fits:
        lines.append(f"{plan.strategy} does not fit.")
    return lines


def _format_totals(rows: Sequence[Memory]) -> list[str]:
    """Returns a table of the strategies with their total memory, at most 100 characters wide."""
    cells = [["", "workers", *_TOTALS, "fits"]]
    for row in rows:
        name = f"{'*' if row.chosen else ' '} {row.name}"
        fits = "yes" if row.fits else "no"
        cells.append([name, str(row.workers), *(_amount(getattr(row, total)) for total in _TOTALS), fits])
    return _align(cells)


def _format_parts(row: Memory) -> list[str]:
    """Returns a table of the tensors in the memory of a rank."""
    return _align([["  ", *_PARTS], ["  ", *(_amount(getattr(row, part)) for part in _PARTS)]])


def _align(cells: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  ".join([line[0].ljust(widths[0]), *map(str.rjust, line[1:], widths[1:])]) for line in cells]


def _amount(num_bytes: int) -> str:
    return f"{num_bytes / GIB:.2f}"
