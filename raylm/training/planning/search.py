"""Chooses a run's workers, strategy, micro-batch size and gradient checkpointing where they're `auto`.

These settings change results only by rounding, so each attempt of a run chooses again. The choice needs the model's
shapes, but not its weights. `raylm train`, `raylm plan`, sweeps and the web UI all get it from `search_layouts`.
"""

from bisect import bisect_left
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import accumulate, product

import torch

from raylm.config.conflicts import DEEPSPEED, find_conflict
from raylm.config.engine import count_engine_gpus
from raylm.config.shared import NumWorkers
from raylm.config.train import TrainConfig
from raylm.models.attention.packed import MASKED
from raylm.models.gradient_checkpointing import resolve_checkpointing
from raylm.models.load import load_model_config, select_attention
from raylm.objectives.load import choose_training_precision
from raylm.objectives.roles import find_setting_obstacle
from raylm.optim.registry import supports_strategy
from raylm.trainer.micro_batches import estimate_packing, make_packing_options
from raylm.training.data.idle_workers import MAX_QUIET_IDLING
from raylm.training.data.workload import Workload, choose_micro_batch_tokens
from raylm.training.planning.engines import EngineMemory, estimate_engine_memory
from raylm.training.planning.estimator import MemoryEstimator, load_estimator
from raylm.training.planning.hardware import PROCESS_BYTES, Machines
from raylm.training.planning.memory import Memory
from raylm.training.planning.step_time import estimate_computed_ratio, estimate_step_time
from raylm.utils.dtypes import has_native_bf16

MARGIN = 0.1
"""Fraction of the memory that should stay free for fragmentation and kernel buffers, which the planner can't count."""
_WORKER_STEP_TOKENS = 2048
"""With fewer tokens per step, a GPU mostly waits for Python and for the other GPUs."""
_LARGER_SIZES = (8192, 4096, 2048)
_AMPLE_SHARE = 0.7
"""An unsharded run only enlarges its micro-batches within this share of the memory, since it gains little from them."""
_LIGHTER_CHECKPOINTING = (False, 2)
"""What `gradient_checkpointing=auto` can mean besides recomputing every block. Each costs a trace if it's tried."""
_BF16_CAPABILITY = (8, 0)
_CPU = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class Layout:
    """One way to spread a run over its machines.

    Attributes:
        engine_gpu_share: See Resources.
        lighter_checkpointing: What `gradient_checkpointing=auto` means if the GPUs have room to store some blocks'
            activations, such as False or 2. None leaves the setting alone.
    """

    num_workers: NumWorkers
    strategy: str
    micro_batch_tokens: int
    engine_gpu_share: float = 1.0
    lighter_checkpointing: bool | int | None = None

    def apply(self, config: TrainConfig) -> TrainConfig:
        """Returns the configuration with this layout."""
        changes = {
            "cluster.num_workers": self.num_workers,
            "training.strategy": self.strategy,
            "training.micro_batch_tokens": self.micro_batch_tokens,
        }
        if self.lighter_checkpointing is not None:
            changes["training.gradient_checkpointing"] = self.lighter_checkpointing
        return config.replace(changes)


