"""Converts dataset rows to prompts: a conversation up to the assistant turn to generate, or a text to continue.

Every format in data/formats/parse.py works. Unlike in SFT, the completion is optional. For scoring,
`parse_completions` joins a row's prompt with each of its completions.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic import JsonValue

from raylm.config.objective import PROMPTS
from raylm.data.column_names import COMPLETION_PARTS, CONTEXT, PROMPT_PARTS, SYSTEM, read_name
from raylm.data.detection.advice import check_parsed_columns
from raylm.data.detection.resolve import SourceFile
from raylm.data.detection.rows import parse_text
from raylm.data.files.readers import LINES, RawRow
from raylm.data.formats.content import MEDIA_WORDS, format_completion, is_messages, load_row, parse_container
from raylm.data.formats.images import IGNORE_IMAGES
from raylm.data.formats.parse_prompts import (
    PROMPT_COLUMN_KEYS,
    choose_prompt_format,
    has_turns,
    parse_prompt_column,
    parse_prompt_row,
)
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preference_pairs import split_completions
from raylm.data.formats.preferences import build_exchange
from raylm.data.formats.renaming import (
    COMPLETION_KEYS,
    PROMPT_SOURCE_KEYS,
    Columns,
    find_own_names,
    fold_name,
    get_mapped_columns,
    get_mapped_names,
    name_columns_in,
    rename_columns,
)
from raylm.data.native_prompts import is_native_prompt
from raylm.data.problems import DropReason, LayoutProblem, RowProblem, UnusedRow
from raylm.data.row_json import UnusableText
from raylm.data.schema import Message, Tool, format_as_text, starts_with_markup
from raylm.data.templates.resolve import AUTO, PLAIN
from raylm.errors import DataError

_PROMPT_KEYS = {*PROMPT_SOURCE_KEYS, *PROMPT_COLUMN_KEYS, "history", "functions", "chat"}
_ANSWER_KEYS = {*COMPLETION_KEYS, "chosen_messages", "preferred_output"} - {"rejected"}


@dataclass(frozen=True, slots=True)
class PromptUse:
    """How a row's columns are used when it's read as a prompt.

    Attributes:
        reward_columns: Columns that reward functions name as arguments; None if an environment or an agent gets all.
        has_kwargs: Whether a reward function gets the other columns too. Most do not read them, so this is no reason to
            omit a part of the prompt.
        has_rewards: Whether completions are scored. Then `prompt` is the prompt, and a plain `text` is continued.
    """

    reward_columns: frozenset[str] | None = None
    has_kwargs: bool = False
    has_rewards: bool = False

    def uses(self, column: str, *, has_content: bool = False) -> bool:
        """Returns whether the user's code probably reads a column."""
        if self.reward_columns is None or column in self.reward_columns:
            return True
        meaning = read_name(column)
        has_content = has_content or (meaning.part in (SYSTEM, CONTEXT) and not meaning.is_metadata)
        is_for_prompt = meaning.part in PROMPT_PARTS and (meaning.is_clear or has_content)
        return self.has_kwargs and not is_for_prompt and not (has_content and MEDIA_WORDS & set(meaning.stem))

    def may_omit(self, column: str) -> bool:
        """Returns whether a content column can be left out of the prompt, given that the model writes the
        completion."""
        meaning = read_name(column)
        if self.uses(column, has_content=True) or meaning.part in COMPLETION_PARTS:
            return True
        is_test = meaning.stem[0] == "test"  # `test_inputs` check generated code
        is_for_prompt = (meaning.is_clear or meaning.part == CONTEXT) and not is_test
        return self.has_kwargs and not is_for_prompt and MEDIA_WORDS.isdisjoint(meaning.stem)


NO_REWARDS = PromptUse(frozenset())
"""For prompts without reward functions, where nothing reads the other columns."""


