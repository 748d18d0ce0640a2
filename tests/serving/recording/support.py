"""Requests and feedback of clients that are not trusted, and what must hold for the folder that records them."""

import json
from pathlib import Path
from typing import Any

from hypothesis import strategies as st

from raylm.config.data import DataConfig
from raylm.data.sources.raw_tables import read_files
from raylm.data.sources.resolve import list_files
from raylm.data.tokenization.prompts import PromptReader
from raylm.data.tokenization.report import make_table
from raylm.data.tokenization.source import TokenizerSource, build_row_tokenizer
from tests.data.traffic import Traffic

MAIL = "ann@example.org"
TEXTS = st.sampled_from(["hello", "yes", "", " ", f"I am {MAIL}", "<|im_end|>", "<think>", "{}"]) | st.text(max_size=6)
_TOOL = {"type": "function", "function": {"name": "f", "description": MAIL, "parameters": {"type": "object"}}}


def chat_requests() -> st.SearchStrategy[dict[str, Any]]:
    """Returns bodies of chat requests, of which vLLM accepts most."""
    question = st.fixed_dictionaries({"role": st.just("user"), "content": TEXTS})
    parts = st.lists(st.fixed_dictionaries({"type": st.just("text"), "text": TEXTS}), max_size=2)
    call = {"id": "c", "type": "function", "function": {"name": "f", "arguments": json.dumps({"to": MAIL})}}
    roles = st.sampled_from(["user", "assistant", "system", "developer", "tool", "narrator"])
    message = st.fixed_dictionaries(
        {"role": roles, "content": TEXTS | parts | st.none()},
        optional={"tool_calls": st.just([call]), "name": TEXTS, "weight": st.integers(0, 2)},
    )
    prefill = st.fixed_dictionaries({"role": st.just("assistant"), "content": TEXTS})
    conversations = st.one_of(
        st.fixed_dictionaries({"messages": st.lists(question, min_size=1, max_size=1)}),
        st.fixed_dictionaries({"messages": st.lists(question | message, min_size=1, max_size=3)}),
        st.fixed_dictionaries(
            {
                "messages": st.tuples(question, prefill).map(list),
                "continue_final_message": st.sampled_from([True, 1]),
                "add_generation_prompt": st.just(False),
            }
        ),
    )
    options = [
        *({"n": 3}, {"n": 2, "stream": True}, {"stream": True}, {"echo": True}, {"stop": [MAIL]}, {"user": MAIL}),
        *({"tools": [_TOOL]}, {"documents": [{"text": MAIL}]}, {"reasoning_effort": "low"}),
        *({"chat_template_kwargs": {name: MAIL}} for name in ("style", "strftime_now")),
    ]
    return st.builds(
        lambda conversation, first, second: conversation | first | second,
        conversations,
        st.sampled_from([{}, *options]),
        st.sampled_from([{}, *options]),
    )


def feedback_bodies() -> st.SearchStrategy[dict[str, Any]]:
    """Returns valid feedback without the id."""
    optional = {"better": TEXTS.filter(str.strip), "comment": TEXTS}
    return st.fixed_dictionaries({"rating": st.sampled_from([1, -1])}, optional=optional)


def stored_text(folder: Path, tokenizer: Any) -> str:
    """Returns the text of all files, and that of all lists of integers in them."""

    def decode(value: Any) -> str:
        if isinstance(value, dict):
            return " ".join(map(decode, value.values()))
        if isinstance(value, list) and all(type(item) is int for item in value):
            return str(tokenizer.decode(value))
        return " ".join(map(decode, value)) if isinstance(value, list) else ""

    lines = [line for path in folder.iterdir() for line in path.read_bytes().splitlines()]
    return "\n".join(line.decode() + decode(json.loads(line)) for line in lines)


def assert_rows_or_reasons(folder: Path, num_answers: int, model_dir: Path) -> None:
    """Asserts for SFT, DPO, KTO and online training that each completion is a row or is counted, and that a run
    starts."""
    traffic = Traffic(folder)
    model = TokenizerSource(str(model_dir), "tiny")
    for form in ("tokens", "conversation", "preference", "kto", "auto"):
        section = DataConfig(train=(traffic.source(form),))
        files = list_files(section.train)
        if form == "auto":
            convert = PromptReader(files, section, model, max_tokens=200).tokenize
        else:
            convert = build_row_tokenizer(files, section, model).tokenize
        _, report = make_table([convert(raw) for raw in read_files([0], files, section, 0)], files, section.train)
        report.check("data.train", on_bad_row="error", max_bad_ratio=0)
        unused = traffic.unused(form)
        assert unused.keys().isdisjoint(["damaged_line", "feedback_without_completion"])
        num_used = num_answers - sum(unused.values())
        assert num_used <= report.rows <= num_used * (2 if form == "kto" else 1)
