"""Offline batch inference: Ray Data reads the files, its actors generate with vLLM, and the driver writes the output.

Memory does not grow with the number of rows, because files are read only as fast as the engines generate. Completions
are matched to rows by file and row number, never by their order.
"""

import json
import logging
import math
import tempfile
import threading
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.cluster.connection import connect_to_ray
from raylm.cluster.hardware import find_hardware
from raylm.cluster.placement import list_nodes, plan_replica_gpus, should_use_gpus
from raylm.config.engine import check_engine_keys, count_engine_gpus, make_engine_paths_absolute
from raylm.config.generate import GenerateConfig
from raylm.data.formats.content import NO_REWARDS
from raylm.data.prompts import warn_about_unused_content
from raylm.data.sources.files import get_suffix
from raylm.data.sources.readers import RawRow
from raylm.data.sources.resolve import SourceFile, list_files
from raylm.data.templates.presets import read_template
from raylm.data.templates.resolve import (
    AUTO,
    PLAIN,
    load_chat_template,
    log_fallback_template,
    warn_about_unknown_variables,
)
from raylm.engines.defaults import log_context_length
from raylm.engines.precision import find_probe, warn_if_adapter_is_lost, warn_if_change_is_lost
from raylm.engines.tensor_parallel import has_own_layout, plan_split
from raylm.engines.vllm_engine import (
    RESERVED,
    check_hub_weights,
    load_engine_tokenizer,
    load_rope_overrides,
    make_engine_environment,
)
from raylm.errors import ConfigError, DataError, ModelError
from raylm.inference.batches import (
    READ_CPUS,
    decode_batches,
    encode_batches,
    raise_if_stopped,
    read_unfinished_batches,
    split_into_batches,
)
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.generate_stage import PROMPTS, GenerateStage
from raylm.inference.output import check_output, locate_output, read_output_dataset, read_output_rows
from raylm.inference.progress import ProgressLogger
from raylm.inference.result_log import ResultLog
from raylm.models.files.folder import resolve_model_folder
from raylm.models.lora.base_model import check_adapter_base, sample_base
from raylm.models.lora.files import check_adapter_folder, check_vllm_lora_support, locate_adapter
from raylm.models.rope import check_lengths
from raylm.models.template_defaults import read_default_system, read_default_variables
from raylm.runs.resolve import resolve_models
from raylm.storage.absolute_paths import make_yaml_absolute
from raylm.storage.filesystem import format_path, get_scheme
from raylm.storage.remote_path import parse_path, to_location
from raylm.utils.cores import count_cores
from raylm.utils.display import ReadableResult

if TYPE_CHECKING:
    import ray.data
    from ray.data import ActorPoolStrategy, Dataset

logger = logging.getLogger(__name__)

_MAX_ENGINE_RESTARTS = 3
_MAX_CALLS = 256
_WAITING_BYTES = 512 * 2**20
"""Maximum size of the batches between reading and generating. Reading waits if there are more."""
_DEFAULT_MAX_NUM_SEQS = {"cpu": 256, "gpu": 1024}
"""vLLM's default `max_num_seqs` on a large device. More requests would only wait in the engine."""


@dataclass(frozen=True, slots=True)
class GenerateResult(ReadableResult):
    """Result of `raylm generate`.

    Attributes:
        output: Path to the completions (docs/generate.md), or None if only `prompts` were given.
        prompts: Number of rows, including earlier attempts.
        completion_tokens: Generated tokens of all rows.
        prompt_tokens: Prompt tokens of all rows.
        failed: Error kind -> number of rows. The output gives each row's reason.
        resumed: Number of rows finished by earlier attempts.
        tokens_per_second: This attempt's throughput since its first request, or None if it generated nothing.
        completions: The replies to `prompts` in order, `n` per prompt. Empty with `data`.

    Example:
        result = raylm.generate("generate.yaml")
        result.to_dataset().write_parquet("/shared/completions")
    """

    output: str | None
    prompts: int
    completion_tokens: int
    prompt_tokens: int = 0
    failed: dict[str, int] = field(default_factory=dict)
    resumed: int = 0
    tokens_per_second: float | None = None
    completions: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        replies = "\n\n".join(self.completions)
        if self.output is None:
            return replies
        rate = f" ({self.tokens_per_second:.0f} tokens/s)" if self.tokens_per_second else ""
        count = self.prompts - sum(self.failed.values())
        return f"{replies}\n\n{count} completions, {self.completion_tokens} tokens{rate}: {self.output}".lstrip()

    def to_dataset(self) -> "ray.data.Dataset":
        """Returns `output` as a lazy Dataset, in input order. Connects to Ray if necessary."""
        if self.output is None:
            raise ConfigError("output", "wasn't set, so there's no file to read.", "Use `completions`.")
        return read_output_dataset(self.output)


