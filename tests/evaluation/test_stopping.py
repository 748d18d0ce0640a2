"""Where an answer ends: the default stop strings, and the default limit."""

import json
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.evaluation import TaskConfig
from raylm.config.inference import InferenceConfig, SamplingConfig
from raylm.evaluation.jobs import Job
from raylm.evaluation.stopping import find_stop_strings
from raylm.evaluation.tasks import Question
from raylm.inference.backends.codec import TextCodec
from raylm.inference.backends.protocol import Request
from tests.data.support import write_rows
from tests.inference.backends.scripted_server import answer, listing, serve_script


def make_job(*prompts: str, reference: str = "4", chat: bool = False) -> Job:
    rows = [Question(number, (prompt,), (), (reference,), 0) for number, prompt in enumerate(prompts)]
    return Job("t", [], rows, TaskConfig(data="d", prompt="p", chat=chat))


@pytest.mark.parametrize(
    ("job", "expected"),
    [
        (make_job("Question: Why?\nAnswer:"), ["\nQuestion:"]),
        (make_job("Q: Why?\nA: Let's think."), ["\nQ:"]),
        (make_job("Do this.\n\n### Instruction:\nAdd.\n\n### Response:\n"), ["\n### Instruction:"]),
        (make_job("Problem: a\nSteps: b\nResult: c\n\nProblem: d\nSteps:"), ["\nProblem:"]),
        (make_job("Text: a\nNote: b\nLabel:", "Text: c\nLabel:"), ["\nText:"]),
        (make_job("Alice: Hi.\nBob:", reference=" Hi.\nAlice: Bye."), []),
        (make_job("The capital of Peru is"), []),
        (make_job("Question: Why?\nAnswer:", chat=True), ["\nQuestion:"]),
        (make_job("Reply like this.\nReason: ...\nAnswer: ...", chat=True), []),
    ],
)
def test_the_labels_that_open_a_turn_in_every_prompt_end_an_answer(job: Job, expected: list[str]) -> None:
    assert find_stop_strings(job, (), []) == tuple(expected)
    assert find_stop_strings(job, ("END",), []) == ("END",)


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
    assert find_stop_strings(make_job("Why?", chat=True), (), models) == tuple(expected)
    assert find_stop_strings(make_job("Why?"), (), models) == ()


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


def test_gsm8k_grades_what_precedes_an_invented_question(tmp_path: Path) -> None:
    write_rows(tmp_path / "gsm8k.jsonl", [{"question": f"{n} eggs?", "answer": "#### 4"} for n in range(12)])
    with serve_script() as script:
        script.models = listing("base", "damaged")
        script.reply = lambda text: answer("4\n\nQuestion: 5 hens", "length") if '"base"' in text else answer("5")
        settings = {"tasks": "gsm8k", "task_data": tmp_path, "output": tmp_path}
        assert raylm.evaluate(f"{script.url}#damaged", settings, against=f"{script.url}#base").verdict == "worse"
