"""A chat template with defaults, and the input profile of rows."""

import json
from functools import cache
from typing import Any

from raylm.config.data import SourceConfig
from raylm.data.sources.resolve import SourceFile
from raylm.data.tokenization.report import make_table
from raylm.models.export.input_profile import InputProfile
from tests.data.support import rows_of, table_of
from tests.tiny import build_tokenizer

SYSTEM = "You answer customers of Example Ltd."
DEFAULT_SYSTEM = "You are tiny."
PARAMETERS = {"type": "object", "properties": {"order": {"type": "string"}, "day": {"type": "integer"}}}
TOOLS: list[Any] = [
    {"type": "function", "function": {"name": "find", "description": "Finds.", "parameters": PARAMETERS}},
    {"type": "function", "function": {"name": "stop"}},
]
TEMPLATE = (
    "{% if persona is not defined %}{% set persona = 'Tiny' %}{% endif %}{{ persona }}"
    "{% if tools %}{{ tools | tojson }}{% endif %}"
    f"{{% if messages[0].role != 'system' %}}<|im_start|>system\n{DEFAULT_SYSTEM}<|im_end|>\n{{% endif %}}"
    "{% for message in messages %}<|im_start|>{{ message.role }}\n"
    "{% if message.role == 'assistant' and loop.last %}<think>\n{{ message.reasoning }}\n</think>\n\n{% endif %}"
    "{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n"
    "{% if enable_thinking is false %}<think>\n\n</think>\n\n{% endif %}{% endif %}"
)
"""Thinks unless it is turned off, as that of Qwen 3."""


@cache
def build_thinking_tokenizer() -> Any:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = TEMPLATE
    return tokenizer


def profile_rows(rows: list[dict[str, Any]], **options: Any) -> InputProfile | None:
    """Returns the profile of rows in TEMPLATE. options: of the section `data`."""
    block = rows_of(build_thinking_tokenizer(), **options).tokenize(table_of([json.dumps(row) for row in rows]))
    _, report = make_table([block], [SourceFile("a")], [SourceConfig(path="a")])
    return report.inputs.build_profile(report.used, is_sample=False)
