import json
from pathlib import Path
from typing import Any

import pytest

from raylm.data.prompts import NO_REWARDS
from tests.data.advice_support import QUESTION, Row, map_columns, name_of, refuse, train_on, write

OPTIONS = ["lead", "granite", "cork", "gold"]


@pytest.mark.parametrize(
    ("row", "label"),
    [
        ({"text": QUESTION, "category": "card_arrival"}, "card_arrival"),
        ({"class": 0, "text": "Hi"}, "0"),
        ({"Abteilung": "Hafen", "text": QUESTION}, "Hafen"),
        ({"text": QUESTION, "is_spam": 1}, "1"),
        ({"text": QUESTION, "score": 4}, "4"),
        ({"text": QUESTION, "labels": ["sea", "time"]}, '["sea", "time"]'),
        ({"id": 7, "text": QUESTION, "label": 3, "label_text": "sea"}, "sea"),
        ({"textID": "ab12", "text": QUESTION, "mood": "calm"}, "calm"),
        ({"text": QUESTION, "label": "sea", "date": "2026-01-02"}, "sea"),
        ({"text": QUESTION, "y": 1.0}, "1.0"),
        ({"text": QUESTION, "score": 0.3}, "0.3"),
        ({"text": QUESTION, "language": "en"}, "en"),
        ({"text": QUESTION, "age": "18-24"}, "18-24"),
        ({"review": QUESTION, "rating": 5}, "5"),
    ],
)
def test_labels_stop_a_run_and_are_trained_once_mapped(row: Row, label: str, tokenizer: Any, tmp_path: Path) -> None:
    prompt = "text" if "text" in row else "review"
    (response,) = (name for name, value in row.items() if label in (value, json.dumps(value)))
    for name in ("a.jsonl", "a.csv"):
        path = write(tmp_path / name, [row])
        refuse(path, tokenizer)
        (rendered,) = train_on(map_columns(path, prompt=prompt, response=response), tokenizer)
        assert rendered.endswith(f"{row.get('text', QUESTION)}<|im_end|>\n<|im_start|>assistant\n{label}<|im_end|>\n")


@pytest.mark.parametrize(
    "metadata",
    [
        {"doc_id": 7},
        {"": 0},
        {"__index_level_0__": 0},
        {"source": "wiki"},
        {"title": "Tides"},
        {"meta": {"set": "web"}},
        {"crawled": "2026-01-02"},
        {"id": 7, "quality_score": 0.93},
        {"url": "", "category": "sea"},
    ],
    ids=name_of,
)
def test_plain_text_with_metadata_needs_no_setting(metadata: Row, tokenizer: Any, tmp_path: Path) -> None:
    for name in ("a.jsonl", "a.csv"):
        assert train_on(write(tmp_path / name, [{**metadata, "text": QUESTION}]), tokenizer) == [
            f"{QUESTION}<|im_end|>"
        ]


@pytest.mark.parametrize("labels", [{"label": 1, "topic": "sea"}, {"label_1": "sea", "label_2": "tide"}], ids=name_of)
def test_several_labels_stop_a_run(labels: Row, tokenizer: Any, tmp_path: Path) -> None:
    refuse(write(tmp_path / "a.jsonl", [{"text": QUESTION, **labels}]), tokenizer)


def test_prompts_do_not_need_their_labels(tokenizer: Any, tmp_path: Path) -> None:
    (prompt,) = train_on(write(tmp_path / "a.csv", [{"text": QUESTION, "category": "sea"}]), tokenizer, NO_REWARDS)
    assert "sea" not in prompt


@pytest.mark.parametrize(
    "columns",
    [
        {"choices": OPTIONS, "answer": "C"},
        {"choices": OPTIONS, "answer": 2},
        {"options": "|".join(OPTIONS), "response": "The answer is (C)."},
        {**dict(zip("ABCD", OPTIONS, strict=True)), "answer": "C"},
        {"option_1": "lead", "option_2": "cork", "answer": "2"},
        {"answers": {"text": ["cork", "wood"], "votes": [3, 1]}},
    ],
    ids=name_of,
)
def test_options_and_alternative_answers_stop_a_run(columns: Row, tokenizer: Any, tmp_path: Path) -> None:
    for name in ("a.jsonl", "a.csv"):
        refuse(write(tmp_path / name, [{"question": "Which one floats?", **columns}]), tokenizer)


@pytest.mark.parametrize(
    ("choices", "answer"), [(OPTIONS, "cork"), (["A. lead", "B. cork"], "B"), ({"A": "lead", "B": "cork"}, "B")]
)
def test_options_can_be_joined_to_the_question(choices: Any, answer: str, tokenizer: Any, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [{"question": "Which one floats?", "choices": choices, "answer": answer}])
    (rendered,) = train_on(map_columns(path, question="question,choices"), tokenizer)
    assert rendered.count(answer) == 2
