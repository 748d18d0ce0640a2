"""`raylm generate`: plans an engine, and gives it to the job that reads rows and writes their completions (job.py)."""

import itertools
import logging
import math
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from raylm.config.generate import GenerateConfig
from raylm.data.dataset import Use
from raylm.data.prompts import NO_REWARDS, check_prompt_columns
from raylm.data.tokenization.source import TokenizerSource
from raylm.engines.call_reader import ReferenceCalls
from raylm.engines.vllm_engine import (
    load_rope_overrides,
)
from raylm.errors import ConfigError, EngineStartError
from raylm.inference.answers import AnswerReader
from raylm.inference.backends.client import get_concurrency, identify_served_model, strip_url_secrets
from raylm.inference.batches import JobInput
from raylm.inference.checks import check_call_parser
from raylm.inference.dataframes import DataFrameReader
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.generate_stage import BatchGenerator, GenerateStage, build_prompt_parser, select_results
from raylm.inference.job import Compute, Job, check_paths, open_input, run_job
from raylm.inference.launch import log_loading, open_engine
from raylm.inference.lengths import choose_max_tokens
from raylm.inference.output import locate_output, read_output_dataset, read_output_rows
from raylm.inference.plan import (
    MAX_SMALL_REQUESTS,
    EnginePlan,
    GenerationLoad,
    check_settings_apply,
    complete_plans,
    fall_back,
    locate_engine,
)
from raylm.inference.reading import INHERITED_SETTINGS, read_like_run
from raylm.inference.stage import StagePlan
from raylm.inference.tables import Frames
from raylm.models.rope import check_lengths
from raylm.storage.filesystem import format_path
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    import pandas as pd
    import ray.data

logger = logging.getLogger(__name__)

_MAX_CALLS = 256
_MAX_CHECKED_ROWS = 200
_DEFAULT_MAX_NUM_SEQS = {"cpu": 256, "gpu": 1024}
"""vLLM's default `max_num_seqs` on a large device. More requests would only wait in the engine."""
_CUT_OFF_ADVICE = {
    "max_tokens": "Run the command again with a higher max_tokens and resume=true.",
    "max_model_len": "The context was full: shorten the prompts, or raise max_model_len if the model allows it.",
}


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
        cut_off: The setting to raise (`max_tokens` or `max_model_len`) -> number of rows with a cut-off answer.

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
    cut_off: dict[str, int] = field(default_factory=dict)
    _read_dataframe: DataFrameReader | None = field(default=None, repr=False, compare=False)

    def __str__(self) -> str:
        replies = "\n\n".join(self.completions)
        if self.output is None:
            return replies
        rate = f" ({self.tokens_per_second:.0f} tokens/s)" if self.tokens_per_second else ""
        count = self.prompts - sum(self.failed.values())
        summary = f"{replies}\n\n{count} completions, {self.completion_tokens} tokens{rate}: {self.output}".lstrip()
        return "\n".join([summary, *_describe_cut_off(self)])

    @property
    def dataframe(self) -> "pd.DataFrame":
        """The input's own columns and rows, followed by the results (docs/generate.md#tables)."""
        if self.output is None or self._read_dataframe is None:
            raise ConfigError("output", "wasn't set, so there's no file to read.", "Use `completions`.")
        return self._read_dataframe()

    def to_dataset(self) -> "ray.data.Dataset":
        """Returns `output` as a lazy Dataset, in input order. Connects to Ray if necessary."""
        if self.output is None:
            raise ConfigError("output", "wasn't set, so there's no file to read.", "Use `completions`.")
        return read_output_dataset(self.output)


@dataclass(frozen=True, slots=True)
class CheckedGeneration:
    """A validated generation job.

    Attributes:
        config: The user's settings, updated with the plan's.
    """

    config: GenerateConfig
    plan: EnginePlan
    input: JobInput


def check_generation(config: GenerateConfig) -> CheckedGeneration:
    """Plans a job, and runs the checks that need no weights.

    Raises:
        RaylmError: The settings, the model or the files can't be used.
    """
    check_settings_apply(config)
    check_paths(config)
    located = locate_engine(config)
    name = located.config.model
    model = TokenizerSource(name, name, located.config.revision) if located.model else None
    config = read_like_run(config, located.record, as_prompts=True)
    dataset = open_input(config, Use.GENERATION, model)
    dataset.log_layouts()
    check_prompt_columns(dataset.files, config.role_map, NO_REWARDS)
    rows = JobInput(dataset.files, config.prompts, config.max_rows)
    located = located.use_prompt(config)
    max_tokens = choose_max_tokens(config.max_tokens, [located], is_dataset=bool(config.data))
    num_rows = 0 if config.is_server else rows.num_first_rows
    (plan,) = complete_plans([located], _describe_load(config, num_rows, max_tokens))
    config = config.replace(dict(plan.config))
    if config.is_server:  # each answer is saved as it arrives, since it may have cost money
        config = config.replace({"batch_size": 1})
    else:
        arguments = config.engine_arguments
        rope_overrides = load_rope_overrides(config.model, config.rope, arguments)
        check_lengths(config.model, config.max_model_len, arguments, rope_overrides, max_tokens=config.max_tokens or 0)
        check_call_parser(config, list(_iterate_reference_calls(config, rows)))
    return CheckedGeneration(config.replace({"max_tokens": max_tokens}), plan, rows)


