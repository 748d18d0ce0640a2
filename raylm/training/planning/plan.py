"""The result of `raylm plan`, and the text that the command prints."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta

from raylm.training.planning.duration import Duration
from raylm.training.planning.engines import EngineMemory
from raylm.training.planning.memory import Memory
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import escape_controls, format_count, format_gib

_TOTALS = ("peak", "host")
_PARTS = ("weights", "gradients", "optimizer", "activations", "loss", "communication", "loading", "exporting")
"""The Memory fields shown only for the chosen strategy. A table of all fields would be 190 characters wide."""


@dataclass(frozen=True, slots=True)
class Plan(ReadableResult):
    """A training run's estimated size, duration and memory use.

    Attributes:
        data_source: `tokenized` or `cache` if the counts are exact. `sample` if all rows were counted but only some
            tokenized, and `files` if a very large dataset was estimated from some of its files.
        rejected: Unusable rows by reason, among the rows that were read.
        sequences: Number of training sequences.
        examples: The same, but a conversation counts once even if the template splits its turns.
        tokens: The tokens of all steps.
        computed_tokens: The same, without the repeats of shared prefixes.
        sharing_obstacle: What keeps the run from sharing prefixes, or an empty string.
        sharing_advice: If nothing is shared, what a larger batch would save, or an empty string.
        global_batch_size: Number of examples in a step.
        micro_batch_tokens: The size of a step's largest micro-batch, for which the memory is planned.
        idle_ratio: The share of their time that workers wait for each other, which the duration includes.
        auto_settings: The values that `auto` chose, as command-line overrides.
        flops: Floating-point operations of all matrix products (models/flops.py).
        duration: The time that the training steps take, from `min_s` to `max_s`.
        gradient_checkpointing: Its value, with `auto` resolved.
        limit_bytes: Memory available for tensors on each rank.
        memory: Per-rank memory for each strategy.
        engine: The memory of each vLLM engine that generates rollouts on a GPU.
        is_online: Whether the sequences are prompts. Rollouts are assumed to use half of `rollout.max_tokens`.
        node_bytes: Maximum host memory that the workers or the export need on one node.
        node_limit_bytes: A node's host memory; 0 if `memory_gib` is set.
        fitting_settings: If memory is short or tight, command-line overrides that need less.
        caveat: A warning if the memory leaves out activations, or else an empty string.
        is_refused: Whether training would stop for lack of memory before it starts.
        may_widen_precision: Whether the workers may still find that `precision` is too coarse for the model.

    Example:
        plan = raylm.plan("run.yaml", memory_gib=80)
        print(plan.steps, plan.duration.max_s, plan.fits)
    """

    model: str
    method: str
    strategy: str
    workers: int
    device: str
    precision: str
    parameters: int
    trainable_parameters: int
    data_source: str
    rejected: dict[str, int]
    sequences: int
    examples: int
    steps_per_epoch: tuple[int, ...]
    steps: int
    tokens: int
    computed_tokens: int
    sharing_obstacle: str
    sharing_advice: str
    global_batch_size: int
    micro_batch_tokens: int
    idle_ratio: float
    auto_settings: str
    tokens_per_step: int
    loss_token_ratio: float
    flops_per_token: float
    flops: float
    duration: Duration
    gradient_checkpointing: bool | int | str
    limit_bytes: int
    limit_source: str
    memory: tuple[Memory, ...]
    engine: EngineMemory
    is_online: bool
    node_workers: int
    node_bytes: int
    node_limit_bytes: int
    fitting_settings: str = ""
    caveat: str = ""
    is_refused: bool = False
    may_widen_precision: bool = False

    @property
    def chosen(self) -> Memory:
        """Memory of the configured strategy."""
        return next(memory for memory in self.memory if memory.chosen)

    @property
    def fits(self) -> bool:
        """Whether the configured strategy fits in both per-rank and per-node memory."""
        engine_fits = self.engine.peak <= self.engine.limit
        node_fits = self.node_bytes <= (self.node_limit_bytes or self.node_bytes)
        return self.chosen.fits and engine_fits and node_fits and not self.is_refused

    def __str__(self) -> str:
        return escape_controls("\n".join(format_plan(self)))


def format_plan(plan: Plan) -> list[str]:
    """Returns the output of `raylm plan`."""
    data = f"{format_count(plan.sequences, 'sequence')}, {plan.loss_token_ratio:.0%} of tokens used in the loss"
    if plan.is_online:
        data = f"{format_count(plan.sequences, 'prompt')}, assuming that rollouts use half of rollout.max_tokens"
    step_size = format_count(plan.global_batch_size, "example")
    idling = f"; workers are idle {plan.idle_ratio:.0%} of the time" if plan.workers > 1 and not plan.is_online else ""
    percent = 100 * plan.trainable_parameters / plan.parameters
    qualifier, source = {
        "cache": ("", "from the tokenization cache"),
        "tokenized": ("", "counted"),
        "sample": ("about ", "all rows counted, and a sample tokenized"),
        "files": ("about ", "estimated from some of the files"),
    }[plan.data_source]
    guess = " (unread rows may reach data.max_seq_len)" if qualifier else ""
    epochs = ", ".join(map(str, dict.fromkeys(plan.steps_per_epoch)))
    rejected = ", ".join(f"{reason} {count:,}" for reason, count in plan.rejected.items())
    lines = [
        f"model           {plan.model}",
        f"method          {plan.method}",
        f"trains          {plan.trainable_parameters:,} of {plan.parameters:,} parameters ({percent:.2f}%)",
        f"run             {plan.strategy}, workers: {plan.workers}, {plan.device}, {plan.precision}",
        f"data            {data} ({source})",
    ]
    if rejected:
        lines.append(f"rejected rows   {rejected}, among the rows read")
    if plan.auto_settings:
        caveat = " (for this estimate; the run may choose differently)" if qualifier else ""
        lines.append(f"auto            {plan.auto_settings}{caveat}")
    workers = format_count(plan.node_workers, "worker")
    node = f"a node with {workers} needs {format_gib(plan.node_bytes)} GiB of host memory"
    if plan.node_limit_bytes:
        node += f", {format_gib(plan.node_limit_bytes)} available"
    lines += [
        f"steps           {qualifier}{plan.steps:,} ({qualifier}{epochs} per epoch), each with {step_size}",
        f"tokens          {plan.tokens_per_step:,} per step, {plan.tokens:,} in total",
        f"micro-batches   up to {plan.micro_batch_tokens:,} tokens{guess}{idling}",
        f"prefix sharing  {_describe_sharing(plan)}",
        f"FLOPs           {plan.flops_per_token:.3g} per token, {plan.flops:.3g} in total",
        *_format_time(plan.duration),
        f"checkpointing   {str(plan.gradient_checkpointing).lower()}",
        "",
        f"memory per rank in GiB; {format_gib(plan.limit_bytes)} available ({plan.limit_source})",
        *_format_totals(plan.memory),
        f"breakdown for {plan.chosen.name}:",
        *_format_parts(plan.chosen),
        node,
    ]
    if plan.engine.limit:
        peak = format_gib(plan.engine.compute_worker_peak(plan.chosen))
        lines.append(f"{plan.engine.describe()}, so a worker's GPU peaks at {peak} GiB")
    if plan.is_online:
        lines.append("The time leaves out generation and rewards, which usually take longer than training.")
    if plan.caveat:
        lines.append(plan.caveat)
    if plan.may_widen_precision:
        lines.append(f"If {plan.precision} proves too coarse for this model, training switches to a wider precision.")
    if plan.is_refused and plan.chosen.fits:
        lines.append("Long rows have raised max_seq_len, so training only starts if a tenth of the memory stays free.")
    if not plan.fits:
        lines.append(f"{plan.strategy} does not fit.")
    if plan.fitting_settings:
        lines.append(f"{'It has more room' if plan.fits else 'It fits'} with {plan.fitting_settings}")
    return lines


def _describe_sharing(plan: Plan) -> str:
    if plan.sharing_obstacle:
        return f"not possible with {plan.sharing_obstacle}"
    if plan.sharing_advice:
        return f"saves nothing at this batch size; {plan.sharing_advice}"
    if plan.computed_tokens == plan.tokens:
        return "depends on the rollouts" if plan.is_online else "saves nothing on this data"
    return f"saves {1 - plan.computed_tokens / plan.tokens:.0%} of the tokens, so {plan.computed_tokens:,} are computed"


def _format_time(duration: Duration) -> list[str]:
    shortest = timedelta(seconds=round(duration.min_s))
    longest = timedelta(seconds=round(duration.max_s))
    if duration.min_s == duration.max_s:
        return [f"time            {shortest} for the training steps, at {duration.assumption}"]
    return [
        f"time            {shortest} to {longest} for the training steps",
        f"                assumes {duration.assumption}",
        "                tiny models, offloading, MoE models and distillation can take longer",
        "                to measure it, train a few steps and pass their tokens/s to --tokens-per-second",
    ]


def _format_totals(estimates: Sequence[Memory]) -> list[str]:
    """Returns a table of the strategies with their total memory, at most 100 characters wide."""
    cells = [["", "workers", *_TOTALS, "fits"]]
    for memory in estimates:
        name = f"{'*' if memory.chosen else ' '} {memory.name}"
        fits = "yes" if memory.fits else "no"
        cells.append([name, str(memory.workers), *(format_gib(getattr(memory, total)) for total in _TOTALS), fits])
    return _align(cells)


def _format_parts(memory: Memory) -> list[str]:
    """Returns a table that breaks down a rank's memory."""
    return _align([["  ", *_PARTS], ["  ", *(format_gib(getattr(memory, part)) for part in _PARTS)]])


def _align(cells: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  ".join([line[0].ljust(widths[0]), *map(str.rjust, line[1:], widths[1:])]) for line in cells]