@dataclass(frozen=True, slots=True)
class LayoutEstimate:
    """A choice of workers, strategy and micro-batch size, and the memory that it needs.

    Attributes:
        config: The settings, with the chosen values filled in.
        memory: One worker's memory. It leaves out activations if `is_impossible`, or if they weren't traced.
        required_bytes: The weights, gradients and optimizer state that must be in the memory of a worker's device.
            An engine on the same GPU counts too.
        lighter_checkpointing: See Layout.
    """

    config: TrainConfig
    machines: Machines
    estimator: MemoryEstimator
    memory: Memory
    required_bytes: int
    engine: EngineMemory
    lighter_checkpointing: bool | int | None

    @property
    def layout(self) -> Layout:
        """The chosen values."""
        return Layout(
            self.config.cluster.num_workers,
            self.config.training.strategy,
            self.config.training.micro_batch_limit,
            self.machines.engine_gpu_share if self.engine.is_shared else 1.0,
            self.lighter_checkpointing,
        )

    @property
    def limit_bytes(self) -> int:
        """The memory of a worker's device."""
        return self.machines.compute_limit(self.memory.workers)

    @property
    def peak_bytes(self) -> int:
        """The planned peak on a worker's device."""
        return self.engine.compute_worker_peak(self.memory) + (0 if self.machines.use_gpu else self.memory.host)

    @property
    def node_bytes(self) -> int:
        """The host memory of the workers that share a node."""
        rank_bytes = PROCESS_BYTES + (self.memory.host + self.engine.host if self.machines.use_gpu else self.peak_bytes)
        return self.machines.count_node_workers(self.memory.workers) * rank_bytes

    @property
    def fills_host(self) -> bool:
        """Whether GPU workers need more host memory than their node has."""
        return self.machines.use_gpu and 0 < self.machines.host_bytes < self.node_bytes

    @property
    def is_impossible(self) -> bool:
        """Whether weights, gradients and optimizer state alone are too large, or an engine can't start."""
        if self.engine.required > self.engine.limit:
            return True
        offloads_activations = self.memory.activations and self.config.training.gradient_checkpointing == "offload"
        return self.required_bytes > self.limit_bytes or (self.fills_host and not offloads_activations)

    @property
    def caveat(self) -> str:
        """A warning if the activations couldn't be traced, or else an empty string."""
        error = self.estimator.trace_error
        return error and (
            "The memory plan leaves out activations, so the run will need more, and its micro-batches aren't enlarged. "
            f"The model can't be traced without weights: {error}"
        )

    def has_room(self, share: float = 1 - MARGIN) -> bool:
        """Returns whether the planned peak is within a share of the device's memory."""
        engine_fits = self.engine.peak <= self.engine.limit
        return self.peak_bytes <= share * self.limit_bytes and engine_fits and not self.fills_host


def search_layouts(
    config: TrainConfig, workload: Workload, machines: Machines, *, fewest: bool = False, traces_cpu: bool = False
) -> LayoutEstimate:
    """Returns the fastest layout that leaves some memory free, or else the layout that needs the least memory.

    GPUs that other programs hold count only if the run doesn't fit without them, and the run then waits for as few as
    possible. If memory is short and there are enough GPUs, engines get their own instead of sharing with the workers.

    Args:
        config: The settings. Only `auto` values are chosen.
        machines: The hardware, whose memory size must be known.
        fewest: Use no more GPUs than the memory calls for, as a sweep's trials do.
        traces_cpu: Count activations on CPUs too. By default, CPU runs skip the trace so that they start sooner.

    Raises:
        ModelError: The model can't be built from its configuration.
    """
    dedicated = machines.dedicate_gpus(config)
    can_share = config.rollout and machines.engine_gpu_share < 1 and count_engine_gpus(config.rollout.engine) == 1
    choose_workers = partial(_choose_workers, config, workload, fewest=fewest, traces=machines.use_gpu or traces_cpu)
    candidate = choose_workers(machines if can_share else dedicated)
    if can_share and not candidate.has_room(share=1) and sum(dedicated.total_gpus) >= config.cluster.max_workers:
        candidate = min(choose_workers(dedicated), candidate, key=lambda candidate: candidate.is_impossible)
    return replace(candidate, machines=machines)


def _choose_workers(
    config: TrainConfig, workload: Workload, machines: Machines, *, fewest: bool, traces: bool
) -> LayoutEstimate:
    search = _Search(config, workload, machines)
    candidate = _choose_among(search, search.list_worker_counts(machines.free_gpus, fewest=fewest), traces=traces)
    if candidate.has_room(share=1):
        return candidate
    if config.cluster.is_elastic:  # the run may never shrink to its minimum size, so only its maximum must fit
        largest = _choose_among(search, [[config.cluster.max_workers]], traces=traces)
        smallest = search.estimate(largest.config.training.strategy, config.cluster.min_workers, traces=traces)
        return replace(smallest, required_bytes=largest.required_bytes)
    if machines.total_gpus == machines.free_gpus:
        return candidate
    return _choose_among(search, search.list_worker_counts(machines.total_gpus, fewest=True), traces=traces)


def _choose_among(search: "_Search", tiers: Sequence[Sequence[int]], *, traces: bool) -> LayoutEstimate:
    unsharded, sharded = search.list_strategies()
    options = [(strategy, tiers[0][:1]) for strategy in unsharded]
    options += [(strategy, counts) for counts in tiers for strategy in sharded if counts[-1] > 1 or not unsharded]

    @cache
    def estimate(strategy: str, count: int) -> LayoutEstimate:
        candidate = search.estimate(strategy, count, traces=False)
        return search.estimate(strategy, count, traces=True) if traces and not candidate.is_impossible else candidate

    def find_fewest(strategy: str, counts: Sequence[int]) -> LayoutEstimate:
        position = bisect_left(counts, True, key=lambda count: estimate(strategy, count).has_room())
        return estimate(strategy, counts[min(position, len(counts) - 1)])

    tight = []
    for strategy, counts in options:
        candidate = find_fewest(strategy, counts)
        if candidate.has_room():
            return search.speed_up(candidate, is_sharded=strategy in sharded)
        tight.append(candidate)
    return min(tight, key=lambda candidate: (candidate.is_impossible, candidate.peak_bytes))


