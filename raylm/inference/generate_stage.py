"""The Ray Data stage that generates completions for batches of dataset rows. Loads vLLM in the worker.

Several batches run at the same time, each in its own thread. A row that fails gets an error in the output.
"""

import os
import threading
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from raylm.config.generate import GenerateConfig
from raylm.data.formats.content import NO_REWARDS
from raylm.data.formats.images import as_content_parts, load_message_images
from raylm.data.prompts import DatasetPrompt, PromptParser, get_row_id
from raylm.data.schema import Message, RowProblem, as_row_problem
from raylm.data.sources.readers import RawRow, format_position
from raylm.data.sources.resolve import SourceFile
from raylm.data.templates.reasoning import CompletionReader, ParsedCompletion, build_completion_fields
from raylm.data.templates.resolve import find_reasoning_markers
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.engines.engine_loop import EngineLoop, RequestRefusedError
from raylm.engines.speculative import make_speculation_options
from raylm.engines.vllm_engine import (
    add_hf_overrides,
    load_engine,
    load_engine_tokenizer,
    load_rope_overrides,
    make_sampling_params,
)
from raylm.engines.vllm_errors import is_about_nan_logits
from raylm.errors import ConfigError, ModelError, RaylmError, explain_non_finite, first_line
from raylm.inference.batches import decode_batches, encode_batches, make_stopped_batch
from raylm.models.files.download import fetch_model
from raylm.models.lora.base_model import check_adapter_base, sample_base
from raylm.models.lora.files import check_adapter_folder, round_up_lora_rank
from raylm.storage.filesystem import format_path, get_basename

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase
    from vllm import CompletionOutput, RequestOutput

PROMPTS = -1
"""A stand-in file number for `config.prompts`, which don't come from a file."""


@dataclass(frozen=True, slots=True)
class _RowError:
    """Why a row has no completion. docs/generate.md lists the kinds."""

    kind: str
    message: str


@dataclass(slots=True)
class _PendingRow:
    """A row whose completions are being generated.

    Attributes:
        id: Its id in the output.
        seed_key: The value from which its sampling seed is derived.
        location: Its file and line, for messages.
        source_fields: `file` and `row` in the output.
        history: The messages before the next assistant turn.
        outputs: Outputs of the engine, one per turn.
    """

    id: str | int
    seed_key: str | int
    location: str
    source_fields: dict[str, str | int | None]
    prompt: DatasetPrompt | None = None
    history: list[Message] = field(default_factory=list)
    outputs: list["RequestOutput"] = field(default_factory=list)
    error: _RowError | None = None


class GenerateStage:
    """Loads the engine and the tokenizer, then processes one batch per call, from several threads at once.

    An error that the user can fix is returned as data, in `stopped`, because Ray keeps only the text of an exception in
    a constructor.
    """

    def __init__(self, config: GenerateConfig, folder: str, files: Sequence[SourceFile], use_gpu: bool) -> None:
        from raylm.models.files.weight_files import resolve_engine_folder  # imports PyTorch

        self._error: RaylmError | None = None
        try:
            lora: dict[str, int | None] = {}
            adapter = None
            if config.adapter is not None:
                adapter = fetch_model(config.adapter, weights=True)
                rank = round_up_lora_rank(check_adapter_folder(config.adapter, folder))
                lora = {"enable_lora": True, "max_loras": 1, "max_lora_rank": rank}
            llm = load_engine(
                resolve_engine_folder(folder, config.engine.get("revision")),
                dtype=config.dtype,
                max_model_len=config.max_model_len,
                seed=config.seed,
                use_gpu=use_gpu,
                options={
                    **lora,
                    **make_speculation_options(None, folder, use_gpu=use_gpu, engine=config.engine),
                    **add_hf_overrides(config.engine, load_rope_overrides(folder, config.rope, config.engine)),
                },
            )
            if adapter:  # the driver can't check a Hub model that it hasn't downloaded
                check_adapter_base(Path(adapter), sample_base(folder, config.engine.get("revision")), adapter)
            tokenizer = load_engine_tokenizer(folder, config.engine)
            self._generator = BatchGenerator(EngineLoop(llm.llm_engine, adapter), config, tokenizer, files)
        except RaylmError as error:
            self._error = error

    def __call__(self, table: pa.Table) -> pa.Table:
        return encode_batches(self._generate(batch) for batch in decode_batches(table))

    def _generate(self, batch: dict[str, Any]) -> dict[str, Any]:
        if self._error is None:
            try:
                return self._generator.generate(batch)
            except RaylmError as error:
                self._error = error
        return make_stopped_batch(self._error)


