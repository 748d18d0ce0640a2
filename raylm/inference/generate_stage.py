"""Turns batches of dataset rows into requests, and their completions into output lines.

Several batches can run at the same time, each in its own thread. A row that fails gets an error in the output.
"""

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from raylm.config.generate import GenerateConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import format_position
from raylm.data.formats.images import as_content_parts, locate_message_images
from raylm.data.formats.reasoning import ParsedCompletion, build_completion_fields
from raylm.data.formats.tool_calls import build_call_fields, format_calls, number_calls
from raylm.data.inspection.convert import choose_output_name
from raylm.data.problems import RowProblem, as_row_problem
from raylm.data.prompts import NO_REWARDS, DatasetPrompt, PromptParser, get_row_id, reject_empty_prompt
from raylm.data.row_json import dump_json
from raylm.data.schema import Message
from raylm.errors import DataError
from raylm.inference.answers import AnswerReader, Line, ResultBatch
from raylm.inference.backends.protocol import Completion, Engine, Refusal, Request, TokenLogprob, make_row_sampling
from raylm.inference.batches import PROMPTS, InputRow, RowBatch
from raylm.inference.launch import load_backend
from raylm.inference.stage import Stage
from raylm.storage.filesystem import format_path, get_basename
from raylm.storage.urls import hide_secrets

_RESULT_FIELDS = (
    "completion",
    "completions",
    "final_answer",
    "full_completion",
    "tool_calls",
    "text_without_calls",
    "has_broken_call",
    "finish_reason",
    "completion_tokens",
    "token_ids",
    "logprobs",
    "turns",
    "error",
    "error_kind",
)
"""What a table gets. It lacks the prompt as it was sent, so it also lacks `prompt_tokens`, which promises that prompt
to training and scoring. They read a table like any other dataset."""


@dataclass(slots=True)
class _PendingRow:
    """A row whose completions are being generated.

    Attributes:
        position: Its place among the rows of its file.
        id: Its id in the output.
        seed_key: The value from which its sampling seed is derived.
        location: Its file and line, for messages.
        source_fields: `file` and `row` in the output.
        columns: The input columns that the output keeps.
        history: The messages before the next assistant turn.
        turns: The `n` completions of each turn so far.
        error: `error` and `error_kind` in the output, if it has failed.
    """

    position: int
    id: str | int
    seed_key: str | int
    location: str
    source_fields: dict[str, str | int | None]
    columns: Line = field(default_factory=dict)
    prompt: DatasetPrompt | None = None
    history: list[Message] = field(default_factory=list)
    turns: list[list[Completion]] = field(default_factory=list)
    error: dict[str, str] = field(default_factory=dict)

    @property
    def needs_turn(self) -> bool:
        if self.prompt is None or self.error:
            return False
        return len(self.turns) < max(1, len(self.prompt.completion_positions))

    def add_turn(self, results: Sequence[Completion | Refusal]) -> None:
        """Records a turn's results, and extends the history up to the next turn."""
        if refusal := next((result for result in results if isinstance(result, Refusal)), None):
            self.error = {"error": refusal.problem, "error_kind": refusal.kind}
            return
        self.turns.append([result for result in results if isinstance(result, Completion)])
        if self.prompt and self.needs_turn:
            position = self.prompt.completion_positions[len(self.turns) - 1]
            next_position = self.prompt.completion_positions[len(self.turns)]
            self._extend_history(self.turns[-1][0].parsed, self.prompt.messages[position + 1 : next_position])

    def _extend_history(self, parsed: ParsedCompletion, following: Sequence[Message]) -> None:
        """Adds a generated turn and the row's messages after it, whose tool results now answer its calls."""
        turn: Message = {"role": "assistant", "content": parsed.answer}
        if parsed.calls and parsed.calls.tool_calls:
            turn |= {"content": parsed.calls.content, "tool_calls": number_calls(parsed.calls.tool_calls, self.history)}
        self.history.append(turn)
        calls = iter(turn.get("tool_calls", ()))
        for message in following:
            call = next(calls, None) if message["role"] == "tool" else None
            self.history.append({**message, "tool_call_id": call["id"]} if call else message)


