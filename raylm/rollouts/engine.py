"""A vLLM engine in a Ray actor that generates rollouts with the trainer's current weights."""

import asyncio
import json
import logging
import math
import os
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import uuid4

from raylm.config.engine import spans_nodes
from raylm.config.objective import ObjectiveConfig
from raylm.config.train import TrainConfig
from raylm.console.worker_log import log_actor_to_events
from raylm.data.files.readers import format_position
from raylm.data.formats.reasoning import CompletionReader
from raylm.data.formats.tool_calls import ParsedCalls
from raylm.data.prompts import get_offered_tools
from raylm.data.templates.resolve import collect_end_token_ids, find_reasoning_markers
from raylm.engines.call_reader import CallReader
from raylm.engines.defaults import ROLLOUT_GPU_SHARE, fit_gpu_share
from raylm.engines.footprint import read_footprint
from raylm.engines.fp32_support import FP32_NAMES
from raylm.engines.vllm_engine import (
    choose_engine_dtype,
    has_engine_bf16,
    load_engine,
    make_final_only_params,
    make_lora_arguments,
    make_model_options,
)
from raylm.engines.weight_transfer import init_weight_transfer, transfer_weights
from raylm.errors import EngineLoraError, EngineMemoryError, explain_non_finite
from raylm.rollouts.adapter_sync import AdapterVersions, ServableAdapter, find_servable_adapter
from raylm.rollouts.agents.protocol import SEED_BITS, AgentOutcome, Seeds
from raylm.rollouts.agents.runner import AgentRunner
from raylm.rollouts.agents.server import AgentServer, ConversationRecorder, RolloutSequence, start_agent_server
from raylm.runs.events import Send
from raylm.utils.cores import count_cores
from raylm.utils.seeds import derive_seed

if TYPE_CHECKING:
    import torch
    from vllm import SamplingParams

    from raylm.engines.vllm_types import AsyncLLM

logger = logging.getLogger(__name__)

CPU_CACHE_GIB = 1.0
_CPU_CACHED_SEQUENCES = 2
"""The KV cache grows until it holds this many sequences of the maximum length."""
_GPU_REMEDY = (
    "Or give the engine a GPU of its own with rollout.num_engines=1 num_workers=auto, or several with "
    "rollout.engine.tensor_parallel_size=2."
)


class Prompt(NamedTuple):
    """A tokenized prompt."""

    ids: list[int]
    row: str
    """The prompt and its columns as JSON, for reward functions and agents (data/tokenization/prompt_reader.py)."""
    path: str = ""
    """Its file, without credentials. For `row_index` and `line`, see RawRow."""
    row_index: int = 0
    line: int = 0


class Rollout(NamedTuple):
    """A completion of a prompt, or a whole conversation."""

    sequences: list[RolloutSequence]
    """Its tokens. There are several sequences if an agent has changed earlier messages."""
    text: str
    is_truncated: bool
    """Whether a completion hit the maximum length, or a limit cut the conversation short."""
    turns: list[dict[str, Any]] | None = None
    """All messages after the prompt. None without an agent or environment."""
    outcome: AgentOutcome | None = None
    """The agent's or environment's outcome."""
    calls: ParsedCalls | None = None
    """The tool calls of all its completions. None unless tools were offered and calls can be read."""

    @property
    def num_tokens(self) -> int:
        """Number of sampled tokens."""
        return sum(step >= 0 for tokens in self.sequences for step in tokens.weights_steps)


class PolicyWeights(NamedTuple):
    """The checkpoint with the policy's weights after a step. Folders are named so that the newest sorts last."""

    step: int
    folder: Path


class RolloutRequest(NamedTuple):
    """A request to an engine for the rollouts of one prompt."""

    prompt: Prompt
    key: str | None
    """Identifies the request, and determines its seed. None selects greedy decoding."""
    num_generations: int
    first_sample: int = 0
    """Where its rollouts start in their group, if several engines share the group."""


