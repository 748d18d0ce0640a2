"""Reads an evaluation's tasks and datasets before any model is loaded."""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from raylm.config.data import DataConfig, EvalSourceConfig
from raylm.config.evaluation import CALL_METRICS, OPEN_ANSWER_METRICS, EvaluateConfig, TaskConfig
from raylm.config.objective import LABELED, PAIRS, PROMPTS, SUPERVISED
from raylm.config.rollout import RewardSources, RolloutConfig
from raylm.data.dataset import FileDataset, Use, open_dataset
from raylm.data.detection.choices import check_choices
from raylm.data.detection.resolve import SourceFile
from raylm.data.detection.rows import FileRow
from raylm.data.duplicates.texts import read_row_text
from raylm.data.files.readers import format_position
from raylm.data.formats.hashes import SplitHashes, hash_row
from raylm.data.problems import BARE_ROWS, ERROR_REASONS, UnusedContent
from raylm.data.prompts import NO_REWARDS, PromptUse, check_prompt_columns, is_trained_bare
from raylm.data.schema import MESSAGE_LISTS
from raylm.data.templates.resolve import AUTO, PLAIN, applies_to_text2text
from raylm.data.tokenization.source import TokenizerSource
from raylm.engines.tool_parsers import lacks_chat_template, read_own_template
from raylm.errors import ConfigError, DataError
from raylm.evaluation.comparison.gate import check_margins
from raylm.evaluation.comparison.statistics import METRICS, check_metrics
from raylm.evaluation.kinds.base import Kind
from raylm.evaluation.kinds.calls import Calls
from raylm.evaluation.kinds.detection import detect_kind
from raylm.evaluation.kinds.labels import Labels
from raylm.evaluation.kinds.text import Text
from raylm.evaluation.questions.groups import group_rows
from raylm.evaluation.questions.harness import read_task
from raylm.evaluation.questions.references import join_references, mark_common_reference
from raylm.evaluation.questions.tasks import (
    DATASET_PROMPT,
    Question,
    SourceRow,
    build_dataset_questions,
    digest_images,
    digest_rows,
    load_tasks,
    read_source_rows,
    spread_rows,
)
from raylm.evaluation.questions.turns import follows_result, split_turns
from raylm.evaluation.results import AFTER_RESULTS, ANSWERED, JUDGED, TOOL_TURNS, RowResult
from raylm.models.tokenizer import load_tokenizer
from raylm.runs.resolve import resolve_models
from raylm.storage.absolute_paths import make_path_absolute
from raylm.storage.filesystem import format_path
from raylm.utils.keys import compute_key

logger = logging.getLogger(__name__)

_LABEL_SAMPLE_ROWS = 500
"""Enough rows to recognize their kind, and to tell whether a model guesses them."""


