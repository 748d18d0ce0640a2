"""`raylm score`: adds reward model scores to a dataset's rows.

The models run in Ray Data actors. Each scored batch is appended to a log, so a killed call can resume
(result_log.py).
"""

import logging
import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import cache
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pydantic import JsonValue

from raylm.cluster.connection import connect_to_ray, uses_local_ray
from raylm.config.data import DataConfig
from raylm.config.objective import SUPERVISED
from raylm.config.score import ScoreConfig
from raylm.config.shared import ModelConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.detection.advice import check_parsed_columns
from raylm.data.detection.resolve import SourceFile, check_files_exist
from raylm.data.detection.rows import parse_text
from raylm.data.files.readers import RawRow
from raylm.data.formats.content import load_row, parse_container
from raylm.data.formats.parse import ParsedRow
from raylm.data.formats.reasoning import get_final_answer
from raylm.data.formats.renaming import rename_columns
from raylm.data.problems import RowProblem, as_row_problem
from raylm.data.prompts import parse_completions
from raylm.data.schema import build_conversation, format_as_text, load_json, parse_messages
from raylm.errors import ModelError
from raylm.inference.answers import ResultBatch
from raylm.inference.batches import (
    RowBatch,
    decode_batches,
    encode_batches,
    make_stopped_batch,
    read_unfinished_batches,
    run_stage,
)
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.launch import count_local_cpus, make_actor_options
from raylm.inference.output import check_output, read_output_dataset
from raylm.inference.progress import show_rows
from raylm.inference.reading import check_text_files, read_like_run
from raylm.inference.result_log import ResultLog
from raylm.models.files.export_record import find_model_record, find_record
from raylm.models.files.folder import resolve_model_folder
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.runs.resolve import resolve_models
from raylm.storage.absolute_paths import make_yaml_absolute
from raylm.utils.display import ReadableResult

if TYPE_CHECKING:
    import ray.data

    from raylm.objectives.roles import ModelUse

logger = logging.getLogger(__name__)
_ANSWERED_COLUMNS = {"messages", "prompt", "system", "tools", "answer", "answers"}
"""The columns that are scored in a dataset that has answers next to its prompts."""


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

    def to_dataset(self) -> "ray.data.Dataset":
        """Returns `output` as a lazy Dataset, in input order. Connects to Ray if necessary."""
        return read_output_dataset(self.output)


def check_scoring(config: ScoreConfig) -> None:
    """Raises RaylmError for an invalid output, file or model. Reads no rows."""
    check_output(config.output)
    open_dataset(config.data, Use.SCORING, "the data setting")
    _check_model(resolve_models(config))


def run_scoring(config: ScoreConfig) -> ScoreResult:
    """Scores all rows. Raises RaylmError, before loading a model where possible."""
    check_output(config.output)
    check_files_exist(config.data)
    config = resolve_models(config)
    folder = resolve_model_folder(config.model)
    use = _check_model(config)
    config = read_like_run(config, find_record(folder, use.config.revision))
    dataset = open_dataset(config.data, Use.SCORING, "the data setting")
    check_text_files(dataset.with_settings(max_rows=config.max_rows))
    files = dataset.files
    _check_columns(files, config.role_map)
    use = replace(use, config=use.config.replace({"path": folder}))
    with ResultLog(
        config.output, fingerprint_inference(config, [folder], files), overwrite=config.overwrite
    ) as result_log:
        totals = result_log.totals
        file_numbers = range(len(files))
        resumed = totals.rows
        if not result_log.is_finished:
            if result_log.list_unfinished_files(file_numbers):
                _score_all(config, use, files, result_log)
            result_log.finish(file_numbers)
    return ScoreResult(config.output, totals.rows, totals.completions, totals.failed, resumed)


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
        answered = _parse_answered_row(raw, file)
        return answered[0] if answered else parse_text(raw.text or "", raw.format, file, role_map)

    check_parsed_columns(files, parse, SUPERVISED)