@dataclass(frozen=True, slots=True)
class CheckedGeneration:
    """A validated generation job. config: has the model and adapter resolved. folder: the model folder."""

    config: GenerateConfig
    folder: str
    files: list[SourceFile]


def check_generation(config: GenerateConfig) -> CheckedGeneration:
    """Runs the checks that need neither Ray nor weights. Raises RaylmError."""
    check_output(config.output)
    check_engine_keys(config.engine, RESERVED)
    files = list_files(config.data, "the data setting", for_training=False)
    _check_output_is_no_input(config, files)
    warn_about_unused_content(files, config.role_map, NO_REWARDS)
    config = resolve_models(config)
    folder = resolve_model_folder(config.model)
    check_hub_weights(folder, config.engine)
    _check_template(config, folder)
    if config.adapter is not None:
        adapter = locate_adapter(config.adapter)
        check_adapter_base(adapter, sample_base(folder, config.engine.get("revision")), config.adapter)
        config = config.model_copy(update={"adapter": to_location(adapter)})
        check_vllm_lora_support(folder, config.engine)
        check_adapter_folder(str(config.adapter), folder)
        warn_if_adapter_is_lost(str(config.adapter), find_probe(str(config.adapter)), config.dtype)
        if config.system is None and config.template != PLAIN:  # the base model's template doesn't add it
            config = config.model_copy(update={"system": read_default_system(str(config.adapter))})
        variables = read_default_variables(str(config.adapter)) | config.chat_template_kwargs
        config = config.model_copy(update={"chat_template_kwargs": variables})
    rope_overrides = load_rope_overrides(folder, config.rope, config.engine)
    check_lengths(folder, config.max_model_len, config.engine, rope_overrides, max_tokens=config.max_tokens)
    return CheckedGeneration(config, folder, files)


def run_generation(config: GenerateConfig) -> GenerateResult:
    """Generates completions for every input row. Raises RaylmError, before loading an engine where possible."""
    logger.info("preparing to generate with %s", format_path(config.model))
    checked = check_generation(config)
    config = checked.config
    folder = checked.folder
    files = checked.files
    file_numbers = list(range(len(files)))
    if config.prompts:
        file_numbers.insert(0, PROMPTS)
    models = [folder]
    if config.adapter:
        models.append(config.adapter)
    fingerprint = fingerprint_inference(config, models, files, config.prompts)
    with ResultLog(config.output, fingerprint, overwrite=config.overwrite) as result_log:
        totals = result_log.totals
        rate = None
        resumed = totals.rows
        if not result_log.is_finished:
            if result_log.list_unfinished_files(file_numbers):
                if resumed:
                    logger.info("%s: continuing after %d rows", format_path(config.output), resumed)
                rate = _generate(config, folder, files, result_log)
            result_log.finish(file_numbers)
    completions = [] if config.data else _read_completions(config.output)
    return GenerateResult(
        config.output, totals.rows, totals.tokens, totals.prompt_tokens, totals.failed, resumed, rate, completions
    )


def reply_to_prompts(config: GenerateConfig) -> GenerateResult:
    """Like `run_generation`, but leaves no file, so by default a failed prompt raises DataError."""
    with tempfile.TemporaryDirectory(prefix="raylm-replies-") as folder:
        on_error = config.on_error if "on_error" in config.model_fields_set else "stop"
        changes = {"output": f"{folder}/replies.jsonl", "on_error": on_error}
        return replace(run_generation(config.model_copy(update=changes)), output=None)


def _read_completions(output: str) -> list[str]:
    rows = read_output_rows(to_location(locate_output(output)))
    return [choice["completion"] or "" for row in rows for choice in row.get("completions", [row])]


def _check_output_is_no_input(config: GenerateConfig, files: Sequence[SourceFile]) -> None:
    def normalize(location: str) -> str:
        return format_path(location).rstrip("/") if get_scheme(location) else str(parse_path(location))

    output = normalize(config.output)
    if output in [normalize(file.path) for file in files]:
        raise ConfigError("output", f"{config.output} is an input file.", "Choose another path.")
    for source in config.data:
        if output.startswith(f"{normalize(source.path)}/"):
            raise ConfigError("output", f"{config.output} is inside the input {source.path}.", "Choose another path.")