@dataclass(frozen=True, slots=True, eq=False)
class Job:
    """A task or dataset to evaluate.

    Attributes:
        rows: A Question for each row of a task, or a SourceRow for each row of a dataset.
        task: None for a dataset whose own text is scored.
        source_rows: The rows of a dataset, whose `file` is an index into `files`. Empty for a task.
        digests: Row id -> a digest of its content. Two results are compared only if they have the same one.
        groups: Row id -> what its results say about other rows, such as its `group`.
        kind: What its references are.
        compares_answers: Whether a dataset's answers are compared with their references.
        has_short_answers: Whether only answers that equal their reference count, and `max_tokens` was set to fit them.
        offers_tools: Whether any of its dataset's rows does.
        version: A digest of all the rows in its files, even those that aren't evaluated.
    """

    name: str
    files: Sequence[SourceFile]
    rows: Sequence[Any]
    task: TaskConfig | None = None
    source_rows: Sequence[SourceRow] = ()
    digests: Mapping[int, str] = field(default_factory=dict)
    groups: Mapping[int, RowResult] = field(default_factory=dict)
    is_judged: bool = False
    kind: type[Kind] = Text
    compares_answers: bool = False
    has_short_answers: bool = False
    offers_tools: bool = False
    version: str = ""

    @property
    def ids(self) -> list[int]:
        """The id of each row."""
        return list(self.digests)

    @property
    def is_generative(self) -> bool:
        """Whether the model generates a completion instead of choosing an answer."""
        return self.task is not None and self.task.choices is None

    @property
    def image_digests(self) -> dict[int, tuple[str, ...]]:
        """Question id -> its images' hashes, if it has any. Requests only name the files, whose content can change."""
        questions = self.rows if self.task else ()
        return {question.id: question.image_digests for question in questions if question.image_digests}

    @property
    def has_pairs(self) -> bool:
        """Whether the rows are preference pairs to rank."""
        return self.task is None and self.rows[0].is_pair

    @property
    def metrics(self) -> Sequence[str]:
        """The metrics that its results will have."""
        if self.is_judged:
            return ["win_rate"]
        if self.kind is Calls:
            makes_call = {bool(question.final_calls) for question in self.rows}
            needs = {"argument_accuracy": True, "missed_calls": True, "unwanted_calls": False}
            return [name for name in Calls.default_metrics if name not in needs or needs[name] in makes_call]
        compared = ["exact_match", *self.kind.own_metrics, *OPEN_ANSWER_METRICS] if self.compares_answers else []
        if self.task and self.task.rewards:
            return ["reward", *compared]
        if self.is_generative:
            return compared or ["accuracy", *self.kind.own_metrics]
        losses = [name for name, metric in METRICS.items() if metric.value == "nats"]
        return ["accuracy", *losses] if self.task or self.has_pairs else losses

    @property
    def source(self) -> str:
        """A digest of where its rows and rewards come from, which tells it apart from other jobs with its name."""
        paths = [
            *(file.path for file in self.files),
            *(reward.path for reward in (self.task.rewards if self.task else ())),
        ]
        return compute_key([make_path_absolute(path) for path in paths])

    @property
    def location(self) -> str:
        """Where its rows come from, for people to read. It has no URL's secrets, and is empty for an lm-eval task."""
        paths = [format_path(make_path_absolute(file.path)) for file in self.files]
        return f"{paths[0]} and {len(paths) - 1:,} more" if len(paths) > 1 else "".join(paths)

    def count_longest_reference(self) -> int:
        """Returns the length in bytes of a generative job's longest reference, with any thinking."""
        return max(len(text.encode()) for row in self.rows for text in (row.choices[0], *row.other_references))

    def compute_scoring_key(self, config: EvaluateConfig) -> str:
        """Returns a digest of what the rows' log-likelihoods depend on, apart from the model."""
        if self.task:
            return compute_key(self.digests, config.tokenizer, self.task.chat, self.task.per_character)
        formats = [(self.files[row.file].format, row.raw.format) for row in self.source_rows]
        settings = {"tokenizer", "role_map", "plain_values", "loss_on", "allow_special_tokens"}
        sampled = [row.number for row in self.rows if row.is_sampled]
        return compute_key(self.digests, formats, sampled, config.model_dump(include=settings))


def list_dataset_files(jobs: Iterable[Job]) -> list[SourceFile]:
    """Returns the files that scored dataset rows refer to."""
    return [file for job in jobs if job.task is None for file in job.files]


def has_chat_task(jobs: Iterable[Job]) -> bool:
    """Returns whether a task needs the chat template."""
    return any(job.task and job.task.chat for job in jobs)


def read_task_jobs(config: EvaluateConfig) -> list[Job]:
    """Reads all tasks. Raises RaylmError for unknown tasks, missing files and rows that do not fit."""
    jobs = []
    for name, task in load_tasks(config.tasks, config.suite, config.task_data).items():
        task, files, questions = read_task(name, resolve_models(task), config.task_data, config.max_rows)
        kind = _detect_kind(questions) if task.choices is None else Text
        version = digest_rows(read_source_rows(files, None)) if files else ""
        jobs.append(Job(name, files, questions, task, kind=kind, version=version))
    return jobs


