"""A vLLM engine in a Ray actor that answers prompts with the current weights of a training."""

import asyncio
import logging
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

from raylm.config.engine import count_engine_gpus
from raylm.config.objective import ObjectiveConfig
from raylm.config.train import TrainConfig
from raylm.data.templates.reasoning import CompletionReader
from raylm.data.tokenization.prompts import collect_end_token_ids, collect_reasoning_markers
from raylm.engines.vllm_engine import (
    derive_seed,
    load_engine,
    make_engine_environment,
    make_final_only_params,
    make_model_options,
)
from raylm.engines.weight_transfer import init_weight_transfer, transfer_weights
from raylm.rollouts.agents.runner import LIMIT_REACHED, SEED_BITS, AgentOutcome, AgentRunner, Seeds
from raylm.rollouts.agents.server import AgentServer, ConversationRecorder, RolloutSequence, start_agent_server
from raylm.runs.worker_log import log_actor_to_events
from raylm.utils.cluster import get_results

logger = logging.getLogger(__name__)

_CPU_CACHE_GIB = 1.0
_MAX_CONCURRENCY = 100_000
"""Requests that an engine has at a time. vLLM lets them wait."""
_GPU_MEMORY = 0.9
_CPU_BLOCK_SIZE = 32
"""Tokens per block of the prefix cache. vLLM's default on CPUs is 128, so shorter prompts would not be shared."""


class Prompt(NamedTuple):
    """A tokenized prompt. place: its file and row. row: arguments of reward functions
    (data/tokenization/prompts.py)."""

    place: str
    ids: list[int]
    row: str


class Rollout(NamedTuple):
    """An answer to a prompt, or a whole conversation.

    sequences: its tokens, several if a program has changed what was said before. is_truncated: an answer has
    reached the maximum length, or a limit has ended the conversation. turns: all messages after the prompt, if a
    program has talked to the model. outcome: how this program ended.
    """

    sequences: list[RolloutSequence]
    text: str
    is_truncated: bool
    turns: list[dict[str, Any]] | None = None
    outcome: AgentOutcome | None = None

    @property
    def num_tokens(self) -> int:
        """Number of tokens that the model has sampled."""
        return sum(step >= 0 for tokens in self.sequences for step in tokens.weights_steps)


class PolicyWeights(NamedTuple):
    """The weights after a step. folder: a checkpoint; later ones have greater names."""

    step: int
    folder: Path


def choose_weights_folder(rounds: Path, num_bytes: int) -> Path:
    """Returns where trainer and engines exchange weights: in shared memory if Ray has one node and there is space for
    num_bytes, else in the run directory. rounds: folder there."""
    import ray

    memory = Path("/dev/shm")
    is_alone = ray.is_initialized() and sum(node["Alive"] for node in ray.nodes()) == 1
    has_space = memory.is_dir() and shutil.disk_usage(memory).free > num_bytes
    return memory / "raylm-weights" if is_alone and has_space else rounds / "weights"


class RolloutRequest(NamedTuple):
    """What an engine answers at a time. key: identifies it; the seed of an answer depends on its key only. None:
    returns the most likely answers. samples: number of answers. max_tokens: limit below `rollout.max_tokens`."""

    prompt: Prompt
    key: str | None
    samples: int
    max_tokens: int | None = None


def start_engines(config: TrainConfig, *, use_gpu: bool, gpu_fraction: float, run_dir: Path) -> list[Any]:
    """Starts the engines of a run as Ray actors. They end with this process.

    gpu_fraction: fraction of a GPU for each engine; below 1 if it shares the GPU with a worker. run_dir: gets their
    warnings.
    """
    import ray

    assert config.rollout is not None
    options = config.rollout.engine
    environment = make_engine_environment(_CPU_CACHE_GIB, options, use_gpu=use_gpu)
    if not use_gpu:  # engines and workers take turns, so both use all cores; waiting threads must release them
        environment |= {"OMP_NUM_THREADS": str(os.cpu_count() or 1), "OMP_WAIT_POLICY": "PASSIVE"}
    actor = ray.remote(
        num_cpus=0,
        num_gpus=count_engine_gpus(options) * gpu_fraction if use_gpu else 0,
        max_restarts=config.cluster.max_failures,
        max_task_retries=config.cluster.max_failures,
        max_concurrency=_MAX_CONCURRENCY,
        scheduling_strategy="DEFAULT",  # not on the resources of the worker that starts them
        runtime_env={"env_vars": environment},
    )(RolloutEngine)
    share = gpu_fraction if use_gpu else None
    return [actor.remote(config, gpu_fraction=share, run_dir=run_dir) for _ in range(config.rollout.num_engines)]


