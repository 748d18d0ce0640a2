"""`raylm score`: adds reward model scores to a dataset's rows.

The model runs in this process, or in Ray Data actors if the job is large or needs Ray. Each scored batch is appended to
a log, so a killed call can resume (result_log.py).
"""

import logging
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from raylm.cluster.connection import connect_to_ray, uses_cluster, uses_local_ray
from raylm.config.objective import SUPERVISED
from raylm.config.score import ScoreConfig
from raylm.config.shared import ModelConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.detection.advice import check_parsed_columns
from raylm.data.detection.resolve import SourceFile, check_files_exist
from raylm.data.detection.rows import parse_text
from raylm.data.files.readers import RawRow
from raylm.data.formats.parsed_row import ParsedRow
from raylm.inference.answers import ResultBatch
from raylm.inference.batches import (
    MAX_LOCAL_ROWS,
    count_first_rows,
    read_batches_here,
    read_unfinished_batches,
    run_stage,
)
from raylm.inference.dataframes import DataFrameReader, defer_dataframe
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.launch import count_local_cpus, make_actor_options, uses_local_gpus
from raylm.inference.output import check_output, check_output_size, read_output_dataset
from raylm.inference.plan import needs_actors
from raylm.inference.progress import show_rows
from raylm.inference.reading import check_text_files, read_like_run
from raylm.inference.result_log import ResultLog
from raylm.inference.score_stage import ScoreStage, parse_answered_row, select_scores
from raylm.inference.tables import Frames, TableSource
from raylm.models.files.export_record import find_record
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.files.opened import locate_model, open_model
from raylm.runs.resolve import resolve_models
from raylm.storage.absolute_paths import make_yaml_absolute
from raylm.utils.display import ReadableResult

if TYPE_CHECKING:
    import pandas as pd
    import ray.data

    from raylm.objectives.roles import ModelUse

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ScoreResult(ReadableResult):
    """Result of `raylm score`. The counts include earlier attempts.

    Attributes:
        rows: Number of rows.
        completions: Number of scored completions.
        failed: Kind of error -> number of rows; the output has the error of each row.
        resumed: Number of rows scored by earlier attempts.

    Example:
        result = raylm.score("score.yaml")
        result.to_dataset().show(3)
    """

    output: str
    rows: int
    completions: int
    failed: dict[str, int] = field(default_factory=dict)
    resumed: int = 0
    _read_dataframe: DataFrameReader | None = field(default=None, repr=False, compare=False)

    @property
    def dataframe(self) -> "pd.DataFrame":
        """The input's own columns and rows, followed by the results (docs/generate.md#tables)."""
        assert self._read_dataframe is not None
        return self._read_dataframe()

    def to_dataset(self) -> "ray.data.Dataset":
        """Returns `output` as a lazy Dataset, in input order. Connects to Ray if necessary."""
        return read_output_dataset(self.output)


def check_scoring(config: ScoreConfig) -> None:
    """Raises RaylmError for an invalid output, file or model. Reads no rows."""
    check_output(config.output)
    open_dataset(config.data, Use.SCORING, "the data setting")
    _check_model(resolve_models(config))


def run_scoring(config: ScoreConfig, frames: Frames | None = None) -> ScoreResult:
    """Scores all rows. Raises RaylmError, before loading a model where possible."""
    check_output(config.output)
    check_files_exist(config.data)
    config = resolve_models(config)
    folder = locate_model(config.model)
    use = _check_model(config)
    config = read_like_run(config, find_record(folder, use.config.revision))
    dataset = open_dataset(config.data, Use.SCORING, "the data setting")
    check_text_files(dataset.with_settings(max_rows=config.max_rows))
    files = dataset.files
    _check_columns(files, config.role_map)
    check_output_size(config.output, files, config.max_rows)
    use = replace(use, config=use.config.replace({"path": folder}))
    fingerprint = fingerprint_inference(config, [folder], files)
    source = TableSource(
        select_results=select_scores, files=files, versions=fingerprint["versions"], frames=frames or {}
    )
    with ResultLog(config.output, fingerprint, overwrite=config.overwrite) as result_log:
        totals = result_log.totals
        file_numbers = range(len(files))
        resumed = totals.rows
        if not result_log.is_finished:
            if result_log.list_unfinished_files(file_numbers):
                _score_all(config, use, files, result_log)
            result_log.finish(file_numbers, source)
    read_dataframe = defer_dataframe(source, config.output)
    return ScoreResult(config.output, totals.rows, totals.completions, totals.failed, resumed, read_dataframe)


