"""Configuration of `raylm evaluate`, and declarations of its tasks."""

from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, model_validator

from raylm.config.base import BaseConfig, LocalPath, Location
from raylm.config.data import EvalSourceConfig, EvalSources, wrap_in_list, wrap_path_in_section
from raylm.config.placement import ActorPlacementConfig
from raylm.config.rollout import RewardSources

HARNESS = "lm_eval:"
"""Prefix of the names of tasks from lm-evaluation-harness."""
MetricName = Literal["accuracy", "nll", "perplexity", "nll_per_byte", "nll_per_completion", "reward"]


class TaskConfig(BaseConfig):
    """Declaration of a task: where its rows are, and how each becomes a question.

    `prompt` and `completion` are Jinja templates, `choices` and `answer` are Jinja expressions. Their variables are the
    keys of the row.
    """

    data: Annotated[EvalSourceConfig, BeforeValidator(wrap_path_in_section)]
    """File, URL or hub dataset with the rows. `lm_eval:NAME`: a task of lm-evaluation-harness, with its prompts,
    choices and answers."""
    prompt: str = ""
    """Text of the question. It can contain {{ choice }} if the choices are in the middle of the text."""
    choices: str | None = None
    """Expression for the list of possible answers, such as `options` or `['no', 'yes']`. If there is only one, the
    answer counts as correct if each of its tokens is the most likely one. Without choices, the model generates a
    completion.
    """
    completion: str = " {{ choice }}"
    """Text that follows the prompt, and whose log-likelihood is compared."""
    answer: str = "0"
    """Expression for the position of the correct choice, from 0. Without choices: for the text of the correct answer.
    """
    per_character: bool = False
    """Choose the answer with the highest log-likelihood per character instead of the highest one. Long answers then
    have no disadvantage."""
    chat: bool = False
    """Ask in the model's chat format: the prompt is a user message, and the choice is the assistant turn after it."""
    pattern: str = r"(?s)\S.*\S|\S"
    """Regular expression for the answer in the completion. The last match counts. Default: all of it."""
    max_tokens: int = Field(default=256, ge=1)
    """Maximum length of a completion in tokens."""
    stop: tuple[str, ...] = ()
    """Strings that end a completion."""
    rewards: RewardSources = ()
    """Reward functions or reward models that score the completion, in place of `answer`."""
    code: str = ""
    """Template of a Python program, in which {{ text }} is the generated code. The answer is correct if the
    last line of the program runs without an error; a program that exits is wrong. Needs `allow_code=true`."""
    num_fewshot: int | None = Field(default=None, ge=0)
    """Number of few-shot examples in the prompt, for a task of lm-evaluation-harness. Default: that of the task."""

    @model_validator(mode="after")
    def check_prompt(self) -> Self:
        if not self.prompt and not self.data.path.startswith(HARNESS):
            raise ValueError("set prompt")
        return self


class TaskFile(BaseConfig):
    """A YAML file with tasks. `suites` maps the name of a group to its tasks."""

    tasks: dict[str, TaskConfig]
    suites: dict[str, tuple[str, ...]] = {}

    @model_validator(mode="after")
    def check_data(self) -> Self:
        for name, task in self.tasks.items():
            task.data.refuse("format", "columns", "weight", "name", reason=f"in the data of the task {name}")
            if task.data.path.startswith(HARNESS):
                task.data.refuse("config", "split", "revision", reason=f"on {task.data.path}, which loads its own data")
        return self


class PeriodicEvaluationConfig(BaseConfig):
    """Tasks whose accuracy is measured during training, when the loss on `data.eval` is. The metric is
    `eval/TASK/accuracy`. Only tasks with choices are possible."""

    tasks: Annotated[tuple[LocalPath, ...], BeforeValidator(wrap_in_list)] = Field(min_length=1)
    """Names of tasks, and YAML files with your own ones (docs/evaluation.md)."""
    task_data: LocalPath | None = None
    """Folder with the files of tasks. Default: they are read from the Hugging Face hub."""
    limit: int | None = Field(default=100, ge=1)
    """Maximum number of questions per task."""