class GenerateStage(Stage):
    """The Ray Data actor with an engine."""

    def __init__(self, config: GenerateConfig, files: Sequence[SourceFile]) -> None:
        super().__init__(lambda: BatchGenerator(load_backend(config), config, files).generate)


class BatchGenerator:
    """Generates completions for batches of rows, on an engine shared between threads."""

    def __init__(self, engine: Engine, config: GenerateConfig, files: Sequence[SourceFile]) -> None:
        self._engine = engine
        self._config = config
        self._files = files
        self._parsers = {number: build_prompt_parser(config, file) for number, file in enumerate(files)}
        self._parsers[PROMPTS] = build_prompt_parser(config, None)

    def generate(self, batch: RowBatch) -> ResultBatch:
        """Returns a batch's output lines.

        Raises:
            RaylmError: The engine has failed, or a row has and on_error=stop.
        """
        start_time = time.monotonic()
        rows = sorted(self._finish_rows(batch), key=lambda row: row.position)
        return self._collect(batch, rows, start_time)

    def generate_by_row(self, batch: RowBatch) -> Iterator[ResultBatch]:
        """Like `generate`, but yields each row as a batch of its own as soon as it's finished."""
        start_time = time.monotonic()
        if not batch["rows"]:  # it only marks the end of a file
            yield self.generate(batch)
        for row in self._finish_rows(batch):
            yield self._collect(batch, [row], start_time)

    def _finish_rows(self, batch: RowBatch) -> Iterator[_PendingRow]:
        file = batch["file"]
        numbered = enumerate(batch["rows"], batch["start"])
        rows = [self._parse_row(file, position, InputRow(*raw)) for position, raw in numbered]
        yield from (row for row in rows if not row.needs_turn)
        while waiting := [row for row in rows if row.needs_turn]:
            yield from (row for row in self._generate_turn(waiting, file) if not row.needs_turn)

    def _collect(self, batch: RowBatch, rows: Sequence[_PendingRow], start_time: float) -> ResultBatch:
        """Returns the results of consecutive rows of a batch."""
        for row in rows:
            if row.error and self._config.on_error == "stop":
                remedy = "Set on_error=keep and resume=true to continue. Editing the input means starting over."
                raise DataError(row.location, row.error["error"], remedy)
        file = batch["file"]
        start = rows[0].position if rows else batch["start"]
        lines = [self._format_row(row, file) for row in rows]
        results = AnswerReader(self._config).build_batch(file, start, lines, batch["num_rows"])
        results["seconds"] = time.monotonic() - start_time
        return results

    def _parse_row(self, file: int, position: int, raw: InputRow) -> _PendingRow:
        if file == PROMPTS:
            row = _PendingRow(position, id=position, seed_key=position, location=f"prompt {position}", source_fields={})
        else:
            path = format_path(self._files[file].path)
            row = _PendingRow(
                position,
                id=f"{path}:{raw.index}",
                seed_key=f"{file}:{get_basename(path)}:{raw.index}",  # names repeat: a/data.jsonl and b/data.jsonl
                location=format_position(self._files[file].path, raw.index, raw.line),
                source_fields={"file": path, "row": raw.index},
            )
        parser = self._parsers[file]
        values = raw.read_values()
        loaded = values
        try:
            if raw.text is None:
                raise RowProblem(raw.problem)
            loaded = parser.load(raw.text)
            prompt = parser.build_prompt(loaded, raw.format)
            reject_empty_prompt(prompt.list_messages())
        except Exception as error:
            problem = as_row_problem(error)
            row.error = {"error": str(problem), "error_kind": problem.reason.value}
            row.columns = values
        else:
            row.prompt = prompt
            row.columns = parser.select_other_columns(values, loaded, prompt)
        if (own_id := get_row_id(loaded)) is not None:
            row.id = row.seed_key = own_id
            if "id" not in parser.columns:  # a workbook's number was loaded as its text
                row.id = own_id if get_row_id(values) is None else values["id"]
        if row.prompt and row.prompt.completion_positions:
            row.history = list(row.prompt.messages[: row.prompt.completion_positions[0]])
        return row

    def _generate_turn(self, rows: Sequence[_PendingRow], file: int) -> Iterator[_PendingRow]:
        """Yields each row once it has its next turn."""
        n = self._config.n
        requests = [self._make_request(row, file, sample) for row in rows for sample in range(n)]
        results: dict[int, dict[int, Completion | Refusal]] = defaultdict(dict)
        for index, result in self._engine.generate(requests):
            number, sample = divmod(index, n)
            samples = results[number]
            samples[sample] = result
            if len(samples) == n:
                rows[number].add_turn([samples[each] for each in range(n)])
                yield rows[number]

    def _make_request(self, row: _PendingRow, file: int, sample: int) -> Request:
        prompt = row.prompt
        assert prompt is not None
        return Request(
            prompt=list(row.history) if prompt.text is None else prompt.text,
            sampling=make_row_sampling(self._config, f"{row.seed_key}#{len(row.turns)}#{sample}"),
            tools=prompt.tools,
            chat_template_kwargs=prompt.chat_template_kwargs,
            file="" if file == PROMPTS else self._files[file].path,
            logprobs=self._config.logprobs,
            structured_outputs=self._config.structured_outputs,
        )

    def _format_row(self, row: _PendingRow, file: int) -> Line:
        """Returns a finished row as it is written to the output, with image paths that work from any folder."""
        prompt = row.prompt
        line: Line = {"id": row.id, **row.source_fields}
        if prompt is not None:
            dataset = "" if file == PROMPTS else hide_secrets(self._files[file].path)
            messages = [as_content_parts(locate_message_images(message, dataset)) for message in row.history]
            if prompt.text is not None:
                line["prompt"] = prompt.text
            else:
                line["messages"] = messages
            if prompt.tools:
                line["tools"] = list(prompt.tools)
            if prompt.reference is not None:
                line["reference"] = prompt.reference
            elif prompt.expected:
                line["reference"] = prompt.expected
            elif turn := prompt.expected_call:  # as text, since Arrow needs one type per column
                line["reference"] = dump_json({**turn, "tool_calls": format_calls(turn["tool_calls"], row.history)})
        for name, value in row.columns.items():
            if name not in line or name in row.source_fields or line[name] != value:
                line[choose_output_name(name, row.columns)] = value
        if row.error:
            line |= {"completion": None, **row.error}
        else:
            completions = [self._format_completion(completion, row.history) for completion in row.turns[-1]]
            line |= completions[0] if self._config.n == 1 else {"completions": completions}
            line["prompt_tokens"] = row.turns[-1][0].prompt_tokens
        if self._config.turns == "all" and prompt and row.turns:
            line["turns"] = [
                {**self._format_completion(completion, row.history[:end]), "prompt_tokens": completion.prompt_tokens}
                for (completion,), end in zip(row.turns, prompt.completion_positions or [0], strict=False)
            ]
        return line

    def _format_completion(self, completion: Completion, history: Sequence[Message]) -> Line:
        fields: Line = {
            **build_completion_fields(completion.text, completion.parsed),
            **build_call_fields(completion.parsed.calls, history),
            "finish_reason": completion.finish_reason,
            "completion_tokens": completion.completion_tokens,
        }
        if self._config.token_ids:
            fields["token_ids"] = completion.token_ids
        if completion.logprobs is not None:
            fields["logprobs"] = [
                {**_format_logprob(token), "top": list(map(_format_logprob, token.top))}
                for token in completion.logprobs
            ]
        return fields


def build_prompt_parser(config: GenerateConfig, file: SourceFile | None) -> PromptParser:
    """Returns the parser for the rows of a file, or of `config.prompts` if `file` is None."""
    return PromptParser(
        format=file.format if file else "text",
        columns=file.columns if file else {},
        template=config.template,
        role_map=config.role_map,
        system=config.system,
        turns=config.turns,
        accepts_images=True,
        file=file,
        use=NO_REWARDS,
    )


def select_results(line: Line) -> Line:
    """Returns the fields of an output line that don't come from its input row."""
    return {name: line[name] for name in _RESULT_FIELDS if name in line}


def _format_logprob(token: TokenLogprob) -> dict[str, str | float]:
    return {"token": token.token, "logprob": token.logprob}