def run_generation(config: GenerateConfig, frames: Frames | None = None) -> GenerateResult:
    """Generates completions for every input row. Raises RaylmError, before loading an engine where possible."""
    logger.info("preparing to generate with %s", format_path(strip_url_secrets(config.model)))
    checked = check_generation(config)
    try:
        return _run_checked(config, checked, frames)
    except EngineStartError as error:
        (plan,) = fall_back([checked.plan], error)
    moved = replace(checked, plan=plan, config=checked.config.replace({"backend": plan.config.backend}))
    return _run_checked(config, moved, frames)


def _run_checked(config: GenerateConfig, checked: CheckedGeneration, frames: Frames | None) -> GenerateResult:
    min_ray_data_rows = MAX_SMALL_REQUESTS + 1 if checked.plan.uses_ray else math.inf
    overlaps = checked.config.is_server or checked.config.backend == "vllm"
    job = Job(
        action="generating",
        counted_tokens="tokens",
        config=checked.config,
        input=checked.input,
        fingerprint=_fingerprint(config, checked),
        select_results=select_results,
        open_model=partial(_open_generator, checked),
        plan_stage=lambda _: _plan_stage(checked),
        min_ray_data_rows=None if checked.config.is_server else min_ray_data_rows,
        count_calls=partial(_count_calls, checked.config) if overlaps else None,
        resume=config.resume,
        reuse=AnswerReader(checked.config),
    )
    finished = run_job(job, frames)
    totals = finished.totals
    completions = [] if config.data else _read_completions(config.output)
    return GenerateResult(
        output=config.output,
        prompts=totals.rows,
        completion_tokens=totals.tokens,
        prompt_tokens=totals.prompt_tokens,
        failed=totals.failed,
        resumed=finished.resumed,
        tokens_per_second=finished.tokens_per_second,
        completions=completions,
        cut_off=totals.cut_off,
        _read_dataframe=finished.read_dataframe,
    )


def reply_to_prompts(config: GenerateConfig) -> GenerateResult:
    """Like `run_generation`, but leaves no file, so by default a failed prompt raises DataError."""
    with tempfile.TemporaryDirectory(prefix="raylm-replies-") as folder:
        on_error = config.on_error if "on_error" in config.model_fields_set else "stop"
        result = run_generation(config.replace({"output": f"{folder}/replies.jsonl", "on_error": on_error}))
    for note in _describe_cut_off(result):  # the result prints only the replies, so that they can be piped
        logger.warning("%s", note)
    return replace(result, output=None)


def _iterate_reference_calls(config: GenerateConfig, rows: JobInput) -> Iterator[ReferenceCalls]:
    """Yields the calls that the input's first rows end in."""
    parsers = [build_prompt_parser(config, file) for file in rows.files]
    first_rows = ((parser, raw) for number, parser in enumerate(parsers) for raw in rows.read_rows(number))
    for parser, raw in itertools.islice(first_rows, min(rows.num_first_rows, _MAX_CHECKED_ROWS)):
        with suppress(Exception):  # a bad row gets its error in the output
            prompt = parser.build_prompt(parser.load(raw.text or ""), raw.format)
            if prompt.tools and prompt.expected_call:
                yield prompt.expected_call["tool_calls"], prompt.tools


def _describe_cut_off(result: GenerateResult) -> list[str]:
    return [
        f"Cut off: {count:,} of {format_count(result.prompts, 'row')}. {_CUT_OFF_ADVICE[setting]}"
        for setting, count in result.cut_off.items()
    ]


def _read_completions(output: str) -> list[str]:
    rows = read_output_rows(locate_output(output))
    return [choice["completion"] or "" for row in rows for choice in row.get("completions", [row])]


def _describe_load(config: GenerateConfig, num_rows: int, max_tokens: int) -> GenerationLoad:
    num_requests = config.n * max(1, num_rows)
    vllm_settings = config.model_dump(include={"logprobs", "structured_outputs"}, exclude_defaults=True)
    return GenerationLoad(num_requests, num_requests * max_tokens, next(iter(vllm_settings), ""))


def _fingerprint(config: GenerateConfig, checked: CheckedGeneration) -> dict[str, Any]:
    """Covers the model as the user named it, since the job may resume on hardware that fits another form of it."""
    inherited = checked.config.model_dump(include={"max_tokens", "template", *INHERITED_SETTINGS})
    config = config.replace(inherited)
    if config.is_server:
        fingerprint = fingerprint_inference(config, [], checked.input.files, config.prompts)
        fingerprint["settings"]["model"] = identify_served_model(config)
        return fingerprint
    files = locate_engine(config).config.model_dump(include={"model", "adapter", "revision"})
    models = list(filter(None, (files["model"], files["adapter"])))
    return fingerprint_inference(config.replace(files), models, checked.input.files, config.prompts)


@contextmanager
def _open_generator(checked: CheckedGeneration) -> Iterator[Compute]:
    with open_engine(checked.plan, may_fall_back=False) as engine:
        yield BatchGenerator(engine, checked.config, checked.input.files).generate_by_row


def _plan_stage(checked: CheckedGeneration) -> StagePlan:
    log_loading(checked.plan)
    remedy = "Use more memory or a smaller engine.max_num_seqs, and run the same command again to resume."
    return StagePlan(GenerateStage, (checked.config, checked.input.files), checked.config.model, remedy)


def _count_calls(config: GenerateConfig, num_gaps: int) -> int:
    """Returns how many batches keep a server or a vLLM engine busy between two of them."""
    if config.is_server:
        return get_concurrency(config)
    # Each gap between finished rows is a batch of its own, often with a single cut-off row.
    max_num_seqs = int(config.engine.get("max_num_seqs") or _DEFAULT_MAX_NUM_SEQS["gpu" if config.use_gpu else "cpu"])
    return min(_MAX_CALLS, 1 + num_gaps + math.ceil(1.5 * max_num_seqs / config.batch_size))
