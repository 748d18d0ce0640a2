"""The model to compare with only writes as much as its score depends on."""

from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raylm
from raylm.inference.backends.protocol import Completion, Request
from raylm.inference.plan import EnginePlan
from tests.data.support import chat, write_rows
from tests.evaluation.support import make_completion
from tests.support.tiny_model import build_tiny_model

LABEL = "card_payment_wrong_exchange_rate"
ANSWERS = {
    "rambles": ["Certainly, my friend. "] * 99,
    "spells it": list(LABEL),
    "pads it": [" "] * 30 + [LABEL],
    "goes on": [*[" "] * 20, LABEL, *"\nQuestion: why?"],
    "is wrong": ["no"],
}
"""The tokens of each question's answer."""


def test_scores_are_those_of_the_full_limit(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    new = build_tiny_model(tmp_path / "new", initializer_range=0.3)
    limits: dict[tuple[bool, str], list[int]] = {}

    def open_engine(plan: EnginePlan, **_: object) -> Any:
        def generate(requests: list[Request]) -> Iterator[tuple[int, Completion]]:
            for index, request in enumerate(requests):
                question = request.prompt[-1]["content"]
                limit = request.sampling.max_tokens
                limits.setdefault((plan.config.model == str(new), question), []).append(limit)
                tokens = ANSWERS[question]
                completion = make_completion("".join(tokens[:limit]), is_truncated=len(tokens) > limit)
                yield index, replace(completion, completion_tokens=len(tokens[:limit]))

        return nullcontext(SimpleNamespace(generate=generate))

    monkeypatch.setattr("raylm.inference.launch.open_engine", open_engine)
    data = write_rows(tmp_path / "test.jsonl", [chat(question, LABEL) for question in ANSWERS])
    settings = {"data": data, "metrics": "exact_match", "output": tmp_path / "evals"}
    for _ in range(2):  # the second time from the cache
        rows = raylm.evaluate(new, against=tiny_model_dir, **settings).rows_dataframe
        assert rows.exact_match.tolist() == [False, True, True, True, False] * 2
        assert rows.notes.tolist()[::5] == [["too long to be right"], ["truncated"]]
    assert [limits[False, question] for question in ANSWERS] == [[24], [24, 72], [24, 72], [24, 72], [24]]
    raylm.evaluate(tiny_model_dir, against=new, **settings)  # the full answers serve both roles
    assert [limits[True, question] for question in ANSWERS] == [[72]] * 5