def read_dataset_jobs(
    config: EvaluateConfig, folder: str | None = None, model: str | None = None, *, has_loss: bool = True
) -> list[Job]:
    """Reads all datasets.

    Args:
        folder: The model's tokenizer. Without it, it's assumed to have a chat template.
        model: Its weights, or an adapter's base. Without them, it's assumed to accept images.
        has_loss: Whether the models can score text. If not, their answers are compared with references of any kind.

    Raises:
        RaylmError: For missing files and rows that do not fit.
    """
    jobs = []
    num_files = 0
    has_references = config.scores_rows or config.scores_answers or not set(CALL_METRICS).isdisjoint(config.metrics)
    has_only_prompts = bool(config.rewards) or not has_references
    wants_answers = bool(config.rewards or config.scores_answers or config.judge or config.mistakes) or not has_loss
    use = Use.PROMPTS if has_only_prompts else Use.EXAMPLES
    weights = TokenizerSource(model, model, config.revision) if model else None
    for source in config.data:
        dataset = open_dataset([source], use, "the data setting", config=_as_dataset(config, ()).config, model=weights)
        dataset.log_layouts()
        files = dataset.files
        if config.rewards and config.scores_answers:  # the rows are opened as prompts, but their answers count too
            check_choices(files, config.role_map, uses_answers=True)
        if has_only_prompts and not config.rewards:
            check_prompt_columns(files, config.role_map, NO_REWARDS)
        else:
            dataset.check_columns(PROMPTS if has_only_prompts else SUPERVISED)
        all_rows = read_source_rows(files, None)
        source_rows = spread_rows(all_rows, config.max_rows)
        if not has_only_prompts:
            _check_late_content(dataset, source_rows)
        first = None if config.rewards else _read_first_row(config, files, is_needed=not has_only_prompts)
        is_plain = _is_bare(first, config.template, folder)
        if is_plain and config.template not in (AUTO, PLAIN):
            logger.warning("%s: template isn't used, because %s", format_path(source.path), BARE_ROWS)
        is_pair = first is not None and first.row_kind == PAIRS
        answer_config = config.replace({"template": PLAIN}) if is_plain else config
        # A few rows from many classes share no references, so the rest of the file helps to decide.
        sample = spread_rows(all_rows, config.max_rows and max(config.max_rows, _LABEL_SAMPLE_ROWS))
        read_rows = list({row.number: row for row in (*sample, *source_rows)}.values())
        questions = list(_read_questions(answer_config, files, read_rows))
        with_tools = {question.id for question in questions if question.options["tools"]}
        decided = _list_decided_rows(config, questions)
        reply_rows = [row for row in source_rows if row.number not in decided]
        kind = Text if is_pair else _detect_kind(question for question in questions if question.id not in decided)
        own: list[Job] = []
        if wants_answers and reply_rows:
            own += _list_generative_jobs(answer_config, source, files, reply_rows, kind)
        elif kind is Labels or (kind is not Text and not config.metrics):  # a loss can't show that a model only guesses
            asked = spread_rows(reply_rows, _LABEL_SAMPLE_ROWS if config.metrics else None)
            ids = {question.id for question in questions if question.reference}
            if answerable := [row for row in asked if row.number in ids]:
                own += _list_generative_jobs(answer_config, source, files, answerable, kind)
        if wants_answers or not (is_pair and config.scores_rows):
            tool_rows = [row for row in source_rows if row.number in with_tools]
            own += _list_call_jobs(answer_config, source, files, tool_rows, len(all_rows))
        version = digest_rows(all_rows)
        jobs += [replace(job, offers_tools=bool(with_tools), version=version) for job in own]
        if not (config.scores_rows and has_loss):
            continue
        # The tokenizer of the rows knows the files of all datasets.
        rows = [replace(row, file=row.file + num_files, is_pair=is_pair) for row in source_rows]
        num_files += len(files)
        job = Job(
            source.metric_name, files, rows, source_rows=source_rows, offers_tools=bool(with_tools), version=version
        )
        has_answers = any(other.compares_answers and not (other.kind is Calls and reply_rows) for other in own)
        is_asked_for = config.metrics and not wants_answers
        position = len(jobs) - len(own) if is_asked_for else len(jobs)  # before the check for guessing, which wasn't
        jobs.insert(position, job if has_answers else _add_samples(answer_config, job))
    return jobs


