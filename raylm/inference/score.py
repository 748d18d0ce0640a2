"""`raylm score`: adds reward model scores to a dataset's rows.

The forward pass is the same as in training: packed sequences without padding, with the score at the last token. The
models run in Ray Data actors. Each scored batch is appended to a log, so a killed call can resume (result_log.py).
"""

import logging
import math
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pydantic import JsonValue

from raylm.cluster.connection import connect_to_ray
from raylm.cluster.placement import list_nodes, plan_replica_gpus
from raylm.config.data import DataConfig
from raylm.config.score import ScoreConfig
from raylm.config.shared import ModelConfig
from raylm.data.formats.parse import ParsedRow
from raylm.data.formats.preference_pairs import split_completions
from raylm.data.schema import RowProblem, as_row_problem, build_conversation, load_json, parse_messages
from raylm.data.sources.readers import RawRow
from raylm.data.sources.resolve import SourceFile, list_files
from raylm.data.sources.rows import parse_text
from raylm.data.templates.reasoning import get_final_answer
from raylm.data.templates.resolve import warn_about_unknown_variables
from raylm.data.tokenization.encoder import TokenSequence
from raylm.errors import ModelError
from raylm.inference.batches import (
    READ_CPUS,
    RowBatch,
    decode_batches,
    encode_batches,
    iterate_results,
    make_stopped_batch,
    read_unfinished_batches,
)
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.output import check_output, read_output_dataset
from raylm.inference.progress import ProgressLogger
from raylm.inference.result_log import ResultBatch, ResultLog
from raylm.models.files.folder import resolve_model_folder
from raylm.runs.resolve import resolve_models
from raylm.storage.absolute_paths import make_yaml_absolute
from raylm.utils.cores import count_cores
from raylm.utils.display import ReadableResult

if TYPE_CHECKING:
    import ray.data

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

    def to_dataset(self) -> "ray.data.Dataset":
        """Returns `output` as a lazy Dataset, in input order. Connects to Ray if necessary."""
        return read_output_dataset(self.output)


def check_scoring(config: ScoreConfig) -> None:
    """Raises RaylmError for an invalid output, file or model. Reads no rows."""
    check_output(config.output)
    list_files(config.data, "the data setting", for_training=False)
    _check_model(resolve_models(config))


def run_scoring(config: ScoreConfig) -> ScoreResult:
    """Scores all rows. Raises RaylmError, before loading a model where possible."""
    check_output(config.output)
    files = list_files(config.data, "the data setting", for_training=False, by_line=True)
    config = resolve_models(config)
    folder = resolve_model_folder(config.model)
    max_seq_len = _check_model(config)
    with ResultLog(
        config.output, fingerprint_inference(config, [folder], files), overwrite=config.overwrite
    ) as result_log:
        totals = result_log.totals
        file_numbers = range(len(files))
        resumed = totals.rows
        if not result_log.is_finished:
            if result_log.list_unfinished_files(file_numbers):
                _score_all(config, folder, max_seq_len, files, result_log)
            result_log.finish(file_numbers)
    return ScoreResult(config.output, totals.rows, totals.completions, totals.failed, resumed)


def _check_model(config: ScoreConfig) -> int:
    """Returns the maximum length of a conversation in tokens. Raises ModelError if the model has no score head."""
    from raylm.models.rope import get_max_positions
    from raylm.objectives.load import check_model_use
    from raylm.objectives.roles import MAX_FORWARD_TOKENS, make_command_model_use

    model_config = ModelConfig(path=config.model, revision=config.revision, trust_remote_code=config.trust_remote_code)
    hf_config = check_model_use(make_command_model_use(model_config, config.max_seq_len, scores=True))
    return config.max_seq_len or get_max_positions(hf_config) or MAX_FORWARD_TOKENS