class EnginePool:
    """Distributes work to the engines of a run."""

    progress = ""

    def __init__(self, actors: Sequence[Any]) -> None:
        """actors: of RolloutEngine."""
        self._actors = actors

    def close(self) -> None:
        """Ends the engines."""
        for actor in self._actors:
            actor.__ray_terminate__.options(max_task_retries=0).remote()

    def start(self) -> Any:
        """See RolloutEngine."""
        return get_results([actor.start.remote() for actor in self._actors])[0]

    def load(self, weights: PolicyWeights) -> None:
        """See RolloutEngine."""
        get_results([actor.load.remote(weights) for actor in self._actors])

    def rest(self) -> None:
        """See RolloutEngine."""
        get_results([actor.rest.remote() for actor in self._actors])

    def answer(self, weights: PolicyWeights, requests: Sequence[RolloutRequest]) -> Iterator[tuple[int, list[Rollout]]]:
        """Yields the place of each request and its answers as soon as they are complete. Answers to the same prompt
        come from the same engine, which has its states."""
        import ray

        prompts = {place: number for number, place in enumerate(dict.fromkeys(one.prompt.row for one in requests))}
        pending = {}
        for place, request in enumerate(requests):
            actor = self._actors[prompts[request.prompt.row] % len(self._actors)]
            pending[actor.answer.remote(weights, request)] = place
        while pending:
            (reference,), _ = ray.wait(list(pending))
            yield pending.pop(reference), get_results([reference])[0]