def _list_decided_rows(config: EvaluateConfig, questions: Sequence[Question]) -> set[int]:
    """Returns the rows whose last turn only counts as a decision on tools, so that its wording isn't scored.

    A reward or a judge gets every row, a text metric every reply, and any other metric the replies to a tool's result.
    """
    asked = [question for question in questions if question.options["tools"]]
    makes_calls = any(message.get("tool_calls") for question in asked for message in question.conversation)
    if config.rewards or config.judge or not makes_calls:
        return set()
    if not set(OPEN_ANSWER_METRICS).isdisjoint(config.metrics):
        return {question.id for question in asked if question.final_calls}
    return {each.id for each in asked if each.final_calls or not (config.scores_answers and follows_result(each))}


def _list_call_jobs(
    config: EvaluateConfig, source: EvalSourceConfig, files: Sequence[SourceFile], rows: Sequence[SourceRow], total: int
) -> list[Job]:
    """Returns a job for the turns after a user's message, and one for those after a tool's result.

    Args:
        total: The dataset's number of rows. A row's first turn in a job has its id, and each further one adds this.
    """
    task = TaskConfig(data=source, prompt=DATASET_PROMPT, chat=True)
    groups = group_rows({row.number: _hash_scored_row(config, row, files[row.file])[1] for row in rows})
    turns = [list(split_turns(question)) for question in build_dataset_questions(config, files, rows)]
    jobs = []
    for ending, is_after_result in ((TOOL_TURNS, False), (AFTER_RESULTS, True)):
        questions = []
        sources = []
        marks: dict[int, RowResult] = {}
        for row, row_turns in zip(rows, turns, strict=True):
            for index, turn in enumerate(turn for turn in row_turns if follows_result(turn) == is_after_result):
                number = row.number + index * total
                questions.append(replace(turn, id=number))
                sources.append(replace(row, number=number))
                marks[number] = groups[row.number] | {"row": row.number}
        if questions:
            name = source.metric_name + ending
            jobs.append(Job(name, files, questions, task, sources, groups=marks, kind=Calls, compares_answers=True))
    return jobs


def _add_samples(config: EvaluateConfig, job: Job) -> Job:
    """Has a loss's job generate a few answers, and marks its most common reference, which they mustn't all repeat."""
    sampled = {row.number for row in spread_rows(job.rows, config.sample_completions) if config.sample_completions}
    rows = [replace(row, is_sampled=row.number in sampled) for row in job.rows]
    questions = () if job.has_pairs else _read_questions(config, job.files, job.source_rows)
    return replace(job, rows=rows, groups=mark_common_reference(questions))


def check_jobs(config: EvaluateConfig, jobs: Sequence[Job]) -> None:
    """Raises RaylmError for metrics and rewards that cannot be used, and for two jobs with the same name."""
    check_metrics(config.metrics, {metric for job in jobs for metric in job.metrics})
    defaults = {job.metrics[0] for job in jobs}
    if not config.metrics:
        defaults |= {name for job in jobs for name in job.kind.default_metrics if name in job.metrics}
    if "loss" in defaults and not config.metrics:
        defaults |= {"perplexity", "loss_per_byte"}  # the latter if the tokenizers turn out to differ
    check_margins(config.margin, {*config.metrics, *defaults})
    for job in jobs:
        if job.task and job.task.rewards:
            use = _check_task_rewards(job.task.rewards, job.rows[0].row, has_server=config.has_server)
            if job.task.data in config.data:  # the prompt of a declared task names its columns
                check_prompt_columns(job.files, config.role_map, use)
    names = [job.name for job in jobs]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError("data", f"two tasks or datasets are named {name}.", "Set a dataset's `name`.")


