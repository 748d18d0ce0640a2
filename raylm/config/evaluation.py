"""Configuration for `raylm evaluate` and its tasks."""

from typing import Annotated, Literal, Self

from pydantic import BeforeValidator, Field, model_validator

from raylm.config.base import BaseConfig, LocalPath, Location, Mark
from raylm.config.data import (
    SHEET_CHOICES,
    ColumnNames,
    Encoding,
    EvalSourceConfig,
    EvalSources,
    SheetChoices,
    wrap_path_in_section,
)
from raylm.config.inference import BatchSamplingConfig, InferenceConfig
from raylm.config.rollout import RewardSources
from raylm.storage.urls import is_server_url

HARNESS = "lm_eval:"
"""Name prefix for lm-evaluation-harness tasks."""
WHOLE_ANSWER = r"(?s)\S.*\S|\S"
MetricName = Literal[
    "accuracy",
    "loss",
    "perplexity",
    "loss_per_byte",
    "loss_per_completion",
    "reward",
    "exact_match",
    "precision",
    "recall",
    "f1",
    "parses",
    "field_accuracy",
    "right_tool",
    "argument_accuracy",
    "missed_calls",
    "unwanted_calls",
    "invalid_calls",
    "chrf",
    "bleu",
    "rouge_l",
    "finished",
    "win_rate",
]
Margins = dict[str, Annotated[float, Field(ge=0, allow_inf_nan=False)]]
OPEN_ANSWER_METRICS = ("chrf", "bleu", "rouge_l", "finished")
"""Metrics that need the whole answer, even if it's far longer than the reference."""
ANSWER_METRICS = ("exact_match", "precision", "recall", "f1", "parses", "field_accuracy", *OPEN_ANSWER_METRICS)
"""Metrics for which the model generates an answer to each row of a dataset."""
CALL_METRICS = ("right_tool", "argument_accuracy", "missed_calls", "unwanted_calls", "invalid_calls")
"""Metrics for rows that offer tools."""


class TaskConfig(BaseConfig):
    """An evaluation task: where to find its rows and how to turn each one into a question.

    `prompt` and `completion` are Jinja templates, `choices` and `answer` are Jinja expressions. Their variables are the
    keys of the row.
    """

    data: Annotated[EvalSourceConfig, BeforeValidator(wrap_path_in_section)]
    """File, URL or Hub dataset. `lm_eval:NAME` uses an lm-evaluation-harness task's prompts, choices and answers."""
    prompt: str = ""
    """The question. Include {{ choice }} if the choices go in the middle of the text."""
    choices: str | None = None
    """Expression for the list of possible answers, such as `options` or `['no', 'yes']`. If there is only one, the
    answer counts as correct if each of its tokens is the most likely one. Without choices, the model generates a
    completion.
    """
    completion: str = " {{ choice }}"
    """Text after the prompt, whose log-likelihood is compared across choices."""
    answer: str = "0"
    """Expression for the zero-based index of the correct choice, or for the answer text if there are no choices."""
    per_character: bool = False
    """Rank choices by log-likelihood per character, so that long answers aren't penalized."""
    chat: bool = False
    """Ask in the model's chat format: the prompt is a user message, and the choice is the assistant turn after it."""
    pattern: str = WHOLE_ANSWER
    """Regular expression that extracts the answer; the last match wins. Default: the whole completion."""
    max_tokens: int | None = Field(default=None, ge=1)
    """Maximum tokens per completion, unless the command sets `max_tokens` or a model needs more to think."""
    stop: tuple[str, ...] = ()
    """Strings that end an answer. Default: turn labels such as `Question:`, and the chat template's."""
    rewards: RewardSources = ()
    """Reward functions or reward models that score the completion, instead of `answer`."""
    num_fewshot: int | None = Field(default=None, ge=0)
    """Number of few-shot examples for an lm-evaluation-harness task. Default: the task's own."""

    @model_validator(mode="after")
    def check_prompt(self) -> Self:
        if not self.prompt and not self.data.path.startswith(HARNESS):
            raise ValueError("set prompt")
        return self