class RolloutEngine:
    """Loads an engine with the weights of the base model. Runs in a Ray actor."""

    def __init__(self, config: TrainConfig, *, gpu_fraction: float | None, run_dir: Path) -> None:
        """gpu_fraction, run_dir: see `start_engines`. gpu_fraction is None without a GPU."""
        from raylm.objectives.load import locate_tokenizer

        log_actor_to_events(run_dir, "engine")
        assert config.rollout is not None
        self._config = config
        self._section = config.rollout
        data = config.data
        source = locate_tokenizer(config.model)
        self._tokenizer = source.load()
        self._stop_token_ids = collect_end_token_ids(self._tokenizer, config.model.path, data)
        self._loaded: PolicyWeights | None = None
        self._lock = asyncio.Lock()
        self._can_sleep = bool(gpu_fraction and gpu_fraction < 1 and not self._section.max_staleness)
        self._sleeps = False
        on_gpu = {"gpu_memory_utilization": (gpu_fraction or 1) * _GPU_MEMORY, "enable_sleep_mode": self._can_sleep}
        options = {
            **(on_gpu if gpu_fraction else {"block_size": _CPU_BLOCK_SIZE}),
            "worker_extension_cls": "raylm.rollouts.weight_sync.Extension",
            "weight_transfer_config": {"backend": "raylm"},
            "logprobs_mode": "processed_logprobs",  # at the sampling temperature, as the trainer computes them
            "enable_prefix_caching": True,
            **self._section.engine,
        }
        self._engine = load_engine(
            source.folder,
            dtype="auto",
            max_model_len=data.max_seq_len,
            seed=config.run.seed,
            use_gpu=bool(gpu_fraction),
            options=make_model_options(config.model, options),
            asynchronous=True,
        )
        self._programs = AgentRunner(self._section) if self._section.is_multi_turn else None
        self._endpoint: AgentServer | None = None

    async def start(self) -> Any:
        """Returns the data type of the weights. Like any call, waits until the engine has started."""
        await self.rest()
        return self._engine.model_config.dtype

    async def load(self, weights: PolicyWeights) -> None:
        """Replaces the weights, if these are newer. Running requests continue with them: their states are computed
        again."""
        async with self._lock:
            if self._sleeps:
                await self._engine.wake_up()
                self._sleeps = False
            if self._loaded is None:
                # Only the model matters. A session has a section `rollout` without rewards, which is not valid.
                config = self._config.model_copy(update={"rollout": None, "objective": ObjectiveConfig()})
                await init_weight_transfer(self._engine, {"config": config.model_dump_json()})
            if self._loaded is None or weights.folder > self._loaded.folder:
                await transfer_weights(self._engine, {"folder": str(weights.folder)}, version=str(weights.step))
                self._loaded = weights

    async def rest(self) -> None:
        """Frees the memory of a GPU that a worker shares, until weights are loaded again."""
        async with self._lock:
            if self._can_sleep and not self._sleeps:
                await self._engine.sleep()
                self._sleeps = True

    async def answer(self, weights: PolicyWeights, request: RolloutRequest) -> list[Rollout]:
        """Answers a prompt, or lets the program of the run talk to the model. weights: see `load`; an engine that has
        replaced a lost one does not have them."""
        await self.load(weights)
        try:
            return await (self._sample(request) if self._programs is None else self._converse(request, self._programs))
        except Exception:
            if self._engine.errored:  # Ray starts another engine, and repeats the request
                logger.exception("the engine is lost")
                os._exit(1)
            raise

    @cached_property
    def _reader(self) -> CompletionReader:
        markers = collect_reasoning_markers(self._tokenizer, self._config.model.path, self._config.data)
        return CompletionReader(self._tokenizer, markers)

    async def _sample(self, request: RolloutRequest) -> list[Rollout]:
        given = make_final_only_params(n=request.samples, max_tokens=request.max_tokens)
        prompt = {"prompt_token_ids": list(request.prompt.ids)}
        ids = request.prompt.ids
        outputs = [one async for one in self._engine.generate(prompt, self._sampling(given, request.key), uuid4().hex)]
        answers = []
        for one in sorted(outputs[-1].outputs, key=lambda one: one.index):
            text = self._reader.read_output(ids, one).text
            answers.append(Rollout([RolloutSequence(ids).answered(one)], text, one.finish_reason == "length"))
        return answers

    async def _converse(self, request: RolloutRequest, programs: AgentRunner) -> list[Rollout]:
        async with self._lock:
            self._endpoint = self._endpoint or await start_agent_server(
                self._engine, self._tokenizer, self._config.data
            )
        key = request.key
        sampling = self._sampling
        conversation = ConversationRecorder(
            self._tokenizer,
            lambda given, call: sampling(given, key and f"{key}:{call}"),
            self._reader,
            max_tokens=self._section.max_tokens,
        )
        with self._endpoint.serving(conversation) as address:
            outcome = await programs.run(request.prompt.row, address, derive_seeds(request, self._config))
        is_truncated = conversation.is_truncated or conversation.is_full or LIMIT_REACHED in outcome.problem
        if not (conversation.sequences or outcome.has_failed):  # the prompt is too long, or no answer was awaited
            reason = outcome.problem and f": {outcome.problem}"
            outcome = AgentOutcome(None, f"has not got an answer of the model{reason}", has_failed=True)
        # Only an agent knows its prompt.
        text = "\n".join(map(describe_message, conversation.messages if self._section.agent else conversation.turns))
        return [Rollout(conversation.sequences, text, is_truncated, conversation.turns, outcome)]

    def _sampling(self, given: Any, key: str | None) -> Any:
        """Returns the parameters of a request. Other samplers than that of the temperature would make the probabilities
        wrong. given: the parameters that a client wants."""
        from vllm import SamplingParams

        kept = ("n", "stop", "output_kind", "skip_special_tokens", "spaces_between_special_tokens")
        limits = (self._section.max_tokens, given.max_tokens)
        return SamplingParams(
            **{name: getattr(given, name) for name in kept},
            temperature=0.0 if key is None else self._section.temperature,
            seed=None if key is None else derive_seed(self._config.run.seed, key),
            max_tokens=min(limit for limit in limits if limit),
            stop_token_ids=self._stop_token_ids or None,
            logprobs=0,
        )


def derive_seeds(request: RolloutRequest, config: TrainConfig) -> Seeds:
    """Returns the seeds of a conversation. The keys of the conversations about one prompt are `GROUP:SAMPLE`.

    The seeds of an evaluation depend on the row and its place in its file, so each evaluation has the same tasks.
    """
    assert config.rollout is not None
    key = request.key or f"{os.path.basename(request.prompt.place)}:{request.prompt.row}"
    group = key.rpartition(":")[0] if request.key and config.rollout.num_generations > 1 else key
    return Seeds(
        conversation=derive_seed(config.run.seed, f"program {key}") % 2**SEED_BITS,
        group=derive_seed(config.run.seed, f"group {group}") % 2**SEED_BITS,
    )


def describe_message(message: Mapping[str, Any]) -> str:
    """Returns the role and the text of a message, and the calls of tools. message: of a chat
    completion, or an item of the responses API."""
    role = message.get("role", "tool")
    items = [message] if message.get("type") == "function_call" else message.get("tool_calls") or ()
    calls = [call.get("function", call) for call in items]
    parts = [
        "assistant:" if calls else f"{role}:",
        str(message.get("content") or message.get("output") or ""),
    ]
    return " ".join([*parts, *(f"{one['name']}({one['arguments']})" for one in calls)]).strip()