@dataclass(frozen=True, slots=True)
class DatasetPrompt:
    """A conversation with assistant turns to generate, or a text to continue.

    Attributes:
        messages: The turns of the row before the last completion.
        completion_positions: Indices in `messages` at which a completion is generated. The last one is `len(messages)`.
        tools: In the form that chat templates expect.
        chat_template_kwargs: Other variables of the chat template.
        text: The text to continue if no chat template is used, else None.
        reference: Correct answers for a judge, from the row's key `reference`.
        expected: The row's own last assistant turn, continuation or chosen completion. Empty if there's none, or if
            that turn calls a tool or is excluded from training.
        expected_call: That turn, if it calls a tool and isn't excluded from training.
        ignored_columns: The row's columns that have a value, but are neither in the prompt nor in `expected`.
    """

    messages: tuple[Message, ...] = ()
    completion_positions: tuple[int, ...] = ()
    tools: tuple[Tool, ...] = ()
    chat_template_kwargs: Mapping[str, Any] = field(default_factory=dict)
    text: str | None = None
    reference: JsonValue = None
    expected: str = ""
    expected_call: Message | None = None
    ignored_columns: tuple[str, ...] = field(default=(), compare=False)

    def list_messages(self) -> list[Message]:
        """Returns the turns, or the text as a user's turn."""
        return list(self.messages) if self.text is None else [{"role": "user", "content": self.text}]