def predict_precision(
    config: TrainConfig, machines: Machines, *, unfit: Collection[str] | None = None, kept: str | None = None
) -> str:
    """Returns what `choose_training_precision` will return on these machines."""
    if machines.use_gpu:
        has_bf16 = machines.gpu is None or machines.gpu.capability >= _BF16_CAPABILITY
    else:
        has_bf16 = has_native_bf16(_CPU)
    return choose_training_precision(config, on_gpu=machines.use_gpu, has_bf16=has_bf16, unfit=unfit, kept=kept)


def predict_attention(config: TrainConfig) -> str:
    """Returns `model.attention`, or else a CPU's choice. A model that needs a mask needs it on every device."""
    if config.model.attention != "auto":
        return config.model.attention
    return select_attention(config.model, load_model_config(config.model), _CPU, precision="fp32")


class _Search:
    """Lists a run's options, and estimates their memory and time."""

    def __init__(self, config: TrainConfig, workload: Workload, machines: Machines) -> None:
        self._has_auto_size = config.training.micro_batch_tokens == "auto"
        smallest = choose_micro_batch_tokens(config, workload.table, on_gpu=machines.use_gpu)
        self._config = config.replace_auto(micro_batch_tokens=smallest)
        self._workload = workload
        self._machines = machines
        self._model_config = load_model_config(config.model)
        precision = predict_precision(config, machines)
        self._planned = resolve_checkpointing(self._config, torch.device("cuda") if machines.use_gpu else _CPU)
        self._estimator = load_estimator(self._planned, precision)
        self._engine = estimate_engine_memory(config, self._estimator.module, machines)

    def list_worker_counts(self, gpus_by_node: Sequence[int], *, fewest: bool) -> list[Sequence[int]]:
        """Returns the worker counts to try, in tiers by preference: one node's GPUs, then one more node at a time."""
        cluster = self._config.cluster
        if cluster.num_workers != "auto" or not gpus_by_node or self._config.training.strategy == "single":
            return [[cluster.min_workers]]
        one_node, *more_nodes = accumulate(gpus_by_node)
        first = 1 if fewest else self._count_busy_workers(one_node)
        tiers: list[Sequence[int]] = [range(first, one_node + 1), *([count] for count in more_nodes)]
        return [[count] for counts in tiers for count in counts] if fewest else tiers

    def list_strategies(self) -> tuple[list[str], list[str]]:
        """Returns the unsharded strategies and the sharded strategies to try, each in order of preference."""
        training = self._config.training
        if self._config.strategy in ("fsdp", "deepspeed"):
            return [], [training.strategy]
        if training.strategy != "auto":
            return [training.strategy], []
        trains_all = not (self._config.method.merges or self._config.method.rotates_blocks)
        return ["auto"], ["deepspeed", "fsdp"] if trains_all and self._supports_zero() else ["fsdp"]

    def speed_up(self, leanest: LayoutEstimate, *, is_sharded: bool) -> LayoutEstimate:
        """Returns the fastest micro-batch size and gradient checkpointing that fit, for these workers and strategy.

        Time is cheap to estimate and memory isn't, so it tries the fastest first.
        """
        if not self._covers_activations():
            return leanest
        strategy = leanest.config.training.strategy
        num_workers = leanest.memory.workers
        smallest = self._config.training.micro_batch_limit
        layouts = [
            Layout(num_workers, strategy, size, lighter_checkpointing=checkpointing)
            for size, checkpointing in product([*self._list_larger_sizes(), smallest], self._list_checkpointing())
        ]
        for layout in self._sort_by_time(layouts):
            candidate = self.estimate(strategy, num_workers, layout.micro_batch_tokens, layout.lighter_checkpointing)
            share = 1 - MARGIN if is_sharded or layout.micro_batch_tokens == smallest else _AMPLE_SHARE
            if candidate.has_room(share) and not candidate.estimator.trace_error:
                return candidate
        return leanest

    def estimate(
        self,
        strategy: str,
        num_workers: int,
        tokens: int = 0,
        lighter_checkpointing: bool | int | None = None,
        *,
        traces: bool = True,
    ) -> LayoutEstimate:
        """Estimates the memory needed with this strategy and worker count.

        Args:
            tokens: Tokens per micro-batch. 0 uses `micro_batch_tokens`, or its smallest `auto` value.
        """
        use_gpu = self._machines.use_gpu
        tokens = tokens or self._config.training.micro_batch_limit
        layout = Layout(num_workers, strategy, tokens, lighter_checkpointing=lighter_checkpointing)
        planned = layout.apply(self._planned)
        estimator = self._estimator
        if lighter_checkpointing is not None:
            estimator = load_estimator(planned, estimator.precision)
        memory = estimator.estimate(
            planned,
            self._workload.describe_micro_batch(self._planned) if traces else None,
            tokens=self._workload.describe_micro_batch(planned).tokens,
            accumulated=self._workload.accumulates(planned),
            on_gpu=use_gpu,
            evaluated=self._workload.describe_evaluation(planned),
        )
        required_bytes = memory.required
        if self._engine.is_shared:  # a waking engine takes its whole share, and the worker frees only its gradients
            required_bytes += max(0, self._engine.limit - memory.gradients)
        if not use_gpu:
            required_bytes += memory.host - estimator.count_mapped_bytes(planned)
        requested = self._config.cluster.num_workers
        workers = num_workers if use_gpu and requested == "auto" else requested
        chosen = replace(layout, num_workers=workers).apply(self._config)
        return LayoutEstimate(
            chosen, self._machines, estimator, memory, required_bytes, self._engine, lighter_checkpointing
        )

    def _list_larger_sizes(self) -> list[int]:
        """Returns the micro-batch sizes to try, largest first."""
        if not self._has_auto_size:
            return []
        largest = getattr(self._model_config.get_text_config(), "attention_chunk_size", None) or _LARGER_SIZES[0]
        return [size for size in _LARGER_SIZES if self._config.training.micro_batch_limit < size <= largest]

    def _list_checkpointing(self) -> list[bool | int | None]:
        """Returns the values of `Layout.lighter_checkpointing` to try. A GPU that vLLM shares has nothing to spare."""
        is_open = self._config.training.gradient_checkpointing == "auto"
        if is_open and self._planned.training.gradient_checkpointing and not self._engine.is_shared:
            return [None, *_LIGHTER_CHECKPOINTING]
        return [None]

    def _covers_activations(self) -> bool:
        """Returns whether the plan counts a GPU's activations well enough to spend memory on them."""
        config = self._config
        has_images = not config.objective.is_online and self._workload.table.views.has_images.any()
        if not self._machines.use_gpu or has_images or self._estimator.trace_error:
            return False
        return predict_attention(config) not in MASKED  # a mask grows with the square of the micro-batch size

    def _sort_by_time(self, layouts: Sequence[Layout]) -> list[Layout]:
        """Returns layouts with the same workers, the fastest first. Ties keep their order."""
        configs = {layout: layout.apply(self._planned) for layout in layouts}
        by_size = {layout.micro_batch_tokens: config for layout, config in configs.items()}
        module = self._estimator.module
        ratios = {size: estimate_computed_ratio(config, module, self._workload) for size, config in by_size.items()}

        def estimate_seconds(layout: Layout) -> float:
            return estimate_step_time(
                configs[layout],
                module,
                self._workload,
                self._machines,
                precision=self._estimator.precision,
                computed_ratio=ratios[layout.micro_batch_tokens],
            ).total_s

        return sorted(layouts, key=estimate_seconds)

    def _count_busy_workers(self, num_gpus: int) -> int:
        """Returns how many of a node's GPUs a step can keep busy."""
        config = self._config
        workload = self._workload
        most = min(num_gpus, int(workload.count_step_tokens(config) // _WORKER_STEP_TOKENS))
        if config.objective.is_online:
            return max(1, most)
        options = make_packing_options(config, self._model_config, shares_prefixes=not find_setting_obstacle(config))
        for count in range(most, 1, -1):
            packing = estimate_packing(workload.table, workload.order, replace(options, world_size=count))
            if packing.idle_ratio <= MAX_QUIET_IDLING:
                return count
        return 1

    def _supports_zero(self) -> bool:
        config = self._config.replace({"training.precision": self._estimator.precision})
        return supports_strategy(config.optimizer.name, "deepspeed") and not find_conflict(config, adding=DEEPSPEED)
