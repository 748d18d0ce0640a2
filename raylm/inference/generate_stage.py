"""The Ray Data stage that answers batches of dataset rows. Loads vLLM in the worker.

Several batches run at the same time, each in its own thread. A row that cannot be answered gets an error in the output.
"""

import os
import threading
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pyarrow as pa

from raylm.config.generate import GenerateConfig
from raylm.data.formats.images import as_content_parts, load_message_images
from raylm.data.prompts import DatasetPrompt, PromptParser, get_row_id
from raylm.data.schema import Message, RowProblem, as_row_problem
from raylm.data.sources.readers import RawRow, format_position
from raylm.data.sources.resolve import SourceFile
from raylm.data.templates.reasoning import CompletionReader, ParsedCompletion, build_completion_fields
from raylm.data.templates.resolve import PLAIN, find_reasoning_markers
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.engines.engine_loop import EngineLoop, RequestRefusedError
from raylm.engines.speculative import make_speculation_options
from raylm.engines.vllm_engine import load_engine, make_sampling_params
from raylm.errors import ConfigError, ModelError, RaylmError, first_line
from raylm.inference.batches import decode_batches, encode_batches
from raylm.models.lora.files import check_adapter_folder, round_up_lora_rank
from raylm.models.tokenizer import load_tokenizer
from raylm.utils.filesystem import format_path

PROMPTS = -1
"""File number of `config.prompts`, which are not in a file."""


@dataclass(slots=True)
class _PendingRow:
    """A row that is being answered. outputs: outputs of the engine, one per turn. error: kind and message."""

    id: str | int
    key: str | int
    place: str
    head: dict[str, Any]
    question: DatasetPrompt | None = None
    history: list[Message] = field(default_factory=list)
    outputs: list[Any] = field(default_factory=list)
    error: tuple[str, str] | None = None


class GenerateStage:
    """Loads the engine and the tokenizer, then answers one batch per call, from several threads at once.

    An error that the user can fix is returned as data, in `stopped`, because Ray keeps only the text of an exception in
    a constructor.
    """

    def __init__(self, config: GenerateConfig, folder: str, files: Sequence[SourceFile], use_gpu: bool) -> None:
        self._error: RaylmError | None = None
        try:
            lora: dict[str, Any] = {}
            if config.adapter is not None:
                rank = round_up_lora_rank(check_adapter_folder(config.adapter, folder))
                lora = {"enable_lora": True, "max_loras": 1, "max_lora_rank": rank}
            llm = load_engine(
                folder,
                dtype=config.dtype,
                max_model_len=config.max_model_len,
                seed=config.seed,
                use_gpu=use_gpu,
                options={
                    **lora,
                    **make_speculation_options(None, folder, use_gpu=use_gpu, engine=config.engine),
                    **config.engine,
                },
            )
            self._answerer = BatchGenerator(
                EngineLoop(llm.llm_engine, config.adapter), config, load_tokenizer(folder), files
            )
        except RaylmError as error:
            self._error = error

    def __call__(self, table: pa.Table) -> pa.Table:
        return encode_batches(self._answer(batch) for batch in decode_batches(table))

    def _answer(self, batch: dict[str, Any]) -> dict[str, Any]:
        if self._error is None:
            try:
                return self._answerer.answer(batch)
            except RaylmError as error:
                self._error = error
        return {"stopped": [type(self._error).__name__, self._error.where, self._error.problem, self._error.remedy]}