@dataclass(frozen=True, slots=True)
class PromptParser:
    """Converts the rows of one file to prompts.

    Attributes:
        format: The dataset's `format` setting.
        columns: Its `columns` setting.
        template: Its `template` setting.
        role_map: As `data.role_map`.
        system: System prompt for conversations that have none.
        turns: `last` or `all`, the assistant turns to generate.
        accepts_images: Whether messages may have images.
        file: The file, for its aliases and image folder.
        use: How the columns are used.
    """

    format: str
    columns: Columns
    template: str
    role_map: Mapping[str, str]
    system: str | None
    turns: str
    accepts_images: bool = False
    file: SourceFile | None = None
    use: PromptUse = field(default_factory=PromptUse)

    def load(self, text: str) -> dict[str, Any]:
        """Loads a row from JSON and applies `columns`, but no aliases. See `as_row_problem` for errors."""
        return rename_columns(self.load_original(text), self.columns)

    def load_original(self, text: str) -> Any:
        """Loads a row from JSON, without applying `columns`."""
        return load_row(text, plain=bool(self.file and self.file.options.plain))

    def load_mapped(self, text: str) -> dict[str, Any]:
        """Returns the columns that `load` renames, under their own names."""
        mapped = get_mapped_columns(self.columns)
        original = self.load_original(text) if mapped else {}
        return {name: value for name, value in original.items() if name in mapped}

    def parse(self, row: Mapping[str, Any], declared_format: str = "") -> ParsedRow:
        """Parses a row returned by `load`.

        Args:
            declared_format: The row's format if its file declares one.

        Raises:
            RowProblem: The row matches no format, has a malformed value, or would ignore the prompt set in `columns`.
        """
        format_name = self._resolve_format(declared_format)
        aliases = self.file.aliases if self.file else {}
        own_names = find_own_names(row, aliases)
        renamed = rename_columns(row, {}, aliases) if aliases else row
        is_complete = self.use.has_rewards and renamed.get("prompt") is not None
        try:
            if is_complete and format_name == "auto":
                parsed = parse_prompt_column(renamed, self.role_map)
            else:
                parsed = parse_prompt_row(renamed, format_name, self.role_map)
                self._check_prompt_is_read(parsed)
        except RowProblem as problem:
            raise name_columns_in(problem, {**own_names, **self.columns}) from None
        parsed = replace(parsed, ignored_columns=tuple(own_names.get(key, key) for key in parsed.ignored_columns))
        if self.file and not is_complete:
            self.file.check_late_content(parsed, row, self.use.may_omit)
        return self.file.resolve_images(parsed) if self.file else parsed

    def build_prompt(self, row: Mapping[str, Any], declared_format: str = "") -> DatasetPrompt:
        """Returns the prompt of a row.

        Args:
            declared_format: The row's format if its file declares one.

        Raises:
            RowProblem: The row is malformed.
        """
        turns = "all" if has_turns(row, self._resolve_format(declared_format)) else self.turns
        parsed = self.parse(row, declared_format)
        for name, cell in row.items():  # parsing has checked only the prompt and its answer
            if isinstance(cell, UnusableText) and (name in ("reference", *self.columns) or self.use.uses(name)):
                raise RowProblem(cell.problem)
        prompt = DatasetPrompt(reference=row.get("reference"), ignored_columns=parsed.ignored_columns)
        expected = _get_separate_completion(parsed)
        if native_prompt := _find_native_prompt(parsed):
            return replace(prompt, text=native_prompt, expected=expected)
        wants_chat = self.template != AUTO or bool(self.system) or self._resolve_format(declared_format) == LINES
        if self.template == PLAIN or (parsed.kind == "text" and self.use.has_rewards and not wants_chat):
            return replace(prompt, text=_get_plain_text(parsed), expected=expected)
        if parsed.has_images and not self.accepts_images:
            remedy = f"Use objective=sft or dpo. {IGNORE_IMAGES}"
            raise RowProblem("has images, which online training does not support.", remedy)
        messages, tools = _get_conversation(parsed)
        if messages[0]["role"] != "system" and self.system:
            messages = [{"role": "system", "content": self.system}, *messages]
        positions = _find_completion_positions(messages, turns)
        last_position = positions[-1]
        answers = parsed.fields["chosen"] if parsed.kind == "preference" else []
        if last_position < len(messages):
            answers = messages[last_position:]
            expected = _get_text_answer(answers[0])
        is_call = answers and answers[0].get("tool_calls") and answers[0].get("train", True)
        for message in messages:
            message.pop("train", None)
        template_variables = {}
        if isinstance(parsed.value, dict):
            template_variables = parsed.value.get("chat_template_kwargs", {})
        return replace(
            prompt,
            messages=tuple(messages[:last_position]),
            completion_positions=positions,
            tools=tuple(tools or ()),
            chat_template_kwargs=template_variables,
            expected=expected,
            expected_call=answers[0] if is_call else None,
        )

    def select_other_columns(
        self, original: Mapping[str, Any], loaded: Mapping[str, Any], prompt: DatasetPrompt
    ) -> dict[str, Any]:
        """Returns the columns that became neither the prompt nor its answer, and those whose name `columns` took over.

        Args:
            original: The row as it is in the file. The values come from here, unless `columns` has made them.
            loaded: The same row from `load`.
        """
        aliases = self.file.aliases if self.file else {}
        has_answer = prompt.expected or prompt.expected_call
        written = _PROMPT_KEYS | _ANSWER_KEYS if has_answer and prompt.reference is None else _PROMPT_KEYS
        kept = [name for name in loaded if name in prompt.ignored_columns or aliases.get(name, name) not in written]
        touched = (original.keys() & self.columns.keys()) | get_mapped_columns(self.columns, original)
        partly_used = (touched & original.keys()) - get_mapped_names(self.columns)  # replaced, or read by a path
        values = {name: loaded[name] if name in self.columns else original.get(name, loaded[name]) for name in kept}
        return values | {name: original[name] for name in sorted(partly_used)}

    def _resolve_format(self, declared_format: str) -> str:
        return choose_prompt_format(self.format, declared_format, self.columns)

    def _check_prompt_is_read(self, parsed: ParsedRow) -> None:
        """Raises LayoutProblem if `columns` names a prompt, but the format of the row has taken another column. Keys
        other than `prompt` may be meant for a reward function."""
        for key in parsed.ignored_columns:
            if key not in self.columns or key not in PROMPT_SOURCE_KEYS:
                continue
            if key == "prompt" or not self.use.uses(key, has_content=True):
                raise LayoutProblem(f"has a column set as {key}, but its other columns match a format without it.")