def add_digests(config: EvaluateConfig, job: Job, folders: Sequence[str | None]) -> Job:
    """Returns a job with its `digests` and `groups`.

    Args:
        folders: The models' tokenizer folders. A pretokenized row is identified by the tokens that its ids stand for.

    Raises:
        DataError: They differ between the models.
    """
    if job.task and not job.groups:
        job = replace(job, groups={question.id: {"group": question.group} for question in job.rows})
    if not job.source_rows:
        return replace(job, digests={question.id: question.digest for question in job.rows})
    digests: dict[int, str] = {}
    hashes = {}
    image_digests = job.image_digests
    vocabularies: list[dict[str, str]] = []
    for row in job.source_rows:
        file = job.files[row.file]
        text = read_row_text(row.raw, file, {})
        readings = set()
        if text and text.is_tokens:
            vocabularies = vocabularies or [_load_vocabulary(config, folder) for folder in folders if folder]
            ids = f"{text.prompt} {text.completion}".split()
            readings = {tuple(map(vocabulary.get, ids)) for vocabulary in vocabularies}
        if len(readings) > 1:
            raise DataError(
                format_position(file.path, row.raw.index, row.raw.line),
                "is pretokenized, and the two models' tokenizers read its ids as different text.",
                "Set data to a file that has the rows as text, or compare models that share a tokenizer.",
            )
        columns = {**file.columns, **{key: name for name, key in file.aliases.items()}}
        images = image_digests.get(row.number, ())
        if not job.task:
            images, hashes[row.number] = _hash_scored_row(config, row, file)
        earlier = [digests[row.number]] if row.number in digests else []  # another reference for the same prompt
        digests[row.number] = compute_key(row.raw.text, columns, *readings, *images, *earlier)
    groups = {row: group | job.groups.get(row, {}) for row, group in group_rows(hashes).items()}
    return replace(job, digests=digests, groups=groups or job.groups)


def _hash_scored_row(config: EvaluateConfig, row: SourceRow, file: SourceFile) -> tuple[tuple[str, ...], SplitHashes]:
    """Returns the digests of a row's images, and its hashes."""
    with suppress(Exception):  # whatever is wrong with the row becomes its result when it's scored
        parsed = _as_dataset(config, [file]).parse(0, row.raw)
        messages = (
            [message for key in MESSAGE_LISTS for message in parsed.fields.get(key, ())] if parsed.has_images else []
        )
        images = digest_images(messages, file.path)
        return images, hash_row(parsed, images)
    return (), SplitHashes(row.number, (row.number,))


def _check_task_rewards(rewards: RewardSources, row: str, *, has_server: bool) -> PromptUse:
    """Validates a task's rewards and returns the columns they receive.

    Args:
        row: Arguments of the reward functions for one question, as in `Question.row`.
        has_server: Whether a server generates the completions.

    Raises:
        ConfigError: A function can't be loaded or needs unavailable arguments.
        ModelError: A model isn't a reward model.
    """
    from raylm.rollouts.checks import check_reward_arguments, check_rewards, find_prompt_use

    rollout_config = RolloutConfig(rewards=rewards)
    unavailable = {"trainer_state": "it exists only during training"}
    if has_server:
        unavailable["completion_ids"] = "a server returns no token ids"
    try:
        check_rewards(rollout_config)
        check_reward_arguments(rollout_config, row, unavailable)
    except ConfigError as error:
        raise ConfigError("rewards", error.problem, error.remedy) from None
    return find_prompt_use(rollout_config)


def list_bare_datasets(config: EvaluateConfig, jobs: Iterable[Job], template: str, folder: str | None) -> set[Job]:
    """Returns the datasets of text pairs that a template doesn't apply to, given the model's tokenizer folder."""
    rows = {job: _read_first_row(config, job.files, is_needed=False) for job in jobs if job.source_rows}
    return {job for job, row in rows.items() if _is_bare(row, template, folder)}


