"""Where an answer ends: the default stop strings, and the default limit."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.config.inference import InferenceConfig, SamplingConfig
from raylm.evaluation.measuring.stopping import add_stop_strings
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.questions.tasks import Question
from raylm.inference.backends.codec import TextCodec
from raylm.inference.backends.protocol import Request
from tests.data.support import write_rows
from tests.inference.backends.scripted_server import Reply, answer, listing, serve_script


def find_stops(
    prompt: str, reference: str = "", models: Sequence[InferenceConfig] = (), **settings: Any
) -> tuple[str, ...]:
    """Another row, which has no labels and a reference with all of them, must change nothing."""
    rows = [Question(0, (prompt,), (), (reference,), 0), Question(1, ("Why?",), (), (f"\n{prompt}",), 0)]
    job = Job("t", [], rows, TaskConfig(data="d", prompt="p", **settings))
    return add_stop_strings(EvaluateConfig(model="m"), job, models)[0].stop


@pytest.mark.parametrize(
    ("prompt", "chat", "expected"),
    [
        ("Question: Why?\nAnswer:", False, ["\nQuestion:"]),
        ("Q: Why?\nA: Let's think.", False, ["\nQ:"]),
        ("Do this.\n\n### Task:\nAdd.\n\n### Response:\n", False, ["\n### Task:"]),
        ("Problem: a\nSteps: b\nResult: c\n\nProblem: d\nSteps:", False, ["\nProblem:"]),
        ("Rate it.\n\nTitle: a\nReview: b\nStars:", False, ["\nReview:", "\nTitle:"]),
        ("Reply like this.\nSteps: ...\nResult: ...\n\nProblem: a\nSolution:", False, ["\nProblem:"]),
        ("The capital of Peru is", False, []),
        ("Question: Why?\nAnswer:", True, ["\nQuestion:"]),
        ("Reply like this.\nReason: ...\nAnswer: ...", True, []),
    ],
)
def test_the_labels_that_open_the_last_turn_end_an_answer(prompt: str, chat: bool, expected: list[str]) -> None:
    assert find_stops(prompt, chat=chat) == tuple(expected)
    assert find_stops(prompt, chat=chat, stop=["END"]) == ("END",)


def test_a_label_is_no_stop_string_if_a_good_answer_may_have_it() -> None:
    assert "\nAlice:" in find_stops("Alice: Hi.\nBob:", " Hi.")
    assert "\nAlice:" not in find_stops("Alice: Hi.\nBob:", " Hi.\nAlice: Bye.")
    assert "\nUser:" in find_stops("Write a dialogue.", "Hi.")
    assert find_stops("Write a dialogue.", "Hi.", rewards="score.py:one") == ()


@pytest.mark.parametrize(
    ("between", "expected"),
    [
        ("{{ eos_token }}User: ", ["\nUser:"]),
        ("{{ eos_token }}\n{{ eos_token }}user\n", ["\nuser\n"]),
        ("{{ eos_token }}[INST] ", ["[INST]"]),
        ("</answer>{{ eos_token }}", []),
    ],
)
def test_the_templates_next_turn_ends_an_answer(
    tiny_model_dir: Path, tmp_path: Path, between: str, expected: list[str]
) -> None:
    for file in tiny_model_dir.glob("*.json"):
        (tmp_path / file.name).write_bytes(file.read_bytes())
    turn = "{{ m.content }}{% if m.role == 'user' %} Reply:{% else %}" + between + "{% endif %}"
    (tmp_path / "chat_template.jinja").write_text("{% for m in messages %}" + turn + "{% endfor %}")
    models = [InferenceConfig(model=tmp_path)]
    assert find_stops("Why?", models=models, chat=True) == tuple(expected)
    assert find_stops("Why?", models=models) == ()


@pytest.mark.parametrize(
    ("prompt", "text", "has_ended"),
    [
        ("Go", "4\nQ:", True),
        ("Go", "4\nQ", False),
        ("Go", "<think>Hm.\nQ:", False),
        ("Go\n<think>", "Hm.\nQ:", False),
        ("Go\n<think>", "Hm.\nQ: Why?</think>4\nQ:", True),
    ],
)
def test_an_engine_stops_early_only_in_the_answer(
    tiny_model_dir: Path, prompt: str, text: str, has_ended: bool
) -> None:
    codec = TextCodec(InferenceConfig(model=tiny_model_dir))
    prompt_ids, token_ids = codec.tokenizer([prompt, text], add_special_tokens=False)["input_ids"]
    request = Request(prompt, SamplingConfig(), answer_stop=["\nQ:"])
    assert codec.has_ended(request, prompt_ids, token_ids) == has_ended


def test_a_stop_string_ends_a_local_models_answer_early(tiny_model_dir: Path, tmp_path: Path) -> None:
    data = write_rows(tmp_path / "t.jsonl", [{"prompt": "Hi", "completion": "Hello"}])
    settings = {"data": data, "metrics": "finished", "max_tokens": 20, "output": tmp_path}
    (whole,) = raylm.evaluate(tiny_model_dir, settings).rows_dataframe["text"]
    stop = whole.strip()[0]
    (row,) = raylm.evaluate(tiny_model_dir, settings, stop=[stop]).rows_dataframe.to_dict("records")
    assert (row["text"], row["finished"], row["notes"][-1]) == (
        whole.partition(stop)[0],
        False,
        "ended by a stop string",
    )
    cached = [json.loads(line)[1] for file in tmp_path.glob(".cache/*/*.jsonl") for line in file.open()]
    assert min(each["completion_tokens"] for each in cached) < max(each["completion_tokens"] for each in cached)


@pytest.mark.parametrize(
    ("settings", "task", "expected"),
    [
        ({"metrics": "exact_match"}, None, len("card_arrival") + 40),
        ({"metrics": ["exact_match", "chrf"]}, None, 1024),
        ({"metrics": "exact_match", "template": "auto"}, None, 4096),  # a served chat model may think
        ({}, {}, len("card_arrival") + 40),
        ({}, {"max_tokens": 7}, 7),
        ({}, {"pattern": r"\w+"}, 1024),
    ],
)
def test_short_labels_get_a_short_limit(
    tmp_path: Path, settings: dict[str, Any], task: dict[str, Any] | None, expected: int
) -> None:
    data = write_rows(tmp_path / "t.jsonl", [{"prompt": "Hi", "completion": text} for text in ("no", "card_arrival")])
    source = {"data": data, "template": "none"}
    if task is not None:
        definition = {"data": str(data), "prompt": "{{ prompt }}", "answer": "completion", **task}
        (tmp_path / "tasks.yaml").write_text(json.dumps({"tasks": {"labels": definition}}))
        source = {"tasks": tmp_path / "tasks.yaml"}
    with serve_script() as script:
        raylm.evaluate(script.url, source | settings, output=tmp_path)
    assert {request["max_tokens"] for request in script.requests} == {expected}


@pytest.mark.parametrize(
    "base",
    [
        answer("4\n\nQuestion: 5 hens", "length"),
        answer("4\n\nQ: 5 hens?\nA: 7"),
        answer("Let's see.\nQuestion: How many eggs?\nThere are 4"),
    ],
)
def test_gsm8k_grades_what_precedes_an_invented_question(tmp_path: Path, base: Reply) -> None:
    folder = tmp_path / "tasks"
    folder.mkdir()
    write_rows(folder / "gsm8k.jsonl", [{"question": f"{n} eggs?", "answer": "#### 4"} for n in range(12)])
    with serve_script() as script:
        script.models = listing("base", "damaged")
        script.reply = lambda text: base if '"base"' in text else answer("5")
        settings = {"tasks": "gsm8k", "task_data": folder, "output": tmp_path, "against": f"{script.url}#base"}
        assert raylm.evaluate(f"{script.url}#damaged", settings).verdict == "worse"
        script.requests.clear()
        raylm.evaluate(f"{script.url}#damaged", settings, stop=["hens"], resume=True)
    assert len(script.requests) == 2, "other stop strings cost only the trial requests"


def test_no_stop_string_applies_in_a_servers_unmarked_thinking(tmp_path: Path) -> None:
    def reply(text: str) -> Reply:
        return answer("Hm.</think>4") if '"new"' in text or "q0" in text else answer("So.\nQuestion: Hm", "length")

    data = write_rows(tmp_path / "t.jsonl", [{"question": f"q{row}", "answer": "4"} for row in range(10)])
    with serve_script() as script:
        script.models = listing("old", "new")
        script.reply = reply
        settings = {"against": f"{script.url}#old", "data": data, "metrics": "exact_match", "output": tmp_path}
        assert raylm.evaluate(f"{script.url}#new", settings).verdict == "cannot tell"
