"""Configuration for `raylm generate`: offline batch inference."""

from typing import Any, Literal, Self

from pydantic import Field, model_validator

from raylm.config.base import Location
from raylm.config.data import ColumnNames, Encoding, SheetChoices, Sources, Texts
from raylm.config.inference import BatchSamplingConfig, InferenceConfig

STRUCTURES = ("json", "regex", "choice", "grammar")


class GenerateConfig(SheetChoices, BatchSamplingConfig, InferenceConfig):
    """Configuration for `raylm generate`.

    Example:
        config = raylm.GenerateConfig(model="runs/mine", prompts=("Who are you?",), output="completions.jsonl")
    """

    HINTS = {
        **BatchSamplingConfig.HINTS,
        "limit": "Did you mean max_rows?",
        "overrides": "Pass them as keywords: **overrides.",
    }

    prompts: Texts = ()
    """Prompts to complete, each sent as a single user message."""
    columns: ColumnNames = {}
    """Column mapping for every dataset in `data`, as in `columns.prompt=NAME`."""
    encoding: Encoding = None
    """Encoding of the files in `data` that aren't Unicode, as in `encoding=cp1252`."""
    data: Sources = ()
    """Datasets with prompts, specified like `data.train`."""
    output: Location = "generations.jsonl"
    """Output file (.jsonl, .jsonl.gz, .parquet or .xlsx), with the rows in input order. With only `prompts`, the
    default is to print the completions instead, and for a Python object, it's a file in raylm's cache."""
    role_map: dict[str, str] = {}
    """Maps role names in the data to system, user, assistant or tool."""
    turns: Literal["last", "all"] = "last"
    """`last`: generate the last assistant turn of a conversation. `all`: generate each assistant turn in order, with
    the earlier completions as history."""
    max_rows: int | None = Field(default=None, ge=1)
    """Read only the first N rows, in file order."""
    on_error: Literal["keep", "stop"] = "keep"
    """How to handle a failed row. `keep`: count it and write its error to the output. `stop`: stop the run."""
    overwrite: bool = False
    """Replace a finished output, or one from different settings or input. It never discards a server's unfinished
    answers."""
    resume: bool = False
    """Reuse a server's saved answers. Only set it if the server's model hasn't changed (docs/generate.md#resuming)."""

    n: int = Field(default=1, ge=1)
    """Number of completions per prompt."""
    logprobs: int | None = Field(default=None, ge=0)
    """Return each generated token's log-probability, plus this many top candidates per position. They're computed
    before temperature and top_p are applied."""
    token_ids: bool | None = None
    """Return each completion's token IDs."""
    structured_outputs: dict[str, Any] = {}
    """Constraint for the completions: {json: SCHEMA}, {regex: PATTERN}, {choice: [TEXT, …]} or {grammar: EBNF}."""

    batch_size: int = Field(default=64, ge=1)
    """Rows to send to an engine and write out at a time. Each engine keeps several batches in flight. For a server,
    set `concurrency` instead."""

    @model_validator(mode="before")
    @classmethod
    def read_choices(cls, values: Any) -> Any:
        """Keeps choices such as `yes` and `1` as text, although a JSON schema needs its booleans and numbers."""
        match values:
            case {"structured_outputs": {"choice": choices} as structure}:
                if not isinstance(choices, list | tuple) or not choices or None in choices:
                    raise ValueError("structured_outputs.choice needs a list of texts, such as [yes, no, 'null']")
                return {**values, "structured_outputs": {**structure, "choice": list(map(str, choices))}}
        return values

    @model_validator(mode="after")
    def check_settings(self) -> Self:
        if not self.prompts and not self.data:
            raise ValueError("set prompts or data")
        if self.n > 1 and self.temperature == 0:
            raise ValueError(f"n={self.n} with temperature=0 gives {self.n} identical completions. Set temperature")
        if self.n > 1 and self.turns == "all":
            raise ValueError(
                f"turns=all continues each conversation with one completion, so it can't be combined with n={self.n}"
            )
        if self.template == "none" and self.system:
            raise ValueError("template=none continues plain text, so it can't be combined with system")
        if self.token_ids and self.is_server:
            raise ValueError("a server returns no token IDs. Remove token_ids")
        kinds = list(self.structured_outputs)
        if kinds and (len(kinds) > 1 or kinds[0] not in STRUCTURES):
            raise ValueError(f"structured_outputs needs one of {', '.join(STRUCTURES)}, not {', '.join(kinds)}")
        return self