def _check_model(config: ScoreConfig) -> "ModelUse":
    """Returns how the model is used. Raises ModelError if it has no score head or lacks the label."""
    from raylm.objectives.load import check_classifier
    from raylm.objectives.roles import COMMAND_REWARD_MODEL, ModelUse

    commit = resolve_commit(config.model, config.revision)
    model_config = ModelConfig(path=config.model, revision=commit, trust_remote_code=config.trust_remote_code)
    use = ModelUse(COMMAND_REWARD_MODEL, model_config, config.max_seq_len, scores=True, label=config.label)
    check_classifier(use)
    return use


def _check_columns(files: Sequence[SourceFile], role_map: Mapping[str, str]) -> None:
    """Raises DataError if the columns match no format or leave content unused."""

    def parse(raw: RawRow, file: SourceFile) -> ParsedRow:
        answered = parse_answered_row(raw, file)
        return answered[0] if answered else parse_text(raw.text or "", raw.format, file, role_map)

    check_parsed_columns(files, parse, SUPERVISED)


def _score_all(config: ScoreConfig, use: "ModelUse", files: Sequence[SourceFile], result_log: ResultLog) -> None:
    config = config.replace({"template": make_yaml_absolute(config.template)})
    needs_ray = uses_cluster(config.cluster_address) or needs_actors(config) or config.num_cpus is not None
    uses_ray_data = needs_ray or count_first_rows(files, config.max_rows) > MAX_LOCAL_ROWS
    score_batches = _score_on_ray_data if uses_ray_data else _score_in_driver
    with (
        show_rows("scoring", num_resumed=result_log.totals.rows) as progress,
        closing(score_batches(config, use, files, result_log)) as batches,
    ):
        progress.start_counting(files, config.max_rows)
        for batch in batches:
            if result_log.add(batch) and batch["rows"]:
                num_failed = sum(batch["failed"].values())
                num_tokens = batch["prompt_tokens"]
                progress.advance(len(batch["rows"]), num_tokens, num_failed=num_failed, batch_s=batch["seconds"])


def _score_in_driver(
    config: ScoreConfig, use: "ModelUse", files: Sequence[SourceFile], result_log: ResultLog
) -> Generator[ResultBatch, None, None]:
    from raylm.inference.backends.weights import prepare_device
    from raylm.models.load import hide_transformers_warnings
    from raylm.utils.device import release_freed_memory

    use_gpu = uses_local_gpus(config)
    prepare_device(config.replace({"use_gpu": use_gpu}))
    _log_precision(config, use, on_gpu=use_gpu, is_here=True)
    batches = read_batches_here(files, result_log, batch_size=config.batch_size, max_rows=config.max_rows)
    try:
        with hide_transformers_warnings():
            yield from map(ScoreStage(config, use, files, use_gpu).score, batches)
    finally:
        release_freed_memory()


def _score_on_ray_data(
    config: ScoreConfig, use: "ModelUse", files: Sequence[SourceFile], result_log: ResultLog
) -> Generator[ResultBatch, None, None]:
    with connect_to_ray(config.cluster_address, num_cpus=count_local_cpus(config)):
        from ray.data import ActorPoolStrategy

        options = make_actor_options(config)
        use_gpu = options["num_gpus"] > 0
        _log_precision(config, use, on_gpu=use_gpu, is_here=uses_local_ray())
        yield from run_stage(
            read_unfinished_batches(files, result_log, batch_size=config.batch_size, max_rows=config.max_rows),
            ScoreStage,
            (config, use, files, use_gpu),
            pool=ActorPoolStrategy(size=config.num_replicas),
            actor_options=options,
            model=config.model,
            remedy="Use more memory, and run the same command again to resume.",
        )


def _log_precision(config: ScoreConfig, use: "ModelUse", *, on_gpu: bool, is_here: bool) -> None:
    """Logs the precision that `RewardModel` will choose, as far as this machine can tell."""
    import torch

    from raylm.models.precision import choose_precision
    from raylm.utils.dtypes import has_native_bf16

    is_known = is_here and not on_gpu
    has_bf16 = not is_known or has_native_bf16(torch.device("cpu"))
    models = [open_model(use.config.path, use.config.revision)]
    precision = choose_precision(config.precision, models, has_bf16=has_bf16, has_fp16=on_gpu)
    is_open = config.precision == "auto" and precision == "bf16" and not is_known
    logger.info("%s runs in %s%s", config.model, precision, " where the device allows it" if is_open else "")