class TaskFile(BaseConfig):
    """A YAML file of tasks. `suites` maps group names to their tasks."""

    tasks: dict[str, TaskConfig]
    suites: dict[str, tuple[str, ...]] = {}

    @model_validator(mode="after")
    def check_data(self) -> Self:
        for name, task in self.tasks.items():
            task.data.refuse("format", "columns", "weight", "name", reason=f"in the data of the task {name}")
            if task.data.path.startswith(HARNESS):
                reason = f"on {task.data.path}, which loads its own data"
                task.data.refuse("config", "split", "revision", "sheet", "encoding", "image_folder", reason=reason)
                task.data.refuse(*SHEET_CHOICES, reason=reason)
        return self


class PeriodicEvaluationConfig(BaseConfig):
    """Multiple-choice tasks to run during training, whenever the loss on `data.eval` is measured. Results are logged as
    `eval/TASK/accuracy`."""

    tasks: Annotated[tuple[LocalPath, ...], Mark.YAML] = Field(min_length=1)
    """Task names, or YAML files that define your own tasks (docs/evaluation.md)."""
    task_data: Annotated[LocalPath | None, Mark.PATH] = None
    """Folder containing the tasks' data. Default: download it from the Hugging Face Hub."""
    max_rows: int | None = Field(default=100, ge=1)
    """Maximum number of questions per task."""


class JudgeConfig(BatchSamplingConfig, InferenceConfig):
    """An LLM judge, which has its own model and sampling settings."""

    MAIN_SETTING = "model"

    criteria: str = "Judge whether it is correct, helpful and clear, not its length."
    """Tells the judge what makes an answer better."""


class MistakesConfig(BaseConfig):
    """A file of training data made from the new model's wrong answers."""

    MAIN_SETTING = "output"

    output: Location
    """Path or URI of a new `.jsonl` file."""
    pairs: bool = False
    """Write preference pairs for DPO, instead of rows that end with the right answer. Empty answers and calls that
    don't parse make no pair."""


class ComparisonConfig(BaseConfig):
    """The settings of `EvaluateConfig` that also apply to saved results."""

    metrics: tuple[MetricName, ...] = ()
    """Metrics to report."""
    margin: Margins = {}
    """The largest acceptable drop in a metric."""


