"""`raylm score`: checks a reward model, and gives it to the job that reads rows and writes their scores (job.py)."""

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

from raylm.cluster.connection import uses_cluster, uses_local_ray
from raylm.config.objective import SUPERVISED
from raylm.config.score import ScoreConfig
from raylm.config.shared import ModelConfig
from raylm.data.dataset import Use
from raylm.data.detection.advice import check_parsed_columns
from raylm.data.detection.resolve import SourceFile
from raylm.data.detection.rows import parse_text
from raylm.data.files.readers import RawRow
from raylm.data.formats.parsed_row import ParsedRow
from raylm.inference.batches import JobInput
from raylm.inference.dataframes import DataFrameReader
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.job import Compute, Job, check_paths, open_input, run_job
from raylm.inference.launch import uses_local_gpus
from raylm.inference.output import read_output_dataset
from raylm.inference.plan import needs_actors
from raylm.inference.reading import read_like_run
from raylm.inference.score_stage import BatchScorer, ScoreStage, parse_answered_row, select_scores
from raylm.inference.stage import StagePlan
from raylm.inference.tables import Frames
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


def check_scoring(config: ScoreConfig) -> tuple[ScoreConfig, "ModelUse", Sequence[SourceFile]]:
    """Runs the checks that need no weights, and returns the resolved settings, the model's use and the files.

    Raises:
        RaylmError: The settings, the model or the files can't be used.
    """
    check_paths(config)
    config = resolve_models(config)
    folder = locate_model(config.model)
    use = _check_model(config)
    config = read_like_run(config, find_record(folder, use.config.revision))
    files = open_input(config, Use.SCORING).files
    _check_columns(files, config.role_map)
    return config, replace(use, config=use.config.replace({"path": folder})), files


def run_scoring(config: ScoreConfig, frames: Frames | None = None) -> ScoreResult:
    """Scores all rows. Raises RaylmError, before loading a model where possible."""
    config, use, files = check_scoring(config)
    fingerprint = fingerprint_inference(config, [use.config.path], files)
    config = config.replace({"template": make_yaml_absolute(config.template)})
    needs_ray = uses_cluster(config.cluster_address) or needs_actors(config) or config.num_cpus is not None
    job = Job(
        action="scoring",
        counted_tokens="prompt_tokens",
        config=config,
        input=JobInput(files, max_rows=config.max_rows),
        fingerprint=fingerprint,
        select_results=select_scores,
        open_model=partial(_open_scorer, config, use, files),
        plan_stage=partial(_plan_stage, config, use, files),
        min_ray_data_rows=0 if needs_ray else math.inf,
    )
    finished = run_job(job, frames)
    totals = finished.totals
    return ScoreResult(
        config.output, totals.rows, totals.completions, totals.failed, finished.resumed, finished.read_dataframe
    )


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


@contextmanager
def _open_scorer(config: ScoreConfig, use: "ModelUse", files: Sequence[SourceFile]) -> Iterator[Compute]:
    from raylm.inference.backends.weights import prepare_device
    from raylm.models.load import hide_transformers_warnings
    from raylm.utils.device import release_freed_memory

    use_gpu = uses_local_gpus(config)
    prepare_device(config.replace({"use_gpu": use_gpu}))
    _log_precision(config, use, on_gpu=use_gpu, is_here=True)
    try:
        with hide_transformers_warnings(), closing(BatchScorer(config, use, files, use_gpu)) as scorer:
            yield lambda batch: [scorer.score(batch)]
    finally:
        release_freed_memory()


def _plan_stage(config: ScoreConfig, use: "ModelUse", files: Sequence[SourceFile], use_gpu: bool) -> StagePlan:
    _log_precision(config, use, on_gpu=use_gpu, is_here=uses_local_ray())
    remedy = "Use more memory, and run the same command again to resume."
    return StagePlan(ScoreStage, (config, use, files, use_gpu), config.model, remedy)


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