def _is_bare(first: FileRow | None, template: str, folder: str | None) -> bool:
    if first is None or first.row is None:
        return False
    has_template = template != AUTO or folder is None or not lacks_chat_template(folder, {})
    wraps_text2text = applies_to_text2text(template, read_own_template(folder) if folder else "")
    return is_trained_bare(first.row, has_template=has_template, wraps_text2text=wraps_text2text)


def _check_late_content(dataset: FileDataset, rows: Sequence[SourceRow]) -> None:
    """Raises DataError for content that the check of the first rows couldn't see."""
    for row in rows:
        try:
            dataset.parse(row.file, row.raw)
        except UnusedContent as error:
            where = format_position(dataset.files[row.file].path, row.raw.index, row.raw.line)
            raise DataError(where, error.problem, error.remedy) from None
        except Exception:  # any other problem becomes the row's result
            continue


def _read_first_row(config: EvaluateConfig, files: Sequence[SourceFile], *, is_needed: bool) -> FileRow | None:
    """Returns the first usable row, which decides how a dataset is scored.

    Raises:
        DataError: It `is_needed`, but it's a labeled completion, or there are only malformed rows.
    """
    rows = _as_dataset(config, files).read_first_rows()
    first = next((row for row in rows if row.row), None)
    malformed = next((row for row in rows if row.reason in ERROR_REASONS), None)
    if is_needed and malformed and not first:
        raise DataError(malformed.where, malformed.problem)
    if is_needed and first and first.row_kind == LABELED:
        remedy = "Set data to preference pairs or conversations."
        raise DataError(first.where, "is a labeled completion, which can't be scored.", remedy)
    return first


def _as_dataset(config: EvaluateConfig, files: Sequence[SourceFile]) -> FileDataset:
    data_config = DataConfig(train=config.data, role_map=config.role_map, plain_values=config.plain_values)
    return FileDataset(tuple(files), data_config)


def _detect_kind(questions: Iterable[Question]) -> type[Kind]:
    asked = list(questions)
    kind = detect_kind([(question.group, question.reference) for question in asked])
    has_alternatives = any(question.other_references for question in asked)  # a row has only one label
    return Text if kind is Labels and has_alternatives else kind


def _read_questions(
    config: EvaluateConfig, files: Sequence[SourceFile], rows: Sequence[SourceRow]
) -> Iterator[Question]:
    for row in rows:
        with suppress(DataError):  # the row's own job reports its problem
            yield from build_dataset_questions(config, files, [row], reads_images=False)


def _list_generative_jobs(
    config: EvaluateConfig,
    source: EvalSourceConfig,
    files: Sequence[SourceFile],
    rows: Sequence[SourceRow],
    kind: type[Kind],
) -> list[Job]:
    task = TaskConfig(data=source, prompt=DATASET_PROMPT, chat=config.template != PLAIN, rewards=config.rewards)
    questions = build_dataset_questions(config, files, rows)
    job = Job(source.metric_name, files, questions, task, rows, kind=kind)
    jobs = [replace(job, name=job.name + JUDGED, is_judged=True)] if config.judge else []
    if config.rewards and not config.scores_answers:
        return [*jobs, job]
    if config.judge and not config.scores_answers:
        return jobs
    if not any(question.choices[0] for question in questions):
        remedy = "Add them, or remove metrics." if config.metrics else "Add them, or set rewards or a judge."
        raise DataError(job.name, "has no answers to compare with.", remedy)
    if kind is Text:  # a reward function gets each row's own columns, so it needs them all
        questions, rows = join_references(questions, rows, keeps_rows=bool(config.rewards))
    name = job.name if config.rewards else job.name + ANSWERED
    return [*jobs, replace(job, name=name, rows=questions, source_rows=rows, compares_answers=True)]


def _load_vocabulary(config: EvaluateConfig, folder: str) -> dict[str, str]:
    """Returns the token for each id, which is written as in `RowText`."""
    tokenizer = load_tokenizer(folder, trust_remote_code=config.trust_remote_code)
    return {str(token_id): token for token, token_id in tokenizer.get_vocab().items()}