def check_prompt_columns(files: Sequence[SourceFile], role_map: Mapping[str, str], use: PromptUse) -> None:
    """Raises DataError if a dataset's first rows have no prompts, or if these leave out a content column."""

    def parse(raw: RawRow, file: SourceFile) -> ParsedRow:
        parser = PromptParser(file.format, file.columns, AUTO, role_map, None, "last", file=file, use=use)
        row = parser.load(raw.text or "")
        parsed = parser.parse(row, raw.format)
        is_complete = use.has_rewards and rename_columns(row, {}, file.aliases).get("prompt") is not None
        return replace(parsed, ignored_columns=()) if is_complete else parsed

    hint = "If only a reward function needs a column, name it as an argument." if use.has_kwargs else ""
    check_parsed_columns(files, parse, PROMPTS, use.may_omit, hint)


def reject_empty_prompt(messages: Sequence[Message]) -> None:
    """Raises UnusedRow if the user's last turn has neither text nor an image."""
    asked = next((message for message in reversed(messages) if message["role"] == "user"), None)
    if asked and not asked["content"].strip() and not asked.get("images"):
        raise UnusedRow(DropReason.EMPTY, "has an empty prompt.")


def parse_chat_messages(messages: Sequence[Mapping[str, Any]]) -> list[Message]:
    """Parses messages in OpenAI's format, without opening their images. Raises DataError if they're malformed."""
    try:
        return list(parse_prompt_row({"messages": list(messages)}, "conversation", {}).fields["messages"])
    except RowProblem as error:
        raise DataError("the conversation", error.problem, error.remedy) from None


def parse_completions(raw: RawRow, file: SourceFile, role_map: Mapping[str, str]) -> list[ParsedRow]:
    """Returns a conversation or text for each completion in a training row. See `as_row_problem` for errors."""
    return split_completions(parse_text(raw.text or "", raw.format, file, role_map))


def format_answer(value: JsonValue) -> str:
    """Returns a number, list or object as training would write it. Raises RowProblem if it only wraps a text."""
    return format_as_text(format_completion(value, "the answer"))


def is_trained_bare(row: ParsedRow, *, has_template: bool, wraps_text2text: bool) -> bool:
    """Returns whether a row is a text pair that training doesn't put through the model's chat template."""
    if row.kind != "text2text":
        return False
    is_chat = wraps_text2text or (has_template and row.may_be_chat)
    return not is_chat or starts_with_markup(row.text_pair[0])


def get_row_id(row: Mapping[str, Any]) -> str | int | None:
    """Returns the row's own id if it is text or a number, else None."""
    value = row.get("id")
    if isinstance(value, str | int) and not isinstance(value, bool) and value != "":
        return value
    return None


@dataclass(frozen=True, slots=True)
class PromptOptions:
    """How rows are read as prompts.

    Attributes:
        max_tokens: The maximum prompt length.
        use: Which columns the user's code receives.
    """

    max_tokens: int
    use: PromptUse


def serialize_reward_arguments(
    row: Mapping[str, Any], mapped: Mapping[str, Any], messages: Sequence[Mapping[str, Any]], options: Mapping[str, Any]
) -> str:
    """Returns the arguments of reward functions as JSON text (PROMPTS_SCHEMA).

    Args:
        row: The dataset row.
        mapped: From `PromptParser.load_mapped`.
        messages: The input of the model.
        options: `tools` and `chat_template_kwargs`.
    """
    folded = {fold_name(name): value for name, value in row.items()}
    is_chat = not {"messages", "conversations"}.isdisjoint(folded)
    if folded.get("prompt") is not None:
        is_chat = isinstance(folded["prompt"], list) or is_messages(parse_container(folded["prompt"]))
    prompt = messages if is_chat else messages[-1]["content"]
    columns = {key: value for key, value in row.items() if fold_name(key) != "prompt"}
    arguments = {"prompt": prompt, "columns": columns}
    if mapped:
        arguments["mapped"] = mapped
    prompt_is_whole_input = not any(options.values()) and (is_chat or len(messages) == 1)
    if not prompt_is_whole_input:
        arguments["template_input"] = {"messages": messages, **options}
    return json.dumps(arguments, ensure_ascii=False)