def _check_template(config: GenerateConfig, folder: str) -> None:
    """Raises DataError for an unknown template, and ModelError if the model has no template and no end token."""
    tokenizer = load_engine_tokenizer(folder, make_engine_paths_absolute(config.engine))
    if config.template == AUTO and not tokenizer.chat_template:
        load_chat_template(AUTO, tokenizer, config.model)
        log_fallback_template(config.model)
        logger.info("to continue plain text instead, set template=none")
    if config.template not in (AUTO, PLAIN):
        read_template(config.template)
    warn_about_unknown_variables(config.template, tokenizer, config.model, config.chat_template_kwargs)


def _generate(config: GenerateConfig, folder: str, files: Sequence[SourceFile], result_log: ResultLog) -> float | None:
    """Generates completions for the missing rows, and returns the tokens per second.

    Raises errors that stop the engines, and DataError for a failed row if on_error=stop.
    """
    totals = result_log.totals
    has_warned = False
    context_length = config.max_model_len
    progress = ProgressLogger(None, rows=totals.rows, tokens=totals.tokens)
    threading.Thread(target=_count_rows, args=(config, files, progress), daemon=True).start()
    cpus = max(count_cores(), config.num_replicas * config.num_cpus + 1)
    with connect_to_ray(config.cluster_address, num_cpus=cpus):
        logger.info("loading the model and starting vLLM, which can take minutes")
        for batch in _explain_dead_engines(_generate_batches(config, folder, files, result_log), config.model):
            raise_if_stopped(batch)
            if context_length is None:
                context_length = batch["max_model_len"]
                log_context_length(config.model, context_length)
            if batch["fault"] and config.on_error == "stop":
                location, problem = batch["fault"]
                raise DataError(
                    location, problem, "Fix the row or set on_error=keep, and run the same command again to resume."
                )
            result_log.add(batch)
            if batch["is_cut"] and not has_warned:
                has_warned = True
                problem = "Some completions end before max_tokens=%d: prompt plus completion is limited to %d tokens."
                logger.warning(problem, config.max_tokens, batch["max_model_len"])
            if batch["rows"]:
                progress.update(totals.rows, totals.tokens, sum(totals.failed.values()), batch["seconds"])
    return progress.tokens_per_second(totals.tokens)


def _generate_batches(
    config: GenerateConfig, folder: str, files: Sequence[SourceFile], result_log: ResultLog
) -> Iterator[dict[str, Any]]:
    """Yields the batches of `BatchGenerator.generate`, in the order in which they are ready."""
    import ray

    # Not earlier, because a run must also resume in another folder.
    config = config.model_copy(update={"engine": make_engine_paths_absolute(config.engine)})
    config = config.model_copy(update={"template": make_yaml_absolute(config.template)})
    config = _fit_to_cluster(config, folder)
    gpus = count_engine_gpus(config.engine)
    placement = config.placement
    use_gpu = plan_replica_gpus(
        placement,
        list_nodes(),
        noun="engine",
        count=config.num_replicas,
        cpus=config.num_cpus,
        gpus=gpus,
        use_gpu=config.use_gpu,
    )
    warn_if_change_is_lost(folder, config.dtype, use_gpu=use_gpu)
    environment = make_engine_environment(config.kv_cache_gib, config.engine, use_gpu=use_gpu)
    if not use_gpu:
        environment["OMP_NUM_THREADS"] = str(config.num_cpus)
    with warnings.catch_warnings():
        # Ray 2.61 warns that `max_restarts` will move. Remove this filter once there's a new place for it. Without a
        # limit, a row that kills its engine would do so forever.
        warnings.simplefilter("ignore", ray.util.annotations.RayDeprecationWarning)
        dataset = _build_input_dataset(config, files, result_log).map_batches(
            GenerateStage,
            fn_constructor_kwargs={"config": config, "folder": folder, "files": list(files), "use_gpu": use_gpu},
            batch_size=1,
            batch_format="pyarrow",
            compute=_make_actor_pool(config, use_gpu=use_gpu),
            num_cpus=config.num_cpus - READ_CPUS,
            num_gpus=gpus if use_gpu else 0,
            max_restarts=_MAX_ENGINE_RESTARTS,
            runtime_env={"env_vars": environment},
            **placement.to_options(),
        )
    context = dataset.context
    context.enable_progress_bars = False
    context.target_max_block_size = 1  # each batch is a block and a task, so it is returned as soon as it is ready
    context.execution_options.resource_limits = context.execution_options.resource_limits.copy(
        object_store_memory=_WAITING_BYTES
    )
    stream = iter(dataset.iter_batches(batch_size=None, batch_format="pyarrow", prefetch_batches=1))
    try:
        for table in stream:
            yield from decode_batches(table)
    finally:
        if hasattr(stream, "close"):
            stream.close()


