"""Prepares a run's data: splits it into windows, tokenizes the first window, and reads the validation set.

Most runs estimate their length from the first window, and start right away. Other runs (see `estimate_order`) read all
windows once, which fills the cache. They store the counts, so that resuming doesn't read the windows again.
"""

import hashlib
import json
import logging
import shutil
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path

import numpy as np

from raylm.config.objective import PAIRS, PROMPTS, ROW_KINDS, SUPERVISED
from raylm.config.train import TrainConfig
from raylm.data.batching.sampler import BatchOrder, count_epoch_examples
from raylm.data.batching.split import HeldOutRows, select_held_out, select_part
from raylm.data.detection.rows import parse_text
from raylm.data.inspection.convert import format_prompt_rows, format_standalone_rows
from raylm.data.prompts import PromptOptions
from raylm.data.schema import Tool
from raylm.data.streaming.piece_tokenizer import TOKENS_VERSION
from raylm.data.streaming.pieces import drop_unused_columns
from raylm.data.streaming.window_reader import WindowedDataset, WindowReader, split_into_windows, tokenize_all
from raylm.data.tokenization.report import DataReport
from raylm.data.tokenization.table import TokenTable
from raylm.errors import DataError
from raylm.models.files.folder import read_json
from raylm.runs.events import Phase, PhaseStart, append_event
from raylm.runs.fingerprint import Model, fingerprint_adapter, fingerprint_content
from raylm.runs.run_dir import (
    COUNTS_FILE,
    EVAL_SUMMARY_FILE,
    HELD_OUT_FILE,
    REJECTED_EVAL_FILE,
    REJECTED_FILE,
    SUMMARY_FILE,
    RunDir,
)
from raylm.storage.cache import Cache
from raylm.storage.files import write_atomically
from raylm.storage.filesystem import format_path
from raylm.training.data.overlap import ValidationRows, select_validation_rows
from raylm.training.data.steps import Steps, build_order, choose_steps, estimate_order, plan_order
from raylm.training.data.workload import Workload
from raylm.training.resolve import ResolvedRun
from raylm.utils.display import ProgressLine, ShowProgress
from raylm.utils.formatting import format_count, format_labeled
from raylm.utils.keys import compute_key
from raylm.version import __version__

logger = logging.getLogger(__name__)

ROWS_KEY = "data.train (rows)"
OVERLAP_KEY = "data.train (rows that are also in data.eval)"

_MAX_STORED_ROWS = 1000