class EvaluateConfig(SheetChoices, BatchSamplingConfig, InferenceConfig):
    """Configuration for `raylm evaluate`.

    Example:
        config = raylm.EvaluateConfig(model="runs/mine", tasks=("arc_easy",), max_rows=200)
    """

    HINTS = {
        **BatchSamplingConfig.HINTS,
        "limit": "Did you mean max_rows?",
        "overwrite": "Remove it: an evaluation never replaces results.",
    }

    against: Annotated[Location, Field(min_length=1)] | None = "auto"
    """Model to compare with on the same questions, or null for none. `auto` is the model that a run started from. It
    gets all of `model`'s settings except `adapter` and `revision`."""
    tasks: tuple[LocalPath, ...] = ()
    """Built-in tasks (listed in docs/evaluation.md), YAML files that define your own, or lm-evaluation-harness tasks
    such as `lm_eval:mmlu`."""
    suite: Literal["lmflow"] | None = None
    """Adds a group of tasks. `lmflow` is the LMFlow Benchmark (docs/from-lmflow.md#evaluation)."""
    task_data: LocalPath | None = None
    """Folder containing the tasks' data. Default: download it from the Hugging Face Hub."""
    columns: ColumnNames = {}
    """Column mapping for every dataset in `data`, as in `columns.prompt=NAME`."""
    encoding: Encoding = None
    """Encoding of the files in `data` that aren't Unicode, as in `encoding=cp1252`."""
    data: EvalSources = ()
    """Test sets with conversations, text or preference pairs. A file with a run's training columns gets the run's
    column mapping. For a run with no tasks, defaults to its `data.eval` or held-out rows, with its data settings."""
    sample_completions: int = Field(default=10, ge=0)
    """Number of short sample completions to generate for the report, for each dataset that only gets a loss."""
    rewards: RewardSources = ()
    """Reward functions (`file.py:name`) or reward models. If set, the model generates completions for `data` and is
    scored by mean reward and any `metrics`, instead of loss. In Python, you can pass the functions directly."""
    judge: JudgeConfig | None = None
    """A model or a server's URL that picks the better of the two models' answers to `data`, as in `judge=MODEL`. The
    result is `win_rate` instead of the loss."""
    system: str | None = None
    """System prompt for conversations and chat tasks that don't have one, applied to both models. Default: the
    `data.system` exported with `model`. For a server, that's only known for losses and multiple-choice tasks."""
    metrics: tuple[MetricName, ...] = ()
    """Metrics to report (docs/evaluation.md#scoring-answers). `loss` is in nats per token. Default: accuracy for tasks
    and preference pairs, and loss and perplexity for other datasets. If the references are labels, JSON objects or
    lists, answers are scored too. Tool calls are always scored."""
    margin: Margins = {}
    """The largest acceptable drop in a metric, as in `margin.exact_match=0.05` for five points. Used by
    `--fail-if worse` (docs/evaluation.md#stopping-a-bad-deployment)."""
    mistakes: MistakesConfig | None = None
    """Saves the questions that `model` gets wrong as training data, as in `mistakes=mistakes.jsonl`. A run that's
    trained on them gets no verdict on the same `data`."""
    find_near_duplicates: bool = True
    """When evaluating a run, reread its training data to report near duplicates and keep training rows out of
    comparisons."""
    max_rows: int | None = Field(default=None, ge=1)
    """Maximum rows per task or dataset, sampled evenly across the file."""
    output: Location = "runs/evals"
    """Folder or URI for the reports and each model's results. A run in a bucket has its own default
    (docs/evaluation.md)."""
    resume: bool = False
    """Reuse the saved answers and judgments from servers. Only set it if their models haven't changed since."""
    role_map: dict[str, str] = {}
    """Maps role names in the data to system, user, assistant or tool."""
    plain_values: bool = False
    """Read the values in `data` without their presentation; see `data.plain_values`. A run's own validation set is
    read as it was in training."""
    loss_on: Literal["assistant", "last_assistant", "all"] = "assistant"
    """Which tokens count toward a conversation's loss; see `data.loss_on`."""
    allow_special_tokens: bool = False
    """When computing losses, tokenize special tokens in messages as control tokens; see `data.allow_special_tokens`."""
    max_model_len: Annotated[int, Field(ge=8)] | None = None
    """Maximum tokens per row. Longer plain text is scored in chunks; other long rows are skipped and counted. Default:
    the model's or server's limit."""
    against_api_key_env: str | None = None
    """Environment variable with the API key for `against`. Default: `api_key_env`, if there's only one server."""
    tokenizer: Annotated[Location, Field(min_length=1)] | None = None
    """Run directory, folder or Hub ID with the tokenizer and chat template of a served model or adapter, for losses and
    tasks with choices. The weights aren't needed. Default: the path or Hub ID that the server has loaded."""

    @model_validator(mode="after")
    def check_tasks(self) -> Self:
        if self.rewards and not self.data and (self.tasks or self.suite):
            raise ValueError("rewards need a dataset to generate completions for. Set data")
        if self.judge and not self.data and (self.tasks or self.suite):
            raise ValueError("a judge needs a dataset whose answers it can compare. Set data")
        return self

    @model_validator(mode="after")
    def check_rope(self) -> Self:
        if self.rope and self.rope.type == "dynamic":  # Transformers keeps the frequencies of the longest row so far
            raise ValueError("rope.type=dynamic would make a row's score depend on other rows. Use yarn or ntk instead")
        return self

    def for_model(self, planned: InferenceConfig) -> Self:
        """Returns the settings for scoring one model, without the others' URLs, which may hold secrets."""
        return self.replace({**dict(planned), "against": None, "judge": None})

    @property
    def has_server(self) -> bool:
        """Whether either model is a server's URL."""
        return self.is_server or is_server_url(self.against or "")

    @property
    def scores_answers(self) -> bool:
        """Whether generated answers are compared with the references in `data`."""
        return any(name in ANSWER_METRICS for name in self.metrics)

    @property
    def scores_rows(self) -> bool:
        """Whether the text in `data` is itself scored, for a loss or a preference."""
        is_default = not self.metrics and not self.judge
        has_row_metric = is_default or not {*ANSWER_METRICS, *CALL_METRICS, "win_rate"}.issuperset(self.metrics)
        return bool(self.data) and not self.rewards and has_row_metric