class RolloutEngine:
    """A vLLM engine that starts with the weights of the base model, once `start` is called. Runs in a Ray actor.

    Args:
        gpu_fraction: The engine's share of a GPU. Below 1 if it's colocated with a worker, and None on CPUs.
        send: Gets its warnings.
    """

    def __init__(
        self, config: TrainConfig, *, gpu_fraction: float | None, send: Send, unfit_precisions: Sequence[str] = ()
    ) -> None:
        from raylm.data.tokenization.source import locate_tokenizer

        log_actor_to_events(send, "engine")
        assert config.rollout is not None
        self._config = config
        self._rollout_config = config.rollout
        data = config.data
        self._tokenizer = locate_tokenizer(config.model).load()
        self._stop_token_ids = collect_end_token_ids(self._tokenizer, config.model.path, data)
        self._loaded_weights: PolicyWeights | None = None
        self._lock = asyncio.Lock()
        self._can_sleep = bool(gpu_fraction and gpu_fraction < 1 and not self._rollout_config.max_staleness)
        self._is_sleeping = False
        self._gpu_fraction = gpu_fraction
        self._unfit_precisions = unfit_precisions
        self._adapters: AdapterVersions | None = None
        self._runner = AgentRunner(self._rollout_config) if self._rollout_config.is_multi_turn else None
        self._server: AgentServer | None = None

    async def start(self) -> "torch.dtype":
        """Starts vLLM, and returns its weights' data type.

        Raises:
            ModelError: vLLM can't load the model, or runs out of memory.
        """
        dtype: torch.dtype = self._engine.model_config.dtype
        await self.sleep()
        return dtype

    async def load(self, weights: PolicyWeights) -> None:
        """Loads these weights if they're newer. Running requests keep their adapter, but switch to new full weights."""
        async with self._lock:
            engine = self._engine
            if self._is_sleeping:
                await engine.wake_up()
                self._is_sleeping = False
            if self._loaded_weights and weights.folder <= self._loaded_weights.folder:
                return
            if self._adapters:
                await self._adapters.load(weights.folder, weights.step)
            else:
                if self._loaded_weights is None:
                    # Only the model matters, and JSON can't carry the Python objects in these sections.
                    config = self._config.replace({"rollout": None, "objective": ObjectiveConfig()})
                    await init_weight_transfer(engine, {"config": config.model_dump_json()})
                await transfer_weights(engine, {"folder": str(weights.folder)}, version=str(weights.step))
            self._loaded_weights = weights

    async def sleep(self) -> None:
        """Frees GPU memory for the colocated worker until the next weight load."""
        async with self._lock:
            if self._can_sleep and not self._is_sleeping:
                await self._engine.sleep()
                self._is_sleeping = True

    async def generate(self, weights: PolicyWeights, request: RolloutRequest) -> list[Rollout]:
        """Samples completions of a prompt, or runs a conversation of the agent or environment.

        Args:
            weights: Loaded first, because a restarted engine won't have them.
        """
        await self.load(weights)
        try:
            rollouts = await (self._converse(request, self._runner) if self._runner else self._sample(request))
        except Exception:  # a dead engine can cause any error; all others are raised again
            if self._engine.errored:  # Ray starts another engine, and repeats the request
                logger.exception("the vLLM engine died")
                os._exit(1)
            raise
        if any(math.isnan(sum(sequence.log_probs)) for rollout in rollouts for sequence in rollout.sequences):
            setting = "rollout.engine.dtype=float32 resume=auto"
            raise explain_non_finite(self._config.model.path, self._engine.model_config.dtype, setting)
        return rollouts

    @cached_property
    def _engine(self) -> "AsyncLLM":
        """vLLM starts on first use. If the constructor failed, Ray would report a lost actor, and restart the run."""
        from raylm.models.files.weight_files import is_converted, resolve_engine_folder, resolve_weights_folder

        config = self._config
        folder = resolve_weights_folder(config.model)  # the trainer's weights would not fit into FP8 or MXFP4 layers
        use_gpu = bool(self._gpu_fraction)
        custom = self._rollout_config.engine
        dtype = choose_engine_dtype(
            custom.get("dtype", "auto"),
            folder,
            custom,
            on_gpu=use_gpu,
            has_bf16=has_engine_bf16(on_gpu=use_gpu),
            may_measure=False,  # the workers have
            unfit=self._unfit_precisions,
            for_rollouts=True,
        )
        adapter = None
        if config.method.adapter and dtype not in FP32_NAMES and custom.get("enable_lora", True):
            adapter = find_servable_adapter(config, folder, use_gpu=use_gpu)
        options = self._choose_options(adapter) | custom | {"dtype": dtype}
        if not use_gpu:  # for the process that vLLM starts on this node
            os.environ["OMP_NUM_THREADS"] = str(count_cores())
            if footprint := read_footprint(folder, {**options, "max_model_len": config.max_seq_len}):
                cache_gib = _CPU_CACHED_SEQUENCES * footprint.count_cache_bytes(1) / 2**30
                os.environ["VLLM_CPU_KVCACHE_SPACE"] = str(math.ceil(max(CPU_CACHE_GIB, cache_gib)))
        if spans_nodes(custom) and not is_converted(config.model):  # each node downloads a Hub model for itself
            folder = resolve_engine_folder(config.model.path, {**custom, "revision": config.model.revision})
        try:
            engine = load_engine(
                folder,
                dtype=dtype,
                max_model_len=config.max_seq_len,
                seed=config.run.seed,
                use_gpu=use_gpu,
                options=make_model_options(config.model, options),
                asynchronous=True,
            )
        except EngineLoraError as error:
            error.replace_remedy("Set rollout.engine.enable_lora=false.")
            raise
        except EngineMemoryError as error:  # vLLM's advice names settings that we reserve
            remedy = "Lower rollout.max_tokens or max_seq_len, or use a smaller model."
            error.where = "rollout.engine"
            error.replace_remedy(f"{remedy} {_GPU_REMEDY}" if use_gpu else remedy)
            raise
        if adapter:
            self._adapters = AdapterVersions(engine, adapter)
        return engine

    def _choose_options(self, adapter: ServableAdapter | None) -> dict[str, object]:
        options: dict[str, object] = {
            "logprobs_mode": "processed_logprobs",  # at the sampling temperature, as the trainer computes them
            "enable_prefix_caching": True,
        }
        if self._gpu_fraction:
            share = self._gpu_fraction * ROLLOUT_GPU_SHARE
            options["gpu_memory_utilization"] = fit_gpu_share(share, self._rollout_config.engine)
            options["enable_sleep_mode"] = self._can_sleep
        if adapter:
            num_versions = 2 + self._rollout_config.max_staleness  # a new one loads before the oldest is unloaded
            options |= make_lora_arguments(adapter.rank, max_loras=num_versions, on_cpu=not self._gpu_fraction)
        else:
            options["worker_extension_cls"] = "raylm.rollouts.weight_sync.Extension"
            options["weight_transfer_config"] = {"backend": "raylm"}
        return options

    @cached_property
    def _reader(self) -> CompletionReader:
        data = self._config.data
        markers = find_reasoning_markers(data.template, self._tokenizer, self._config.model.path, data.template_options)
        return CompletionReader(self._tokenizer, markers)

    @cached_property
    def _call_reader(self) -> CallReader:
        data = self._config.data
        name = self._config.model.path
        return CallReader(self._tokenizer, name, data.template, data.template_options, data.fallback_template)

    async def _sample(self, request: RolloutRequest) -> list[Rollout]:
        requested = make_final_only_params(n=request.num_generations)
        params = self._make_sampling_params(requested, request.key)
        if params.seed is not None:
            params.seed += request.first_sample  # as vLLM seeds the samples of a whole group
        ids = request.prompt.ids
        outputs = [
            output async for output in self._engine.generate({"prompt_token_ids": list(ids)}, params, uuid4().hex)
        ]
        tools = get_offered_tools(json.loads(request.prompt.row))
        rollouts = []
        for completion in sorted(outputs[-1].outputs, key=lambda completion: completion.index):
            text = self._reader.read_output(ids, completion).text
            sequence = RolloutSequence(ids).with_completion(completion)
            calls = self._call_reader.read_output(ids, completion, tools)
            rollouts.append(Rollout([sequence], text, completion.finish_reason == "length", calls=calls))
        return rollouts

    async def _converse(self, request: RolloutRequest, runner: AgentRunner) -> list[Rollout]:
        async with self._lock:
            if self._server is None:
                self._server = await start_agent_server(self._engine, self._tokenizer, self._config.data)

        def make_call_params(requested: "SamplingParams", call_number: int) -> "SamplingParams":
            return self._make_sampling_params(requested, request.key and f"{request.key}:{call_number}")

        conversation = ConversationRecorder(
            self._tokenizer,
            make_call_params,
            self._reader,
            max_tokens=self._rollout_config.completion_tokens,
            call_reader=self._call_reader,
        )
        with self._server.serve_conversation(conversation) as base_url:
            outcome = await runner.run(request.prompt.row, base_url, derive_seeds(request, self._config))
        is_truncated = conversation.is_truncated or conversation.is_full or outcome.is_truncated
        if not (conversation.sequences or outcome.has_failed):  # the prompt is too long, or no response was awaited
            reason = outcome.problem and f": {outcome.problem}"
            outcome = AgentOutcome(None, f"never received a completion from the model{reason}", has_failed=True)
        messages = (
            conversation.messages if self._rollout_config.agent else conversation.turns
        )  # an agent writes its prompt
        text = "\n".join(map(describe_message, messages))
        return [Rollout(conversation.sequences, text, is_truncated, conversation.turns, outcome, conversation.calls)]

    def _make_sampling_params(self, requested: "SamplingParams", key: str | None) -> "SamplingParams":
        """Returns the sampling parameters for those that a client has requested. Drops `top_p` and similar settings,
        because the trainer's probabilities include only the temperature.

        Args:
            key: See RolloutRequest.
        """
        from vllm import SamplingParams

        kept = ("n", "stop", "output_kind", "skip_special_tokens", "spaces_between_special_tokens")
        limits = (self._rollout_config.completion_tokens, requested.max_tokens)
        return SamplingParams(
            **{name: getattr(requested, name) for name in kept},
            temperature=0.0 if key is None else self._rollout_config.temperature,
            seed=None if key is None else derive_seed(self._config.run.seed, key),
            max_tokens=min(limit for limit in limits if limit),
            stop_token_ids=self._stop_token_ids or None,
            logprobs=0,
        )