def _fit_to_cluster(config: GenerateConfig, folder: str) -> GenerateConfig:
    """Resolves `use_gpu` and the tensor parallelism."""
    use_gpu = config.use_gpu
    if use_gpu == "auto":
        use_gpu = should_use_gpus(config.placement, list_nodes(), noun="engine", setting="use_gpu")
    engine = config.engine
    if use_gpu and not has_own_layout(engine):
        arguments = {**engine, "dtype": config.dtype, "max_model_len": config.max_model_len}
        hardware = find_hardware(config.placement, use_gpu=True)
        engine = engine | plan_split(folder, arguments, hardware, num_replicas=config.num_replicas).arguments
    return config.model_copy(update={"use_gpu": use_gpu, "engine": engine})


def _explain_dead_engines(batches: Iterator[dict[str, Any]], model: str) -> Iterator[dict[str, Any]]:
    import ray

    try:
        yield from batches
    except ray.exceptions.ActorDiedError as error:
        if error.actor_init_failed:
            raise
        raise ModelError(
            model,
            f"its engine died {1 + _MAX_ENGINE_RESTARTS} times.",
            "Use more memory or a smaller engine.max_num_seqs, and run the same command again to resume.",
        ) from None


def _make_actor_pool(config: GenerateConfig, *, use_gpu: bool) -> "ActorPoolStrategy":
    """Returns the pool of actors. Each works on enough batches to keep its engine busy between two of them."""
    import ray.data

    max_num_seqs = int(config.engine.get("max_num_seqs") or _DEFAULT_MAX_NUM_SEQS["gpu" if use_gpu else "cpu"])
    calls = min(_MAX_CALLS, 1 + math.ceil(1.5 * max_num_seqs / config.batch_size))
    return ray.data.ActorPoolStrategy(
        size=config.num_replicas,
        max_tasks_in_flight_per_actor=calls,
        max_concurrent_calls_per_actor=calls,
        enable_true_multi_threading=True,
    )


def _build_input_dataset(config: GenerateConfig, files: Sequence[SourceFile], result_log: ResultLog) -> "Dataset":
    """Returns a dataset of the unfinished rows, with one batch in each of its rows."""
    import ray.data

    parts = []
    if config.prompts:
        raw = (RawRow(index, 0, json.dumps({"text": text})) for index, text in enumerate(config.prompts))
        batches = split_into_batches(
            raw, PROMPTS, result_log.list_finished_ranges(PROMPTS), config.batch_size, config.max_rows
        )
        parts.append(ray.data.from_arrow([encode_batches([batch]) for batch in batches]))
    limit = None if config.max_rows is None else max(0, config.max_rows - len(config.prompts))
    if result_log.list_unfinished_files(range(len(files))):
        parts.append(read_unfinished_batches(files, result_log, batch_size=config.batch_size, max_rows=limit))
    if len(parts) == 1:
        return parts[0]
    return parts[0].union(*parts[1:])


def _count_rows(config: GenerateConfig, files: Sequence[SourceFile], progress: ProgressLogger) -> None:
    """Sets the progress's number of rows, if it can be determined quickly."""
    counts = [len(config.prompts)]
    for file in files:
        count = _count_rows_quickly(file)
        if count is None:
            return
        counts.append(count)
    progress.num_rows = min(sum(counts), config.max_rows or sum(counts))


def _count_rows_quickly(file: SourceFile) -> int | None:
    """Returns the number of rows of a local Parquet file, or of lines of a local text file that is not compressed."""
    if get_scheme(file.path):
        return None
    try:
        if get_suffix(file.path) == ".parquet":
            import pyarrow.parquet as pq

            return int(pq.read_metadata(file.path).num_rows)
        if Path(file.path).suffix.lower() in (".jsonl", ".ndjson", ".txt"):
            with open(file.path, "rb") as stream:
                return sum(chunk.count(b"\n") for chunk in iter(lambda: stream.read(2**20), b""))
    except Exception:  # the reader reports the error
        return None
    return None
