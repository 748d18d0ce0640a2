"""Reads the prompts of online training. Rows can have every dataset format, and the answer can be missing.

Prompts are tokenized on the driver, because datasets of prompts are small. They are stored like the rows of other
trainings (data/tokenization/pipeline.py), with the values that reward functions get.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from raylm.config.data import DataConfig, SourceConfig
from raylm.config.objective import PROMPTS
from raylm.data.formats.content import PromptUse
from raylm.data.formats.parse import describe_column
from raylm.data.prompts import PromptParser
from raylm.data.schema import RowProblem, UnusedRow, as_row_problem
from raylm.data.sources.readers import format_position
from raylm.data.sources.resolve import SourceFile, count_unused_records, list_files
from raylm.data.templates.reasoning import ReasoningMarkers
from raylm.data.templates.resolve import AUTO, PLAIN, find_reasoning_markers, load_chat_template
from raylm.data.tokenization.pipeline import TokenizerSource, read_files
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.row_tokenizer import TOKENS_SCHEMA, compute_row_digest
from raylm.data.tokenization.table import TokenTable

PROMPTS_SCHEMA = TOKENS_SCHEMA.append(pa.field("place", pa.string())).append(pa.field("row", pa.large_string()))
"""`place`: file and row, for messages. `row`: JSON text with the arguments of reward functions, `prompt` and `columns`.
If the model is asked more than the prompt, such as a system text, `asked` is the whole conversation."""
NO_REWARDS = PromptUse(frozenset())
"""Use of prompts whose other columns no code gets."""


class PromptReader:
    """Converts rows of dataset files to tokenized prompts."""

    def __init__(
        self,
        files: Sequence[SourceFile],
        section: DataConfig,
        source: TokenizerSource,
        *,
        max_tokens: int,
        use: PromptUse = NO_REWARDS,
    ) -> None:
        """max_tokens: maximum length of a prompt. use: the columns that the code of the user gets.

        Raises DataError and ModelError if a template is not supported.
        """
        names = [file.template or section.template for file in files]
        encoders = _encoders(names, source.load(), source.name, section)
        self._encoders = [encoders[name] for name in names]
        self._readers = [
            PromptParser(file.format, file.columns, name, section.role_map, section.system, "last", file=file, use=use)
            for file, name in zip(files, names, strict=True)
        ]
        self._files = files
        self._max_tokens = max_tokens
        self._use = use

    def tokenize(self, rows: pa.Table) -> pa.Table:
        """Returns prompts (PROMPTS_SCHEMA) of raw rows (RAW_SCHEMA). The result contains unusable rows too."""
        return pa.Table.from_pylist([self._prompt(row) for row in rows.to_pylist()], PROMPTS_SCHEMA)

    def _prompt(self, raw: Mapping[str, Any]) -> dict[str, Any]:
        file = raw["file"]
        place = format_position(self._files[file].path, raw["index"], raw["line"])
        prompt = {**{name: raw[name] for name in ("file", "index", "line")}, "kind": PROMPTS, "place": place}
        ids: list[int] = []
        reason = ""
        problem = raw["problem"]
        text = ""
        try:
            if raw["text"] is None:
                raise RowProblem(problem)
            ids, text = self._read(raw["text"], raw["format"], file)
            prompt |= self._unused_columns(raw["text"], raw["format"], file)
        except Exception as error:
            fault = as_row_problem(error)
            reason = fault.reason
            problem = str(fault)
        digests = {
            "digest": compute_row_digest(text.encode(errors="surrogatepass")),
            "prompt": compute_row_digest(str(ids).encode()),
        }
        measures = {**digests, "length": len(ids), "loss_tokens": 0, "first": 0}
        tokens = {"input_ids": ids, "loss_mask": [False] * len(ids)}
        return {**prompt, **measures, **tokens, "reason": reason, "problem": problem, "row": text}

    def _unused_columns(self, text: str, form: str, file: int) -> dict[str, list[str]]:
        """Returns `omitted` and `content_columns` of a prompt."""
        reader = self._readers[file]
        row = reader.parse(reader.load(text), form)
        ignored = row.ignored_columns
        unused = [name for name in ignored if not self._use.uses(name, has_content=name in row.content_columns)]
        content = [name for name in row.content_columns if not self._use.may_omit(name)]
        return {
            "omitted": [describe_column(name) for name in unused],
            "content_columns": content if self._files[file].is_guessed(form) else [],
        }

    def _read(self, text: str, form: str, file: int) -> tuple[list[int], str]:
        reader = self._readers[file]
        row = reader.load(text)
        question = reader.question(row, form)
        messages = [dict(message) for message in question.messages]
        options = {"tools": list(question.tools), "chat_template_kwargs": question.chat_template_kwargs}
        if isinstance(row.get("prompt"), str) and self._encoders[file].is_rendered(row["prompt"]):
            raise RowProblem("has a prompt that already has the chat template.", "Write the prompt as messages.")
        ids = self._encoders[file].encode_conversation({"messages": messages, **options})
        if len(ids) > self._max_tokens:
            limit = "data.max_seq_len - rollout.max_tokens"
            raise UnusedRow("too_long", f"has {len(ids)} tokens, more than {limit} = {self._max_tokens}.", len(ids))
        return ids, serialize_reward_arguments(row, messages, options)


def serialize_reward_arguments(
    row: Mapping[str, Any], messages: Sequence[Mapping[str, Any]], options: Mapping[str, Any]
) -> str:
    """Returns the arguments of reward functions as JSON text (PROMPTS_SCHEMA).

    row: the dataset row. messages: what the model is asked. options: `tools` and `chat_template_kwargs`.
    """
    is_chat = isinstance(row.get("prompt"), list) or not {"messages", "conversations"}.isdisjoint(row)
    prompt = messages if is_chat else messages[-1]["content"]
    columns = {key: value for key, value in row.items() if key != "prompt"}
    is_all = not any(options.values()) and (is_chat or len(messages) == 1)
    asked = {} if is_all else {"asked": {"messages": messages, **options}}
    return json.dumps({"prompt": prompt, "columns": columns, **asked}, ensure_ascii=False)


def collect_end_token_ids(tokenizer: Any, name: str, section: DataConfig) -> list[int]:
    """Returns the control tokens that end an answer with the templates of the datasets, or with `data.template`, which
    sessions and agents use. name: name of the model."""
    settings = {section.template, *(source.template for source in (*section.train, *section.eval) if source.template)}
    settings -= {PLAIN} if tokenizer.chat_template else {PLAIN, AUTO}
    templates = [load_chat_template(setting, tokenizer, name, section.template_options) for setting in settings]
    return sorted({tokenizer.convert_tokens_to_ids(token) for template in templates for token in template.end_tokens()})


def collect_reasoning_markers(tokenizer: Any, name: str, section: DataConfig) -> tuple[ReasoningMarkers, ...]:
    """Returns the markers of thinking in answers to the prompts. name: name of the model."""
    settings = [section.template, *(source.template for source in (*section.train, *section.eval) if source.template)]
    return find_reasoning_markers(settings, tokenizer, name, section.template_options)


def _encoders(names: Sequence[str], tokenizer: Any, model: str, section: DataConfig) -> dict[str, PromptEncoder]:
    return {name: PromptEncoder(tokenizer, model, name, section.template_options) for name in dict.fromkeys(names)}


def read_prompts(
    sources: Sequence[SourceConfig],
    section: DataConfig,
    source: TokenizerSource,
    *,
    max_tokens: int,
    seed: int,
    files: Sequence[SourceFile] = (),
    use: PromptUse = NO_REWARDS,
) -> tuple[TokenTable, DataReport]:
    """Reads and tokenizes the prompts of datasets. Needs an initialized Ray. See `tokenize_files`."""
    import ray

    files = files or list_files(sources)
    count_unused_records(files)
    reader = PromptReader(files, section, source, max_tokens=max_tokens, use=use)
    blocks = [reader.tokenize(raw) for raw in read_files(range(len(files)), files, section, seed)]
    table, report = make_table(blocks, files, sources, use)
    return replace(table, refs=[ray.put(block) for block in blocks]), report