def derive_seeds(request: RolloutRequest, config: TrainConfig) -> Seeds:
    """Returns the seeds of a conversation. The keys of the conversations about one prompt are `GROUP:SAMPLE`.

    The seeds of an evaluation depend on the row and its position in its file, so each evaluation has the same tasks.
    """
    assert config.rollout is not None
    prompt = request.prompt
    position = format_position(prompt.path, prompt.row_index, prompt.line)
    key = request.key or f"{os.path.basename(position)}:{prompt.row}"
    group = key.rpartition(":")[0] if request.key and config.rollout.num_generations > 1 else key
    return Seeds(
        conversation=derive_seed(config.run.seed, f"program {key}") % 2**SEED_BITS,
        group=derive_seed(config.run.seed, f"group {group}") % 2**SEED_BITS,
    )


def describe_message(message: Mapping[str, Any]) -> str:
    """Returns the role and the text of a message, and its tool calls.

    Args:
        message: A message of a chat completion, or an item of the Responses API.
    """
    role = message.get("role", "tool")
    is_call = message.get("type") == "function_call"
    items = [message] if is_call else message.get("tool_calls") or ()
    calls = [call.get("function", call) for call in items]
    parts = [
        "assistant:" if calls else f"{role}:",
        str(message.get("content") or message.get("output") or ""),
    ]
    return " ".join([*parts, *(f"{call['name']}({call['arguments']})" for call in calls)]).strip()