def _score_all(config: ScoreConfig, use: "ModelUse", files: Sequence[SourceFile], result_log: ResultLog) -> None:
    config = config.replace({"template": make_yaml_absolute(config.template)})
    with connect_to_ray(config.cluster_address, num_cpus=count_local_cpus(config)):
        from ray.data import ActorPoolStrategy

        options = make_actor_options(config)
        _log_precision(config, use, on_gpu=options["num_gpus"] > 0)
        results = run_stage(
            read_unfinished_batches(files, result_log, batch_size=config.batch_size, max_rows=config.max_rows),
            ScoreStage,
            (config, use, files, options["num_gpus"] > 0),
            pool=ActorPoolStrategy(size=config.num_replicas),
            actor_options=options,
            model=config.model,
            remedy="Use more memory, and run the same command again to resume.",
        )
        with show_rows("scoring", num_resumed=result_log.totals.rows) as progress, closing(results):
            progress.start_counting(files, config.max_rows)
            for batch in results:
                if result_log.add(batch) and batch["rows"]:
                    num_failed = sum(batch["failed"].values())
                    num_tokens = batch["prompt_tokens"]
                    progress.advance(len(batch["rows"]), num_tokens, num_failed=num_failed, batch_s=batch["seconds"])


def _log_precision(config: ScoreConfig, use: "ModelUse", *, on_gpu: bool) -> None:
    """Logs the precision that `RewardModel` will choose, as far as this machine can tell."""
    import torch

    from raylm.models.load import load_model_config
    from raylm.models.precision import choose_precision
    from raylm.utils.dtypes import has_native_bf16

    is_known = uses_local_ray() and not on_gpu
    has_bf16 = not is_known or has_native_bf16(torch.device("cpu"))
    harmful = find_model_record(use.config).list_harmful_precisions()
    model_config = load_model_config(use.config)
    precision = choose_precision(config.precision, model_config, on_gpu=on_gpu, has_bf16=has_bf16, unfit=harmful)
    is_open = config.precision == "auto" and precision == "bf16" and not is_known
    logger.info("%s runs in %s%s", config.model, precision, " where the device allows it" if is_open else "")


class ScoreStage:
    """Scores batches of rows in a Ray Data actor."""

    def __init__(self, config: ScoreConfig, use: "ModelUse", files: Sequence[SourceFile], use_gpu: bool) -> None:
        import torch

        from raylm.objectives.reward_scoring import RewardModel

        data_config = DataConfig(
            train=config.data,
            template=config.template,
            chat_template_kwargs=config.chat_template_kwargs,
            role_map=config.role_map,
        )
        self._files = files
        self._role_map = config.role_map
        device = torch.device("cuda" if use_gpu else "cpu")
        # Loads on first use, because Ray keeps only the text of an error in a constructor.
        self._load_model = cache(lambda: RewardModel(use, data_config, files, device, config.precision))

    def __call__(self, table: pa.Table) -> pa.Table:
        """Adds scores to batches from `raylm.inference.batches`."""
        try:
            return encode_batches(self._score(batch) for batch in decode_batches(table))
        except ModelError as error:
            return encode_batches([make_stopped_batch(error)])

    def _score(self, batch: RowBatch) -> ResultBatch:
        model = self._load_model()
        start_time = time.monotonic()
        rows = [self._tokenize_row(batch["file"], RawRow(*raw)) for raw in batch["rows"]]
        sequences = [tokens for _, completions in rows if isinstance(completions, list) for tokens in completions]
        scores = iter(model.score(sequences))
        lines = []
        failed = Counter[str]()
        for row, completions in rows:
            if isinstance(completions, RowProblem):
                failed[completions.reason.value] += 1
                lines.append({**row, "error": str(completions), "error_kind": completions.reason.value})
                continue
            values = [next(scores) for _ in completions]
            if not all(map(math.isfinite, values)):
                raise model.non_finite_error
            if len(values) == 1:
                lines.append({**row, "score": values[0]})
            else:
                lines.append({**row, "scores": values})
        return {
            "file": batch["file"],
            "num_rows": batch["num_rows"],
            "start": batch["start"],
            "stop": batch["start"] + len(rows),
            "rows": lines,
            "failed": failed,
            "cut_off": {},
            "completions": len(sequences),
            "prompt_tokens": sum(map(len, sequences)),
            "tokens": 0,
            "seconds": time.monotonic() - start_time,
        }

    def _tokenize_row(self, file: int, raw: RawRow) -> tuple[dict[str, Any], list[list[int]] | RowProblem]:
        """Returns the parsed row, and the tokens of each completion or the problem with the row."""
        row: JsonValue = {}
        try:
            if raw.text is None:
                raise RowProblem(raw.problem)
            row = load_json(raw.text)
            if isinstance(row, dict):  # without the results of an earlier call
                row = {key: value for key, value in row.items() if key not in ("score", "scores")}
                failed = {"error", "error_kind"} <= row.keys() and row.get("completion", "") is not None
                row = {key: value for key, value in row.items() if not (failed and key in ("error", "error_kind"))}
            completions = _parse_row(raw, self._files[file], self._role_map)
            model = self._load_model()
            sequences = [model.encode(completion, file) for completion in completions]
            if (length := max(map(len, sequences), default=0)) > model.max_seq_len:
                raise RowProblem(f"has {length} tokens, more than max_seq_len={model.max_seq_len}.")
            assert isinstance(row, dict)  # other rows cannot be parsed
            return row, sequences
        except Exception as error:
            if not isinstance(row, dict):
                row = {}
            return row, as_row_problem(error)