class EvaluateConfig(ActorPlacementConfig):
    """Configuration of `raylm evaluate`: a model, tasks or datasets, and a model to compare with.

    Example:
        config = raylm.EvaluateConfig(model="runs/mine", tasks=("arc_easy",), limit=200)
    """

    model: Location = Field(min_length=1)
    """Model: run directory, hub id, folder or GGUF file. Or the URL of a server with OpenAI's API, such as
    `https://api.openai.com/v1#gpt-4.1-mini`; the part after # is the name of the model."""
    against: Annotated[Location, Field(min_length=1)] | None = None
    """Second model, such as the base model. Both answer the same questions, and the report has the
    differences."""
    tasks: Annotated[tuple[LocalPath, ...], BeforeValidator(wrap_in_list)] = ()
    """Names of tasks (docs/evaluation.md lists them), YAML files with your own ones, and tasks of lm-evaluation-harness
    such as `lm_eval:mmlu`."""
    suite: Literal["lmflow"] | None = None
    """Adds a group of tasks. `lmflow`: the commonsense and math tasks of the LMFlow Benchmark; set `data` for its chat
    and instruction parts."""
    task_data: LocalPath | None = None
    """Folder with the files of tasks. Default: they are read from the Hugging Face hub."""
    data: EvalSources = ()
    """Datasets in any format that `data.train` accepts, for the loss on their assistant turns. Default without tasks:
    the run's `data.eval` or held-out rows, with its data settings, if the model is a run directory."""
    sample_completions: int = Field(default=10, ge=0)
    """Number of rows of each dataset for which the model also generates a short completion, for the report."""
    rewards: RewardSources = ()
    """Reward functions, as `file.py:name`, or reward models. The model then generates completions for the rows of
    `data`, and the metric is their mean reward instead of the loss. In Python, also the functions themselves."""
    max_tokens: int = Field(default=256, ge=1)
    """With `rewards`: maximum length of a completion in tokens."""
    system: str | None = None
    """System prompt for conversations and chat tasks that have none. Both models get it. Default: the `data.system`
    exported with `model`. That of a server is known only for losses and tasks with choices."""
    metrics: Annotated[tuple[MetricName, ...], BeforeValidator(wrap_in_list)] = ()
    """Metrics to report. `nll`: loss in nats per token. `nll_per_byte`: also comparable if the models have different
    tokenizers. Default: accuracy for tasks, nll and perplexity for datasets."""
    find_near_duplicates: bool = True
    """If a model is a run, read its training data again to report near duplicates, and to leave the rows that it was
    trained on out of a comparison."""
    limit: int | None = Field(default=None, ge=1)
    """Maximum number of rows per task or dataset. They are spread evenly over the file."""
    output: LocalPath = "runs/evals"
    """Folder for the results. It has a folder for each model with a JSON Lines file for each task."""
    overwrite: bool = False
    """Replace results of another version of the model, the data or the task. Results that are still valid are kept."""
    resume: bool = False
    """Keep the results that a server gave to an interrupted evaluation. Set it only if the URL still serves the
    same model. Other models always resume."""
    template: str = "auto"
    """Chat template, as `data.template`."""
    chat_template_kwargs: dict[str, bool | int | float | str] = {}
    """Variables of the chat template, such as {enable_thinking: false}. A server gets them with each request."""
    role_map: dict[str, str] = {}
    """Maps role names in the data to system, user, assistant or tool."""
    loss_on: Literal["assistant", "last_assistant", "all"] = "assistant"
    """Tokens of a conversation that count toward its loss, as `data.loss_on`."""
    allow_special_tokens: bool = False
    """For losses, turn the names of control tokens in messages into control tokens, as `data.allow_special_tokens`."""
    max_seq_len: Annotated[int, Field(ge=8)] | None = None
    """Maximum number of tokens of a row. Longer plain text is scored in pieces; other long rows are counted and
    skipped. Default: the longest that the model or its server accepts."""
    precision: Literal["auto", "bf16", "fp32"] = "auto"
    """Precision of the arithmetic, as `training.precision`."""
    num_replicas: int = Field(default=1, ge=1)
    """Copies of the model that work in parallel, each on its own GPU if the nodes have GPUs."""
    allow_code: bool = False
    """Allow tasks that run generated code, such as `humaneval`."""
    api_key_env: str = "OPENAI_API_KEY"
    """Environment variable with the API key, if the model is the URL of a server."""
    tokenizer: Annotated[Location, Field(min_length=1)] | None = None
    """Run directory, folder or hub id with the tokenizer and chat template of a served model or adapter, for losses and
    tasks with choices. The weights aren't needed. Default: the path or hub id that the server has loaded."""
    request_options: dict[str, Any] = {"temperature": 0}
    """Parameters of the requests to a server. Set {} if it does not support a temperature. null omits a parameter that
    raylm would send. Losses and tasks with choices use only `extra_headers`, `extra_query` and `timeout`."""
    cluster_address: str | None = None
    """Address of a running Ray cluster. Default: as for `cluster.address` of a training."""

    @model_validator(mode="after")
    def check_tasks(self) -> Self:
        if self.rewards and not self.data and (self.tasks or self.suite):
            raise ValueError("rewards score completions for the rows of data. Set data")
        return self


class JudgeConfig(BaseConfig):
    """Configuration of `raylm judge`: two files of completions for the same prompts, and the LLM judge.

    Example:
        config = raylm.JudgeConfig(old="old.jsonl", new="new.jsonl", model="gpt-4.1-mini")
    """

    old: Location = Field(min_length=1)
    """Completions of the old model, written by `raylm generate`."""
    new: Location = Field(min_length=1)
    """Completions of the new model for the same data."""
    url: str = "https://api.openai.com/v1"
    """URL of an OpenAI-compatible endpoint, such as that of `raylm serve`."""
    model: str = Field(min_length=1)
    """Name of the judge at this endpoint."""
    api_key_env: str = "OPENAI_API_KEY"
    """Environment variable with the API key."""
    criteria: str = "Judge whether it is correct, helpful and clear, not its length."
    """Instruction that says which completion is better."""
    options: dict[str, Any] = {"temperature": 0}
    """Further parameters of the requests. Remove temperature with {} if the judge does not support it."""
    num_requests: int = Field(default=8, ge=1)
    """Number of requests at the same time."""
    output: LocalPath = Field(default="verdicts.jsonl", pattern=r"\.jsonl$")
    """JSON Lines file for the verdicts with their reasons."""
    overwrite: bool = False
    """Replace verdicts about other completions or by another judge."""
