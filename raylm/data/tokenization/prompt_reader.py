"""Reads prompts for online RL. Any dataset format works, and the completion is optional.

As in offline training, data is read in windows (data/streaming/window_reader.py). Each prompt carries its reward
function arguments.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from raylm.config.data import DataConfig
from raylm.config.objective import PROMPTS
from raylm.data.detection.resolve import SourceFile
from raylm.data.formats.hashes import SplitHashes, hash_conversation
from raylm.data.formats.parsed_row import describe_column
from raylm.data.formats.renaming import fold_name
from raylm.data.problems import DropReason, RowProblem, UnusedRow, as_row_problem
from raylm.data.prompts import DatasetPrompt, PromptOptions, PromptParser, serialize_reward_arguments
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.data.tokenization.row_tokenizer import TOKENS_SCHEMA
from raylm.data.tokenization.source import TokenizerSource
from raylm.data.tokenization.table import compute_row_digest, digest_tools
from raylm.storage.filesystem import format_path

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

PROMPTS_SCHEMA = TOKENS_SCHEMA.append(pa.field("path", pa.string())).append(pa.field("row", pa.large_string()))
"""`path`: the file, without credentials. `row`: JSON text with the arguments of reward functions, `prompt` and
`columns`. If the model gets more than the prompt, such as a system prompt, `template_input` is the whole
conversation."""


class PromptReader:
    """Converts rows of dataset files to tokenized prompts."""

    def __init__(
        self,
        files: Sequence[SourceFile],
        config: DataConfig,
        source: TokenizerSource,
        tokenizer: "PreTrainedTokenizerBase",
        options: PromptOptions,
    ) -> None:
        """Loads the chat template. Its arguments and errors are the same as RowTokenizer's."""
        use = options.use
        self._encoder = PromptEncoder(
            tokenizer, source.name, config.template, config.template_options, config.fallback_template
        )
        self._parsers = [
            PromptParser(
                file.format, file.columns, config.template, config.role_map, config.system, "last", file=file, use=use
            )
            for file in files
        ]
        self._files = files
        self._max_tokens = options.max_tokens
        self._use = use

    def tokenize(self, rows: pa.Table) -> pa.Table:
        """Converts raw rows (RAW_SCHEMA) to prompts (PROMPTS_SCHEMA). Unusable rows are included."""
        return pa.Table.from_pylist([self._tokenize_row(row) for row in rows.to_pylist()], PROMPTS_SCHEMA)

    def _tokenize_row(self, raw: Mapping[str, Any]) -> dict[str, Any]:
        file = raw["file"]
        path = format_path(self._files[file].path)
        columns = {**{name: raw[name] for name in ("file", "index", "line")}, "kind": PROMPTS, "path": path}
        ids: list[int] = []
        reason = ""
        problem = raw["problem"]
        reward_arguments = ""
        hashes = SplitHashes()
        is_chat = False
        try:
            if raw["text"] is None:
                raise RowProblem(problem)
            parser = self._parsers[file]
            row = parser.load(raw["text"])
            prompt = parser.build_prompt(row, raw["format"])
            is_chat = prompt.text is None
            columns["tools_digest"] = digest_tools(prompt.tools)
            ids, reward_arguments = self._encode_prompt(row, parser.load_mapped(raw["text"]), prompt)
            system = {"role": "system", "content": parser.system}
            hashes = hash_conversation([turn for turn in prompt.list_messages() if turn != system], [raw["text"]])
            columns["omitted"] = [describe_column(name) for name in prompt.ignored_columns if not self._use.uses(name)]
        except Exception as error:
            row_problem = as_row_problem(error)
            reason = row_problem.reason
            problem = str(row_problem)
            columns["dropped_tokens"] = row_problem.num_tokens
        return {
            **columns,
            "digest": compute_row_digest(reward_arguments.encode(errors="surrogatepass")),
            "prompt": hashes.prompt,
            "prefixes": hashes.prefixes,
            "length": len(ids),
            "loss_tokens": 0,
            "first": 0,
            "uses_fallback_template": is_chat and self._encoder.uses_fallback_template,
            "input_ids": ids,
            "loss_mask": [False] * len(ids),
            "reason": reason,
            "problem": problem,
            "row": reward_arguments,
        }

    def _encode_prompt(
        self, row: Mapping[str, Any], mapped: Mapping[str, Any], prompt: DatasetPrompt
    ) -> tuple[list[int], str]:
        """Returns the token IDs of a row's prompt, and the arguments of reward functions as JSON text."""
        messages = prompt.list_messages()
        options = {"tools": list(prompt.tools), "chat_template_kwargs": prompt.chat_template_kwargs}
        texts = [value for name, value in row.items() if fold_name(name) == "prompt" and isinstance(value, str)]
        if any(map(self._encoder.is_rendered, texts)):
            raise RowProblem("has a prompt with the chat template already applied.", "Write the prompt as messages.")
        if prompt.text is None:
            ids = self._encoder.encode_conversation({"messages": messages, **options})
        else:
            ids = self._encoder.encode_text(prompt.text)
        if not ids:
            raise RowProblem("has no text to continue.")
        if len(ids) > self._max_tokens:
            limit = "data.max_seq_len - rollout.max_tokens"
            problem = f"has {len(ids)} tokens, more than {limit} = {self._max_tokens}."
            raise UnusedRow(DropReason.TOO_LONG, problem, len(ids))
        return ids, serialize_reward_arguments(row, mapped, messages, options)