def get_reward_columns(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the columns in parsed reward arguments. A renamed column is there under both names."""
    return {**arguments.get("mapped", {}), **arguments["columns"]}


def get_offered_tools(arguments: Mapping[str, Any]) -> Sequence[Tool]:
    """Returns the prompt's tools in parsed reward arguments."""
    return arguments.get("template_input", {}).get("tools") or ()


def _get_conversation(row: ParsedRow) -> tuple[list[Message], list[Tool]]:
    """Returns the messages and tools of a row. A plain text becomes a user message."""
    if texts := row.find_prompt_and_completion():
        return build_exchange(*texts), []
    if row.kind in ("conversation", "image_text"):
        return list(row.fields["messages"]), row.fields.get("tools", [])
    if row.kind in ("preference", "kto"):
        return list(row.fields["prompt"]), row.fields.get("tools", [])
    return [{"role": "user", "content": _get_text(row)}], []


def _find_native_prompt(row: ParsedRow) -> str | None:
    """Returns a row's prompt if it's a text in a format such as fill-in-the-middle. Messages are always a chat."""
    prompt = None
    if texts := row.find_prompt_and_completion():
        prompt = texts[0]
    elif row.kind == "text":
        prompt = row.text
    elif row.kind in ("preference", "kto") and row.has_text_prompt and len(row.fields["prompt"]) == 1:
        prompt = row.fields["prompt"][0]["content"]
    return prompt if prompt and is_native_prompt(prompt) else None


def _get_separate_completion(row: ParsedRow) -> str:
    """Returns the completion of a row that stores it apart from the prompt, or an empty text."""
    if row.kind == "preference":
        return _get_text_answer(row.fields["chosen"][0]) if row.fields["chosen"] else ""
    texts = row.find_prompt_and_completion()
    return texts[1] if texts else ""


def _get_text_answer(message: Message) -> str:
    """Returns a turn's text, or an empty one if it isn't trained on or is only a part of the answer."""
    if message.get("tool_calls") or not message.get("train", True):
        return ""
    return str(message["content"])


def _get_text(row: ParsedRow) -> str:
    if row.kind == "text":
        return row.text
    if row.kind == "text2text":
        return row.text_pair[0]
    if row.kind in ("ranked", "scored"):
        return str(row.fields["input"])
    raise RowProblem(f"is a row of kind {row.kind}, which cannot be used as a prompt.")


def _get_plain_text(row: ParsedRow) -> str:
    """Returns the text to continue: a plain text, or the only user message of a conversation."""
    if row.kind != "conversation":
        return _get_text(row)
    messages = row.fields["messages"]
    prompt_messages = [
        message for message in messages if not (message is messages[-1] and message["role"] == "assistant")
    ]
    if len(prompt_messages) != 1 or prompt_messages[0]["role"] != "user":
        raise RowProblem("is a conversation, but template=none needs plain text.", "Set template.")
    return str(prompt_messages[0]["content"])


def _find_completion_positions(messages: list[Message], turns: str) -> tuple[int, ...]:
    """Returns the indices at which a completion is generated. Raises RowProblem if the row has no prompt."""
    prompt_length = len(messages)
    while prompt_length and messages[prompt_length - 1]["role"] == "assistant":
        prompt_length -= 1
    if not prompt_length or messages[prompt_length - 1]["role"] == "system":
        raise RowProblem("has no prompt to respond to.")
    if turns == "last":
        return (prompt_length,)
    first_turn = next(index for index, message in enumerate(messages) if message["role"] != "system")
    earlier_turns = [index for index in range(first_turn + 1, prompt_length) if messages[index]["role"] == "assistant"]
    return (*earlier_turns, prompt_length)