@dataclass(frozen=True)
class PreparedData:
    """The data that a run reads before its first step."""

    steps: Steps
    dataset: WindowedDataset
    """The training rows. In online RL, they are prompts."""
    table: TokenTable
    """The first window, without the evaluation rows."""
    report: DataReport
    """Row and token counts for the windows that were read."""
    held_out: HeldOutRows | ValidationRows | None = None
    """The rows that no window may train on, because of `data.eval_ratio` or `data.eval`."""
    counts: tuple[list[int], ...] = ()
    """If several windows were read, the number of training examples that each one has from each dataset."""
    digests: tuple[str, ...] = ()
    """If several windows were read, the digest of each one's tokens."""
    evaluation: TokenTable | None = None
    """The validation rows. Each source dataset is a separate validation set."""
    prompts: TokenTable | None = None
    """The prompts of the evaluation rows, if the run generates rollouts for them."""
    overlap: str = ""
    """A digest of the first window's rows that are left out because `data.eval` has them. Empty if there are none."""
    has_grown_length: bool = False
    """See `ResolvedRun.has_grown_length`."""

    @property
    def is_fully_read(self) -> bool:
        """Whether all windows were read and checked. Otherwise, only the first one was."""
        return len(self.dataset.windows) == 1 or bool(self.counts)

    @cached_property
    def scale(self) -> float:
        """About how many times more examples an epoch has than the first window."""
        return self.dataset.estimate_scale(self.table)

    @property
    def needs_counts(self) -> bool:
        """Whether the number of steps is unknown until the other windows have been read."""
        return not (self.is_fully_read or self._estimate_order())

    @cached_property
    def order(self) -> BatchOrder:
        """Which examples each step trains on."""
        if self.counts:
            return replace(build_order(self.steps, self._count_epoch), num_windows=len(self.counts))
        order = plan_order(self.steps, self.table) if self.is_fully_read else self._estimate_order()
        assert order is not None, "the windows have not been counted"
        return order

    @property
    def workload(self) -> Workload:
        """The data and batch order that the memory planner uses."""
        return Workload(
            self.table, self.order, is_complete=len(self.dataset.windows) == 1, has_grown_length=self.has_grown_length
        )

    @property
    def tokens_per_step(self) -> float:
        """The average number of tokens in a step, judging by the first window."""
        epoch_tokens = self.scale * self.table.sum_weighted(self.table.lengths)
        return epoch_tokens / max(1, self.order.steps_per_epoch[0])

    @property
    def needs_feeder(self) -> bool:
        """Whether the run reads more than its first window."""
        order = self.order
        num_examples = count_epoch_examples(self.table.count_examples(), self.table.weights, epoch=0)
        return order.num_windows > 1 and order.has_step(num_examples // order.global_batch_size, epoch=0)

    def read_common_tools(self) -> list[Tool]:
        """Returns the tools that every row read so far offers, or an empty list."""
        if self.report.tools_digest is None or not len(self.table.rows):
            return []
        if self.dataset.base.prompts:
            return list(json.loads(self.table.stored["row"][0].as_py())["template_input"]["tools"])
        source = self.dataset.piece_source
        (row,) = source.read_rows(self.dataset.pieces, self.table.row_keys[:1]).to_pylist()
        parsed = parse_text(row["text"], row["format"], source.files[row["file"]], source.config.role_map)
        return list(parsed.fields["tools"])

    def write_summary(self, run: RunDir, report: DataReport) -> None:
        """Writes data.json: the counts of the training rows that were read, and the run's size."""
        summary = {
            **report.summarize(),
            "num_windows": self.order.num_windows,
            "num_steps": self.order.num_steps,
            "is_estimated": self.order.has_open_end,
            "num_epochs": self.order.num_epochs or len(self.order.steps_per_epoch),
            "examples_per_step": self.order.global_batch_size,
        }
        write_atomically(run.path / SUMMARY_FILE, json.dumps(summary, indent=1))

    def _estimate_order(self) -> BatchOrder | None:
        return estimate_order(self.steps, self.table, scale=self.scale, num_windows=len(self.dataset.windows))

    def _count_epoch(self, epoch: int) -> int:
        rows_before = self.dataset.count_rows_before()
        return sum(
            count_epoch_examples(counts, replace(self.table.weights, rows_before=before), epoch)
            for counts, before in zip(self.counts, rows_before, strict=True)
        )


def prepare_data(
    resolved: ResolvedRun,
    folder: Path,
    scratch: Path,
    *,
    run: RunDir | None = None,
    always_on_ray: bool = False,
    is_trial: bool = False,
) -> PreparedData:
    """Tokenizes the data that a run needs to start, with Ray Data (data/streaming/pipeline.py).

    Args:
        folder: Where the rejected rows and other reports are written.
        scratch: A folder for copies of uncached rows. It must exist until the run ends.
        run: The run directory, which may have an earlier attempt's window counts.
        always_on_ray: Whether Ray Data tokenizes the training rows even if there are few.
        is_trial: Whether a sweep ranks the run by `checkpoint.metric`.

    Raises:
        DataError: The data can't be read or used.
    """
    config = resolved.config
    data_config = config.data
    prompts = make_prompt_options(resolved) if config.objective.is_online else None
    train = resolved.open_train(prompts)
    if prompts:
        train.check_first_rows(config.objective)
        resolved.open_eval(prompts).check_first_rows(config.objective)
    train.check_snapshots()
    append_event(folder, PhaseStart(Phase.TOKENIZING))
    dataset = split_into_windows(train, scratch, uses_ray="always" if always_on_ray else "if_large")
    reader = open_reader(config, dataset, show_progress=partial(_show_progress, folder))
    window, report = reader.read(0)
    windows = "all" if len(dataset.windows) == 1 else f"{len(dataset.windows):,} windows, the first"
    logger.info("%s", format_labeled([("tokens", f"{windows} {reader.origin}")]))
    report.write_rejected(folder / REJECTED_FILE)
    report.check_malformed(data_config.on_bad_row, is_partial=len(dataset.windows) > 1)
    report.check_kind("data.train", config.objective)
    _check_prompts(config, window)
    resolved.check_long_rows(report, "data.train", is_partial=len(dataset.windows) > 1)
    if len(dataset.windows) > 1 and data_config.shuffle:  # then the first window is a fair sample of the rest
        report.check_bad_ratio("data.train", data_config.max_bad_ratio, is_partial=True)
        small_report = reader.count_small_datasets()  # a window has too few of their rows
        small_report.check_malformed(data_config.on_bad_row)
        small_report.check_bad_ratio("data.train", data_config.max_bad_ratio, is_partial=False)
    held_out: HeldOutRows | ValidationRows | None = None
    overlap = ""
    if data_config.eval_ratio:
        later_windows = (table for table, _ in reader.read_all(first=1))
        sample = reader.read_sample() if len(dataset.windows) > 1 else window
        held_out, eval_table = select_held_out(window, data_config.eval_ratio, later_windows, sample=sample)
    elif resolved.eval_files:
        eval_table, eval_report = _read_evaluation(resolved, folder)
        held_out = select_validation_rows(config, eval_table, window, is_trial=is_trial)
        if held_out and (copies := held_out.find(window)).any():
            overlap = compute_key(np.unique(window.prompts[copies]).tolist())
    table, report = select_training_rows(config, window, report, held_out)
    steps = choose_steps(config, table, scale=dataset.estimate_scale(table))
    data = PreparedData(
        steps, dataset, table, report, held_out, overlap=overlap, has_grown_length=resolved.has_grown_length
    )
    if data.needs_counts:
        counted = _load_counts(data, run, folder) if run and config.training.resume else None
        data = counted or _count_windows(config, data, reader, folder)
        resolved.check_long_rows(data.report, "data.train")
    data.report.check(
        "data.train",
        on_bad_row=data_config.on_bad_row,
        max_bad_ratio=data_config.max_bad_ratio,
        is_partial=not data.is_fully_read,
    )
    part = "" if data.is_fully_read else f"window 1 of {len(dataset.windows):,}: "
    logger.info("%s", format_labeled([("data", part + data.report.describe())]))
    if not config.objective.is_online and data.table.views.has_images.any():
        num_tokens = data.table.count_tokens_per_image(resolved.tokenizer.load_processor().image_token_id)
        logger.info(
            "%s", format_labeled([("images", f"{num_tokens:,.0f} tokens per image (see model.image_processor)")])
        )
    train.copy_with(files=train.files + resolved.eval_files).log_layouts()
    if data_config.train_ratio < 1:
        if len(dataset.windows) == 1 and not len(data.table.lengths):
            raise DataError("data.train_ratio", "leaves no rows to train on.", "Raise it, or add data.")
        logger.info("data.train_ratio: training on %.3g%% of the training rows", 100 * data_config.train_ratio)
    if resolved.eval_files:
        logger.info("%s", format_labeled([("validation", eval_report.describe())]))
        if num_copies := data.report.for_evaluation:
            logger.info("%sleaving out %s that data.eval also has", part, format_count(num_copies, "training row"))
        return _add_evaluation(config, _add_eval_prompts(resolved, folder, data), eval_table)
    if not isinstance(held_out, HeldOutRows):
        return data
    if not len(eval_table.rows):
        _report_missing_validation_set(config)
        return data
    num_rows = format_count(len(np.unique(eval_table.rows)), "row")
    logger.info("%s", format_labeled([("validation", f"{num_rows}, held out from the data")]))
    if config.objective.spec.row_kind in (SUPERVISED, PAIRS, PROMPTS):
        _write_held_out(data, held_out, eval_table, folder / HELD_OUT_FILE)
    one_set = replace(eval_table.weights, sources=np.zeros_like(eval_table.weights.sources))
    return _add_evaluation(config, data, replace(eval_table, weights=one_set))


def open_reader(
    config: TrainConfig,
    dataset: WindowedDataset,
    *,
    is_background: bool = False,
    show_progress: ShowProgress = lambda line: None,
) -> WindowReader:
    """Returns a reader for the training rows. Set `is_background` if workers are training while it reads."""
    mismatches = {kind: config.objective.describe_kind_mismatch(kind) for kind in ROW_KINDS}
    wrong_kinds = {
        kind: f"is a different kind of row: {mismatch[0]}" for kind, mismatch in mismatches.items() if mismatch
    }
    return WindowReader(
        dataset, "raylm-train", is_background=is_background, wrong_kinds=wrong_kinds, show_progress=show_progress
    )


def select_training_rows(
    config: TrainConfig, table: TokenTable, report: DataReport, held_out: HeldOutRows | ValidationRows | None
) -> tuple[TokenTable, DataReport]:
    """Returns a window's training sequences, and its report updated with the number of held-out rows."""
    if held_out is not None and (is_held_out := held_out.find(table)).any():
        report = replace(report, for_evaluation=len(np.unique(table.rows[is_held_out])))
        table = table.take(~is_held_out)
    if config.data.train_ratio < 1:
        table = table.take(select_part(table, config.data.train_ratio, seed=config.data.split_seed))
    return table, report


def fingerprint_data(dataset: WindowedDataset, table: TokenTable) -> dict[str, str]:
    """Returns the digest of the training data.

    Later windows aren't tokenized yet, so data with several windows is also compared by its text.

    Args:
        table: The training rows of the first window.
    """
    lengths = hashlib.sha256(table.example_lengths.tobytes()).hexdigest()
    texts = []
    if len(dataset.windows) > 1:
        texts = [dataset.digest_source(index) for index in range(len(dataset.base.config.train))]
    return {ROWS_KEY: compute_key(table.compute_digest(), lengths, table.count_loss_tokens(), texts)}


def fingerprint_unordered_rows(dataset: WindowedDataset, table: TokenTable) -> str:
    """Returns a digest of each dataset's training rows in any order. Empty if `table` is one of several windows."""
    if len(dataset.windows) > 1:
        return ""
    columns = (table.digests, table.example_lengths, table.stored["loss_tokens"], table.weights.sources)
    values = np.stack([np.asarray(column).astype(np.uint64) for column in columns])
    return hashlib.sha256(values[:, np.lexsort(values)].tobytes()).hexdigest()


def _show_progress(folder: Path, line: ProgressLine) -> None:
    event = PhaseStart(Phase.TOKENIZING, line.label, done_ratio=line.done_ratio, remaining_s=line.remaining_s)
    append_event(folder, event)


def _report_missing_validation_set(config: TrainConfig) -> None:
    """Warns that nothing was held out, or raises DataError if the run's settings rely on a validation set."""
    problem = "can't hold anything out: the data is a single prompt, `text` row or short document, which isn't split."
    remedy = "Add data, or use data.eval. If each line of a text file is an example, set `format: lines`."
    training = config.training
    has_own_schedule = not config.has_auto_eval_interval or training.eval_on_start is True
    if has_own_schedule or training.early_stopping_patience or config.exports_best or config.rollout:
        raise DataError("data.eval_ratio", problem, remedy)
    logger.warning("data.eval_ratio %s This run has no validation set. %s", problem, remedy)


def _write_held_out(data: PreparedData, held_out: HeldOutRows, table: TokenTable, file: Path) -> None:
    """Saves the evaluated rows as text, so that any model can be scored on them. If there are too many, it keeps the
    rows with the lowest hashes."""
    keys, first_sequences = np.unique(table.row_keys, return_index=True)
    order = np.argsort(held_out.get_hashes(table)[first_sequences], kind="stable")
    source = data.dataset.piece_source
    rows = source.read_rows(data.dataset.pieces, keys[order[:_MAX_STORED_ROWS]])
    if prompts := data.dataset.base.prompts:
        write_atomically(file, format_prompt_rows(drop_unused_columns(rows, source.readers), source.files, prompts.use))
    else:
        write_atomically(file, format_standalone_rows(rows, source.files, source.config.role_map))


def _count_windows(config: TrainConfig, data: PreparedData, reader: WindowReader, folder: Path) -> PreparedData:
    """Reads, checks and counts all windows after the first, and stores the result for `_load_counts`."""
    logger.info("data.train: reading all %s to count the steps", format_count(len(data.dataset.windows), "window"))
    report = data.report
    counts = [data.table.count_examples()]
    digests = [data.table.compute_digest()]
    for window, window_report in reader.read_all(first=1):
        window_report.write_rejected(folder / REJECTED_FILE, append=True)
        window_report.check_malformed(config.data.on_bad_row)
        table, window_report = select_training_rows(config, window, window_report, data.held_out)
        counts.append(table.count_examples())
        digests.append(table.compute_digest())
        report = report.add(window_report)
    stored = {
        "key": _compute_counts_key(data),
        "report": report.summarize(),
        "uses_fallback_template": report.uses_fallback_template,
        "tools_digest": report.tools_digest,
        "counts": counts,
        "digests": digests,
    }
    write_atomically(folder / COUNTS_FILE, json.dumps(stored))
    return replace(data, report=report, counts=tuple(counts), digests=tuple(digests))


def _load_counts(data: PreparedData, run: RunDir, folder: Path) -> PreparedData | None:
    """Returns the result of an earlier attempt's `_count_windows`, if it had the same data and release."""
    stored = read_json(run.path / COUNTS_FILE)
    if stored.get("key") != _compute_counts_key(data):
        return None
    if (run.path / REJECTED_FILE).is_file():
        shutil.copyfile(run.path / REJECTED_FILE, folder / REJECTED_FILE)
    findings = {name: stored[name] for name in ("uses_fallback_template", "tools_digest")}
    report = replace(DataReport.from_summary(stored["report"]), **findings)
    return replace(data, report=report, counts=tuple(stored["counts"]), digests=tuple(stored["digests"]))


def _compute_counts_key(data: PreparedData) -> str:
    settings = data.dataset.base.config.model_dump(mode="json", exclude={"train", "eval", "cache", "template"})
    left_out = data.held_out.hashes.tolist() if isinstance(data.held_out, ValidationRows) else []
    return compute_key(__version__, TOKENS_VERSION, fingerprint_data(data.dataset, data.table), settings, left_out)


def make_prompt_options(resolved: ResolvedRun) -> PromptOptions:
    """Returns how a run with a `rollout` section reads its prompts."""
    from raylm.rollouts.checks import find_prompt_use

    config = resolved.config
    assert config.rollout is not None
    use = find_prompt_use(config.rollout, agent_ignores_columns=resolved.agent_ignores_columns)
    return PromptOptions(config.max_seq_len - config.rollout.completion_tokens, use)


def _check_prompts(config: TrainConfig, table: TokenTable) -> None:
    """Raises ConfigError if the table's prompts lack a column that a reward function needs."""
    if config.rollout and len(table.lengths) and "row" in table.stored.column_names:
        from raylm.rollouts.checks import check_reward_arguments

        check_reward_arguments(config.rollout, table.stored["row"][0].as_py())


def _tokenize_evaluation(resolved: ResolvedRun, folder: Path, *, as_prompts: bool) -> tuple[TokenTable, DataReport]:
    config = resolved.config
    dataset = resolved.open_eval(make_prompt_options(resolved) if as_prompts else None)
    dataset.check_snapshots()
    table, report = tokenize_all(dataset, show_progress=partial(_show_progress, folder))
    _check_prompts(config, table)
    return table, report


def _read_evaluation(resolved: ResolvedRun, folder: Path) -> tuple[TokenTable, DataReport]:
    """Returns the checked rows of `data.eval`."""
    config = resolved.config
    table, report = _tokenize_evaluation(resolved, folder, as_prompts=config.objective.is_online)
    report.write_rejected(folder / REJECTED_EVAL_FILE)
    resolved.check_long_rows(report, "data.eval")
    report.check("data.eval", on_bad_row=config.data.on_bad_row, max_bad_ratio=config.data.max_bad_ratio)
    report.check_kind("data.eval", config.objective)
    write_atomically(folder / EVAL_SUMMARY_FILE, json.dumps(report.summarize(), indent=1))
    return table, report


def _add_eval_prompts(resolved: ResolvedRun, folder: Path, data: PreparedData) -> PreparedData:
    """Adds the prompts of `data.eval` if an offline run generates rollouts for them."""
    config = resolved.config
    if config.rollout and not config.objective.is_online:
        prompts, report = _tokenize_evaluation(resolved, folder, as_prompts=True)
        if not len(prompts.lengths):
            raise DataError(
                "data.eval", f"no row has a usable prompt: {report.describe()}", "Remove the rollout section."
            )
        data = replace(data, prompts=prompts)
    return data


def _add_evaluation(config: TrainConfig, data: PreparedData, table: TokenTable) -> PreparedData:
    if config.objective.is_online:
        return replace(data, prompts=table)
    check_validation_sets(config, table)
    return replace(data, evaluation=table)


def check_validation_sets(config: TrainConfig, table: TokenTable) -> None:
    """Raises DataError if a dataset in `data.eval` has no usable rows."""
    for source, count in zip(config.data.eval, table.count_examples(), strict=False):
        if not count:
            where = f"data.eval: {format_path(source.path)}"
            raise DataError(where, "has no usable rows.", "Remove it, or check max_rows.")


def make_reference_caches(config: TrainConfig, run: RunDir, roots: Iterable[str | None]) -> tuple[Cache, ...]:
    """Returns the caches of reference log-probabilities: one in the run directory, and one for all runs of the same
    model if the training files have the same cache in `roots`."""
    if not config.objective.spec.needs_reference:
        return ()
    model = config.model
    key = "reference-" + compute_key(
        fingerprint_content(Model(model.path, model.revision, "sample")),
        model.model_dump(mode="json", exclude={"path"}),
        fingerprint_adapter(config.lora.adapter),
        config.method.quantized,
        config.training.fast_layers,
    )
    run_cache = Cache(str(run.reference), key)
    root, *others = set(roots)
    return (run_cache, Cache(root, key)) if root and not others else (run_cache,)