def _parse_row(raw: RawRow, file: SourceFile, role_map: Mapping[str, str]) -> list[ParsedRow]:
    return _parse_answered_row(raw, file) or parse_completions(raw, file, role_map)


def _parse_answered_row(raw: RawRow, file: SourceFile) -> list[ParsedRow]:
    """Like `_parse_generated_row`, but a dataset with answers next to its prompts gets its `columns` and checks."""
    row = load_row(raw.text or "", plain=file.options.plain)
    if not isinstance(row, dict) or not {"messages", "prompt"} & row.keys():
        return []
    if "completion" in row or "completions" in row:  # raylm generate has checked its other columns
        return _parse_generated_row(row)
    ignored = tuple(row.keys() - _ANSWERED_COLUMNS)
    chats = [replace(chat, ignored_columns=ignored) for chat in _parse_generated_row(rename_columns(row, file.columns))]
    if chats:
        file.check_late_content(chats[0], row)
    return chats


def _list_completions(row: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the completions in a row of `raylm generate`, or in the column `answer` or `answers` of a dataset.

    Returns none for a prompt-completion dataset, which also has the column `completion`, but is parsed as in training.
    """
    if "completion" in row and ("finish_reason" in row or "error_kind" in row):
        return [row]
    completions = row.get("completions")
    if isinstance(completions, list) and all(isinstance(item, dict) and "completion" in item for item in completions):
        return completions
    answers = [row] if "answer" in row else parse_container(row.get("answers") or [])
    listed = answers if isinstance(answers, list) else [answers]
    lines = [answer if isinstance(answer, dict) else {"answer": answer} for answer in listed]
    return [
        {**line, "completion": None if line.get("answer") is None else format_as_text(line["answer"])} for line in lines
    ]


def _parse_generated_row(row: Any) -> list[ParsedRow]:
    """Returns a conversation for each completion in a row of `raylm generate`, without thinking; none for other
    rows."""
    if not isinstance(row, dict) or not {"messages", "prompt"} & row.keys():
        return []
    texts = [get_final_answer(completion) for completion in _list_completions(row)]
    if not texts:
        return []
    if None in texts:
        raise RowProblem(f"has no completion: {row.get('error', 'no reason given')}")
    prompt = row["messages"] if "messages" in row else row["prompt"]
    history = parse_messages([{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt, {})
    chats = [build_conversation([*history, {"role": "assistant", "content": text or ""}], row) for text in texts]
    return [ParsedRow("conversation", chat, has_text_prompt=isinstance(prompt, str)) for chat in chats]