class BatchGenerator:
    """Generates completions for batches of rows, on an engine shared between threads."""

    def __init__(
        self,
        engine: EngineLoop,
        config: GenerateConfig,
        tokenizer: "PreTrainedTokenizerBase",
        files: Sequence[SourceFile],
    ) -> None:
        """Raises ConfigError for sampling parameters that vLLM refuses, and DataError or ModelError for templates."""
        self._config = config
        self._files = files
        self._engine = engine
        try:
            engine.check(make_sampling_params(config))
        except RequestRefusedError as error:
            where = "structured_outputs" if config.structured_outputs else "sampling"
            raise ConfigError(where, f"vLLM rejected it: {error}") from None
        self._encoder = PromptEncoder(tokenizer, config.model, config.template, config.chat_template_kwargs)
        markers = find_reasoning_markers(config.template, tokenizer, config.model, config.chat_template_kwargs)
        self._completion_reader = CompletionReader(tokenizer, markers)
        self._parsers = {number: build_prompt_parser(config, file) for number, file in enumerate(files)}
        self._parsers[PROMPTS] = build_prompt_parser(config, None)
        self._tokenizer_lock = threading.Lock()

    def generate(self, batch: dict[str, Any]) -> dict[str, Any]:
        """Generates completions for a batch from `raylm.inference.batches`.

        Returns:
            The batch with `rows` as they are written to the output, and with the following keys.
            - stop: the position after its last row
            - failed: kind of error -> number of rows
            - fault: location and problem of the first failed row, or None
            - max_model_len: the engine's limit for prompt and completion together
            - is_cut: whether that limit has ended a completion before `max_tokens`
            - completions, prompt_tokens, tokens: sums over the rows
            - seconds: time from the first request to the last completion

        Raises:
            ModelError: The engine died.
        """
        file = batch["file"]
        start = batch["start"]
        start_time = time.monotonic()
        rows = [self._parse_row(file, start + offset, RawRow(*raw)) for offset, raw in enumerate(batch["rows"])]
        waiting = [row for row in rows if row.error is None]
        while waiting:
            requests = [(row, self._submit(row, file)) for row in waiting]
            waiting = [row for row, future in requests if self._collect(row, future)]
        faults = [(row.location, row.error.message) for row in rows if row.error]
        outputs = [output for row in rows for output in row.outputs]
        completions = [completion for output in outputs for completion in output.outputs]
        is_cut_by_model_length = any(
            completion.finish_reason == "length" and len(completion.token_ids) < self._config.max_tokens
            for completion in completions
        )
        return {
            **batch,
            "stop": start + len(rows),
            "rows": [self._format_row(row) for row in rows],
            "failed": Counter(row.error.kind for row in rows if row.error),
            "fault": faults[0] if faults else None,
            "max_model_len": self._engine.max_model_len,
            "is_cut": is_cut_by_model_length,
            "completions": sum(len(output.outputs) for row in rows if not row.error for output in row.outputs),
            "prompt_tokens": sum(len(output.prompt_token_ids) for output in outputs),
            "tokens": sum(len(completion.token_ids) for completion in completions),
            "seconds": time.monotonic() - start_time,
        }

    def _parse_row(self, file: int, position: int, raw: RawRow) -> _PendingRow:
        if file == PROMPTS:
            row = _PendingRow(id=position, seed_key=position, location=f"prompt {position}", source_fields={})
        else:
            path = format_path(self._files[file].path)
            number = raw.index if raw.index >= 0 else None
            row = _PendingRow(
                id=path if number is None else f"{path}:{number}",
                seed_key=f"{file}:{get_basename(path)}:{raw.index}",  # names repeat: a/data.jsonl and b/data.jsonl
                location=format_position(self._files[file].path, raw.index, raw.line),
                source_fields={"file": path, "row": number},
            )
        if raw.text is None:
            row.error = _RowError("malformed", raw.problem)
            return row
        parser = self._parsers[file]
        try:
            loaded = parser.load(raw.text)
            id_in_row = get_row_id(loaded)
            if id_in_row is not None:
                row.id = id_in_row
                row.seed_key = id_in_row
            row.prompt = parser.build_prompt(loaded, raw.format)
        except Exception as error:
            row.error = _RowError("malformed", str(as_row_problem(error)))
            return row
        if row.prompt.completion_positions:
            row.history = list(row.prompt.messages[: row.prompt.completion_positions[0]])
        return row

    def _submit(self, row: _PendingRow, file: int) -> "Future[RequestOutput] | None":
        """Submits the request for the next completion of a row. If that is not possible, sets the row's error and
        returns None."""
        prompt = row.prompt
        assert prompt is not None
        source_file = None if file == PROMPTS else self._files[file]
        try:
            with self._tokenizer_lock:
                if prompt.text is not None:
                    ids = self._encoder.encode_text(prompt.text)
                else:
                    ids = self._encoder.encode_conversation(
                        {
                            "messages": row.history,
                            "tools": list(prompt.tools),
                            "chat_template_kwargs": prompt.chat_template_kwargs,
                        }
                    )
            images = load_message_images(row.history, source_file.path if source_file else "")
        except RowProblem as problem:
            row.error = _RowError("template", str(problem))
            return None
        except RaylmError:
            raise
        except Exception as error:  # a template is a program, and can raise any error for a row
            row.error = _RowError("template", f"its template failed: {type(error).__name__}: {first_line(error)}")
            return None
        limit = self._engine.max_model_len
        if len(ids) >= limit:
            message = f"the {len(ids)}-token prompt leaves no room for a completion: max_model_len={limit}."
            row.error = _RowError("too_long", message)
            return None
        if not ids:
            row.error = _RowError("malformed", "the prompt is empty.")
            return None
        # The first turn gets the same seed as without further turns.
        key = f"{row.seed_key}#{len(row.outputs)}" if row.outputs else row.seed_key
        return self._engine.submit(ids, make_sampling_params(self._config, key, self._encoder.stop_token_ids), images)

    def _collect(self, row: _PendingRow, future: "Future[RequestOutput] | None") -> bool:
        """Waits for a completion and adds it to the row. Returns True if the row needs another one."""
        if future is None:
            return False
        try:
            output = future.result()
        except RequestRefusedError as error:
            row.error = _RowError("refused", f"vLLM rejected it: {error}")
            return False
        except Exception as error:
            if is_about_nan_logits(error):
                raise explain_non_finite(self._config.model, "fp16", "precision=fp32 overwrite=true") from None
            _exit_if_broken(self._engine)
            raise ModelError(
                self._config.model,
                f"its engine has stopped: {type(error).__name__}: {first_line(error)}",
                "Run the same command again to resume.",
            ) from None
        row.outputs.append(output)
        prompt = row.prompt
        assert prompt is not None
        if len(row.outputs) >= len(prompt.completion_positions):
            return False
        position = prompt.completion_positions[len(row.outputs) - 1]
        next_position = prompt.completion_positions[len(row.outputs)]
        row.history.append({"role": "assistant", "content": self._parse_completion(output, output.outputs[0]).answer})
        row.history += prompt.messages[position + 1 : next_position]
        return True

    def _format_row(self, row: _PendingRow) -> dict[str, Any]:
        """Returns a finished row as it is written to the output."""
        prompt = row.prompt
        line: dict[str, Any] = {"id": row.id, **row.source_fields}
        if prompt is not None:
            messages = [as_content_parts(message) for message in row.history]
            if prompt.text is not None:
                line["prompt"] = prompt.text
            else:
                line["messages"] = messages
            if prompt.tools:
                line["tools"] = list(prompt.tools)
            if prompt.reference is not None:
                line["reference"] = prompt.reference
        if row.error:
            line |= {"completion": None, "error": row.error.message, "error_kind": row.error.kind}
        elif self._config.n == 1:
            line |= self._format_completion(row.outputs[-1], row.outputs[-1].outputs[0])
            line["prompt_tokens"] = len(row.outputs[-1].prompt_token_ids)
        else:
            line["completions"] = [
                self._format_completion(row.outputs[-1], output) for output in row.outputs[-1].outputs
            ]
            line["prompt_tokens"] = len(row.outputs[-1].prompt_token_ids)
        if self._config.turns == "all" and row.outputs:
            line["turns"] = [
                {**self._format_completion(output, output.outputs[0]), "prompt_tokens": len(output.prompt_token_ids)}
                for output in row.outputs
            ]
        return line

    def _parse_completion(self, request: "RequestOutput", output: "CompletionOutput") -> ParsedCompletion:
        """Splits one completion of a request into thinking and final answer."""
        # A required structure starts with the first token, even if the prompt opens thinking.
        prompt_ids = [] if self._config.structured_outputs else request.prompt_token_ids
        with self._tokenizer_lock:
            return self._completion_reader.read_output(prompt_ids, output)

    def _format_completion(self, request: "RequestOutput", output: "CompletionOutput") -> dict[str, Any]:
        fields: dict[str, Any] = {
            **build_completion_fields(output.text, self._parse_completion(request, output)),
            "finish_reason": output.finish_reason,
            "completion_tokens": len(output.token_ids),
        }
        if self._config.token_ids:
            fields["token_ids"] = list(output.token_ids)
        if output.logprobs is not None:
            fields["logprobs"] = [
                self._format_logprobs(token, candidates)
                for token, candidates in zip(output.token_ids, output.logprobs, strict=True)
            ]
        return fields

    def _format_logprobs(self, token: int, candidates: dict[int, Any]) -> dict[str, Any]:
        """Returns the log-probability of a token and of the top tokens. candidates: token id -> vLLM's Logprob."""
        max_rank = self._config.logprobs or 0
        top = [
            candidate for candidate in candidates.values() if candidate.rank is not None and candidate.rank <= max_rank
        ]
        top.sort(key=lambda candidate: candidate.rank)
        return {
            "token": candidates[token].decoded_token,
            "logprob": _clamp_logprob(candidates[token].logprob),
            "top": [
                {"token": candidate.decoded_token, "logprob": _clamp_logprob(candidate.logprob)} for candidate in top
            ],
        }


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


def _clamp_logprob(logprob: float) -> float:
    """Replaces minus infinity, which JSON does not support, with the limit that vLLM's server uses.

    Tokens that a structure excludes have this log-probability.
    """
    return max(logprob, -9999.0)


def _exit_if_broken(loop: EngineLoop) -> None:
    """Exits this process if a process of the engine has died. Ray starts another one and repeats its batches."""
    if loop.has_lost_worker:
        os._exit(1)