class BatchGenerator:
    """Answers batches of rows with an engine that other threads can use too."""

    def __init__(self, engine: EngineLoop, config: GenerateConfig, tokenizer: Any, files: Sequence[SourceFile]) -> None:
        """Raises ConfigError for sampling parameters that vLLM refuses, and DataError or ModelError for templates."""
        self._config = config
        self._files = files
        self._engine = engine
        try:
            engine.check(make_sampling_params(config))
        except RequestRefusedError as error:
            where = "structured_outputs" if config.structured_outputs else "sampling"
            raise ConfigError(where, f"vLLM refuses it: {error}") from None
        names = {get_file_template(config, file) for file in [*([None] if config.prompts else []), *files]}
        self._encoders = {
            name: PromptEncoder(tokenizer, config.model, name, config.chat_template_kwargs) for name in names
        }
        markers = find_reasoning_markers(sorted(names - {PLAIN}), tokenizer, config.model, config.chat_template_kwargs)
        self._completions = CompletionReader(tokenizer, markers)
        self._readers = {number: build_prompt_parser(config, file) for number, file in enumerate(files)}
        self._readers[PROMPTS] = build_prompt_parser(config, None)
        self._encoding = threading.Lock()

    def answer(self, batch: dict[str, Any]) -> dict[str, Any]:
        """Answers a batch of `raylm.inference.batches`. Raises ModelError if the engine has stopped.

        Returns the batch with `rows` as they are written to the output, and with these keys:

        - stop: the position after its last row
        - failed: kind of error -> number of rows
        - fault: place and problem of the first failed row, or None
        - cut_at: maximum length of prompt and answer if it has ended an answer before `max_tokens`, else None
        - answers, prompt_tokens, tokens: sums over the rows
        - seconds: time from the first request to the last answer
        """
        file = batch["file"]
        start = batch["start"]
        began = time.monotonic()
        rows = [self._read(file, start + at, RawRow(*raw)) for at, raw in enumerate(batch["rows"])]
        waiting = [row for row in rows if row.error is None]
        while waiting:
            asked = [(row, self._ask(row, file)) for row in waiting]
            waiting = [row for row, future in asked if self._take(row, future)]
        faults = [(row.place, row.error[1]) for row in rows if row.error]
        outputs = [output for row in rows for output in row.outputs]
        cut = [len(one.token_ids) for output in outputs for one in output.outputs if one.finish_reason == "length"]
        return {
            **batch,
            "stop": start + len(rows),
            "rows": [self._line(row) for row in rows],
            "failed": Counter(row.error[0] for row in rows if row.error),
            "fault": faults[0] if faults else None,
            "cut_at": self._engine.max_model_len if cut and min(cut) < self._config.max_tokens else None,
            "completions": sum(len(output.outputs) for row in rows if not row.error for output in row.outputs),
            "prompt_tokens": sum(len(output.prompt_token_ids) for output in outputs),
            "tokens": sum(len(one.token_ids) for output in outputs for one in output.outputs),
            "seconds": time.monotonic() - began,
        }

    def _read(self, file: int, place: int, raw: RawRow) -> _PendingRow:
        if file == PROMPTS:
            row = _PendingRow(place, place, f"prompt {place}", {})
        else:
            path = format_path(self._files[file].path)
            name, number = (path, raw.index) if raw.index >= 0 else (path, None)
            row = _PendingRow(
                f"{path}:{raw.index}" if raw.index >= 0 else path,
                f"{file}:{Path(path).name}:{raw.index}",  # names repeat: a/data.jsonl and b/data.jsonl
                format_position(self._files[file].path, raw.index, raw.line),
                {"file": name, "row": number},
            )
        if raw.text is None:
            row.error = "malformed", raw.problem
            return row
        reader = self._readers[file]
        try:
            loaded = reader.load(raw.text)
            id_in_row = get_row_id(loaded)
            if id_in_row is not None:
                row.id = row.key = id_in_row
            row.question = reader.build_prompt(loaded, raw.format)
        except Exception as error:
            row.error = "malformed", str(as_row_problem(error))
            return row
        row.history = (
            list(row.question.messages[: row.question.completion_positions[0]])
            if row.question.completion_positions
            else []
        )
        return row

    def _ask(self, row: _PendingRow, file: int) -> "Future[Any] | None":
        """Requests the next answer of a row. If that is not possible, sets the row's error and returns None."""
        assert row.question is not None
        encoder = self._encoders[get_file_template(self._config, None if file == PROMPTS else self._files[file])]
        try:
            with self._encoding:
                if row.question.text is not None:
                    ids = encoder.encode_text(row.question.text)
                else:
                    question = row.question
                    ids = encoder.encode_conversation(
                        {
                            "messages": row.history,
                            "tools": list(question.tools),
                            "chat_template_kwargs": question.chat_template_kwargs,
                        }
                    )
            images = load_message_images(row.history, "" if file == PROMPTS else self._files[file].path)
        except RowProblem as problem:
            row.error = "template", str(problem)
            return None
        except RaylmError:
            raise
        except Exception as error:  # a template is a program, and can raise any error for a row
            row.error = "template", f"its template fails: {type(error).__name__}: {first_line(error)}"
            return None
        limit = self._engine.max_model_len
        if len(ids) >= limit:
            row.error = "too_long", f"the prompt of {len(ids)} tokens leaves none for an answer: max_model_len={limit}."
            return None
        if not ids:
            row.error = "malformed", "the prompt is empty."
            return None
        # The first turn gets the same seed as without further turns.
        key = f"{row.key}#{len(row.outputs)}" if row.outputs else row.key
        return self._engine.ask(ids, make_sampling_params(self._config, key, encoder.stop_token_ids), images)

    def _take(self, row: _PendingRow, future: "Future[Any] | None") -> bool:
        """Waits for an answer. Returns True if the row needs another one."""
        if future is None:
            return False
        try:
            output = future.result()
        except RequestRefusedError as error:
            row.error = "refused", f"vLLM refuses it: {error}"
            return False
        except Exception as error:
            _exit_if_broken(self._engine)
            raise ModelError(
                self._config.model,
                f"its engine has stopped: {type(error).__name__}: {first_line(error)}",
                "Run the same command again to resume.",
            ) from None
        row.outputs.append(output)
        question = row.question
        assert question is not None
        if len(row.outputs) >= len(question.completion_positions):
            return False
        done = question.completion_positions[len(row.outputs) - 1]
        following = question.completion_positions[len(row.outputs)]
        row.history.append({"role": "assistant", "content": self._completion(output, output.outputs[0]).answer})
        row.history += question.messages[done + 1 : following]
        return True

    def _line(self, row: _PendingRow) -> dict[str, Any]:
        question = row.question
        line: dict[str, Any] = {"id": row.id, **row.head}
        if question is not None:
            messages = [as_content_parts(message) for message in row.history]
            line |= {"prompt": question.text} if question.text is not None else {"messages": messages}
            if question.tools:
                line["tools"] = list(question.tools)
            if question.reference is not None:
                line["reference"] = question.reference
        if row.error:
            line |= {"completion": None, "error": row.error[1], "error_kind": row.error[0]}
        elif self._config.n == 1:
            line |= self._answer(row.outputs[-1], row.outputs[-1].outputs[0])
            line["prompt_tokens"] = len(row.outputs[-1].prompt_token_ids)
        else:
            line["completions"] = [self._answer(row.outputs[-1], one) for one in row.outputs[-1].outputs]
            line["prompt_tokens"] = len(row.outputs[-1].prompt_token_ids)
        if self._config.turns == "all" and row.outputs:
            line["turns"] = [
                {**self._answer(output, output.outputs[0]), "prompt_tokens": len(output.prompt_token_ids)}
                for output in row.outputs
            ]
        return line

    def _completion(self, request: Any, output: Any) -> ParsedCompletion:
        """request, output: vLLM's RequestOutput, and one of its CompletionOutputs."""
        # A required structure starts with the first token, even if the prompt opens thinking.
        prompt_ids = [] if self._config.structured_outputs else request.prompt_token_ids
        with self._encoding:
            return self._completions.read_output(prompt_ids, output)

    def _answer(self, request: Any, output: Any) -> dict[str, Any]:
        answer: dict[str, Any] = {
            **build_completion_fields(output.text, self._completion(request, output)),
            "finish_reason": output.finish_reason,
            "completion_tokens": len(output.token_ids),
        }
        if self._config.token_ids:
            answer["token_ids"] = list(output.token_ids)
        if output.logprobs is not None:
            answer["logprobs"] = [
                self._logprob(token, likely) for token, likely in zip(output.token_ids, output.logprobs, strict=True)
            ]
        return answer

    def _logprob(self, token: int, likely: dict[int, Any]) -> dict[str, Any]:
        top = sorted(
            (
                place
                for place in likely.values()
                if place.rank is not None and place.rank <= (self._config.logprobs or 0)
            ),
            key=lambda place: place.rank,
        )
        return {
            "token": likely[token].decoded_token,
            "logprob": _finite(likely[token].logprob),
            "top": [{"token": place.decoded_token, "logprob": _finite(place.logprob)} for place in top],
        }


def get_file_template(config: GenerateConfig, file: SourceFile | None) -> str:
    """Returns the template of a file, or of `config.prompts` if `file` is None."""
    return (file.template if file else None) or config.template


def build_prompt_parser(config: GenerateConfig, file: SourceFile | None) -> PromptParser:
    """Returns the reader for the rows of a file, or of `config.prompts` if `file` is None."""
    return PromptParser(
        format=file.format if file else "text",
        columns=file.columns if file else {},
        template=get_file_template(config, file),
        role_map=config.role_map,
        system=config.system,
        turns=config.turns,
        accepts_images=True,
        file=file,
    )


def _finite(logprob: float) -> float:
    """Replaces minus infinity, which JSON does not support, with the limit that vLLM's server uses.

    Tokens that a structure excludes have this log-probability.
    """
    return max(logprob, -9999.0)


def _exit_if_broken(loop: EngineLoop) -> None:
    """Exits this process if a process of the engine has died. Ray starts another one and repeats its batches."""
    if loop.has_lost_worker:
        os._exit(1)