def _score_all(
    config: ScoreConfig, folder: str, max_seq_len: int, files: Sequence[SourceFile], result_log: ResultLog
) -> None:
    totals = result_log.totals
    progress = ProgressLogger(None, rows=totals.rows, tokens=totals.prompt_tokens)
    config = config.model_copy(update={"template": make_yaml_absolute(config.template)})
    cpus = max(count_cores(), config.num_replicas * config.num_cpus + 1)
    with connect_to_ray(config.cluster_address, num_cpus=cpus) as ray:
        placement = config.placement
        use_gpu = plan_replica_gpus(
            placement,
            list_nodes(),
            noun="replica",
            count=config.num_replicas,
            cpus=config.num_cpus,
            gpus=1,
            use_gpu=config.use_gpu,
        )
        dataset = read_unfinished_batches(
            files, result_log, batch_size=config.batch_size, max_rows=config.max_rows
        ).map_batches(
            ScoreStage,
            fn_constructor_args=(config, folder, max_seq_len, list(files), use_gpu),
            batch_size=1,
            batch_format="pyarrow",
            compute=ray.data.ActorPoolStrategy(size=config.num_replicas),
            num_cpus=config.num_cpus - READ_CPUS,
            num_gpus=int(use_gpu),
            **placement.to_options(),
        )
        for batch in iterate_results(dataset):
            result_log.add(batch)
            if batch["rows"]:
                progress.update(totals.rows, totals.prompt_tokens, sum(totals.failed.values()), batch["seconds"])


class ScoreStage:
    """Scores batches of rows in a Ray Data actor."""

    def __init__(
        self, config: ScoreConfig, folder: str, max_seq_len: int, files: Sequence[SourceFile], use_gpu: bool
    ) -> None:
        import torch

        from raylm.data.tokenization.source import TokenizerSource, build_row_tokenizer
        from raylm.objectives.reward_scoring import BoundedEncoder, RewardModel
        from raylm.objectives.roles import make_command_model_use

        if not use_gpu:
            torch.set_num_threads(config.num_cpus)
        source = TokenizerSource(folder, config.model, config.revision, config.trust_remote_code)
        tokenizer = source.load()
        warn_about_unknown_variables(config.template, tokenizer, source.name, config.chat_template_kwargs)
        data_config = DataConfig(
            train=config.data,
            template=config.template,
            chat_template_kwargs=config.chat_template_kwargs,
            role_map=config.role_map,
        )
        self._files = files
        self._role_map = config.role_map
        self._row_tokenizer = build_row_tokenizer(
            files, data_config, source, tokenizer, text_only=True, allow_fallback=False
        )
        self._encoder = BoundedEncoder(tokenizer, max_seq_len)
        model_config = ModelConfig(path=folder, revision=config.revision, trust_remote_code=config.trust_remote_code)
        use = make_command_model_use(model_config, config.max_seq_len, scores=True)
        # Loads on first use, because Ray keeps only the text of an error in a constructor.
        self._load_model = cache(lambda: RewardModel(use, torch.device("cuda" if use_gpu else "cpu"), config.precision))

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
                failed[completions.reason] += 1
                lines.append({**row, "error": str(completions), "error_kind": completions.reason})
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
            "completions": len(sequences),
            "prompt_tokens": sum(len(tokens.input_ids) for tokens in sequences),
            "tokens": 0,
            "seconds": time.monotonic() - start_time,
        }

    def _tokenize_row(self, file: int, raw: RawRow) -> tuple[dict[str, Any], list[TokenSequence] | RowProblem]:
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
            completions = _parse_generated_row(row) or split_completions(
                parse_text(raw.text, raw.format, self._files[file], self._role_map)
            )
            sequences = []
            for completion in map(self._row_tokenizer.renderer.convert_text_pair, completions):
                (tokens,) = self._encoder.encode([self._row_tokenizer.renderer.render(completion, file).sequences[-1]])
                if isinstance(tokens, RowProblem):
                    raise tokens
                sequences.append(tokens)
            assert isinstance(row, dict)  # other rows cannot be parsed
            return row, sequences
        except Exception as error:
            if not isinstance(row, dict):
                row = {}
            return row, as_row_problem(error)


def _list_completions(row: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the completions in a row of `raylm generate`, or in the column `answer` or `answers` of a dataset.

    Returns none for a prompt-completion dataset, which also has the column `completion`, but is parsed as in training.
    """
    if "completion" in row and ("finish_reason" in row or "error_kind" in row):
        return [row]
    completions = row.get("completions")
    if isinstance(completions, list) and all(isinstance(item, dict) and "completion" in item for item in completions):
        return completions
    answers = [row] if "answer" in row else row.get("answers", ())
    return [
        {**answer, "completion": answer.get("answer")} if isinstance(answer, dict) else {"completion": answer}
        for answer in answers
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
    return [
        ParsedRow("conversation", build_conversation([*history, {"role": "assistant", "content": text or ""}], row))
        for text in texts
    ]
