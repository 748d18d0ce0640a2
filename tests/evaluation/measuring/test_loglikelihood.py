"""Log-likelihoods of packed questions, against transformers with one sequence at a time."""

import shutil
import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tokenizers.processors import TemplateProcessing
from transformers import AutoModelForCausalLM, AutoTokenizer

from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.config.load import load_config
from raylm.data.tokenization.table import TokenSequence
from raylm.errors import ModelError
from raylm.evaluation.comparison.report import summarize_results
from raylm.evaluation.display.mistakes import collect_answers
from raylm.evaluation.measuring.local_scorer import LocalScorer
from raylm.evaluation.questions.tasks import Question
from tests.support.families import build_family

pytestmark = pytest.mark.integration

TASK = TaskConfig(data="d", prompt="p", choices="c")
QUESTIONS = [
    Question(
        number, (f"question {number}, who are you?",) * 3, (" yes", " no, the answer", " hello"), ("a", "b", "c"), 1
    )
    for number in range(5)
]


def _scorer(folder: Path, *, needs_chat: bool = False, **settings: Any) -> LocalScorer:
    settings.setdefault("precision", "fp32")  # as in the reference; `auto` is bf16 on CPUs with AMX
    config = load_config(EvaluateConfig, {"model": str(folder), "use_gpu": False, **settings})
    scorer = LocalScorer(config, [])
    scorer.load(config, needs_chat)
    return scorer


def _expected(folder: Path, prompt: str, completion: str) -> float:
    """The log-likelihood of a completion by transformers."""
    model = AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    start = len(tokenizer(prompt).input_ids)
    ids = tokenizer(prompt + completion, return_tensors="pt").input_ids
    with torch.no_grad():
        log_probs = model(ids).logits[0].log_softmax(-1)
    return float(log_probs[range(start - 1, ids.shape[1] - 1), ids[0, start:]].sum())


def test_choices_that_share_a_question_have_the_likelihoods_of_separate_texts(tiny_model_dir: Path) -> None:
    scorer = _scorer(tiny_model_dir)
    assert scorer._shares_prefixes
    for shares in (True, False):
        scorer._shares_prefixes = shares
        for line, question in zip(scorer.score_questions(TASK, QUESTIONS), QUESTIONS, strict=True):
            texts = zip(question.prompts, question.completions, strict=True)
            expected = [_expected(tiny_model_dir, *text) for text in texts]
            assert line["log_likelihoods"] == pytest.approx(expected, abs=1e-4)
            assert line["answer"] == expected.index(max(expected))
            assert line["correct"] == (line["answer"] == 1)
            assert line["nats"] == -line["log_likelihoods"][1]


def test_a_lone_choice_is_not_shown_as_the_answer_of_a_model_that_missed_it(tiny_model_dir: Path) -> None:
    question = Question(0, ("who are you?",), (" the answer",), ("the answer",), 0)
    lines = _scorer(tiny_model_dir).score_questions(TASK, [question])
    assert not lines[0]["correct"]
    models = {"model": {"task": lines}}
    [shown] = collect_answers(models, summarize_results(models), {})["task"].rows
    expected, answer = shown.texts
    assert expected.text == "the answer" != answer.text


def test_a_model_that_cannot_pack_scores_each_choice_alone(tmp_path: Path) -> None:
    model = build_family(tmp_path, "mpt")
    question = QUESTIONS[0]
    [line] = _scorer(model).score_questions(TASK, [question])
    expected = [_expected(model, *text) for text in zip(question.prompts, question.completions, strict=True)]
    assert line["log_likelihoods"] == pytest.approx(expected, abs=1e-3)


def test_a_long_question_is_computed_once_and_apart_from_short_ones(
    tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.objectives.roles.MAX_FORWARD_TOKENS", 50)
    texts = [[1] * 99 + [2], [4, 4], [1] * 99 + [3]]
    sequences = [TokenSequence(np.array(ids), np.array(ids) > 1) for ids in texts]
    micro_batches = _scorer(tiny_model_dir)._plan_micro_batches(sequences)
    assert [(planned.members.tolist(), planned.cost) for planned in micro_batches] == [([1], 2), ([0, 2], 101)]


def test_closing_frees_the_model(tiny_model_dir: Path) -> None:
    """Otherwise, comparing two models would need the memory of both."""
    scorer = _scorer(tiny_model_dir)
    previous = weakref.ref(scorer._module)
    scorer.close()
    assert previous() is None


def test_a_model_larger_than_the_gpu_gets_a_remedy(tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_out_of_memory(*_: Any) -> None:
        raise torch.OutOfMemoryError

    monkeypatch.setattr("raylm.objectives.load.load_checked", run_out_of_memory)
    with pytest.raises(ModelError, match="load_in_4bit"):
        _scorer(tiny_model_dir)


def test_choices_are_not_scored_as_thinking_that_the_prompt_opens(tiny_model_dir: Path) -> None:
    """The evaluation during a training uses the same scorer."""
    scorer = _scorer(tiny_model_dir, needs_chat=True, template="Q: {input_text} A: <think>\n")
    question = Question(0, ("who?",), ("yes",), ("yes",), 0)
    (line,) = scorer.score_questions(TASK.replace({"chat": True}), [question])
    expected = _expected(tiny_model_dir, "Q: who? A: <think>\n\n</think>\n\n", "yes")
    assert line["log_likelihoods"] == pytest.approx([expected], abs=1e-4)


def test_a_chat_task_asks_in_the_format_of_the_model(tiny_model_dir: Path) -> None:
    scorer = _scorer(tiny_model_dir, needs_chat=True)
    question = Question(0, ("who?",), ("yes",), ("yes",), 0)
    (line,) = scorer.score_questions(TASK.replace({"chat": True}), [question])
    prompt = "<|im_start|>user\nwho?<|im_end|>\n<|im_start|>assistant\n"
    assert line["log_likelihoods"] == pytest.approx([_expected(tiny_model_dir, prompt, "yes")], abs=1e-4)


def test_a_text_starts_with_the_bos_token_if_the_tokenizer_adds_one(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Exactly one, as in training."""
    folder = shutil.copytree(tiny_model_dir, tmp_path / "model")
    tokenizer = AutoTokenizer.from_pretrained(folder, bos_token="<|endoftext|>")
    bos = ("<|endoftext|>", tokenizer.convert_tokens_to_ids("<|endoftext|>"))
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing(single=f"{bos[0]} $A", special_tokens=[bos])
    tokenizer.save_pretrained(folder)
    assert AutoTokenizer.from_pretrained(folder)("who").input_ids[0] == bos[1]
    (line,) = _scorer(folder).score_questions(TASK, QUESTIONS[:1])
    expected = [_expected(folder, QUESTIONS[0].prompts[0], text) for text in QUESTIONS[0].completions]
    assert line["log_likelihoods"] == pytest.approx(expected, abs=1e-4)


def test_a_chat_task_needs_no_chat_template(tiny_model_dir: Path, tmp_path: Path) -> None:
    base = shutil.copytree(tiny_model_dir, tmp_path / "base")
    (base / "chat_template.jinja").unlink()
    question = QUESTIONS[0]
    (line,) = _scorer(base, needs_chat=True).score_questions(TASK.replace({"chat": True}), [question])
    expected = [_expected(base, f"User: {question.prompts[0]}\n\nAssistant:\n", text) for text in question.completions]
    assert line["log_likelihoods"] == pytest.approx(expected, abs=1e-4)


def test_a_single_choice_is_correct_if_the_model_would_write_it(tiny_model_dir: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir)
    tokenizer = AutoTokenizer.from_pretrained(tiny_model_dir)
    ids = tokenizer("who are", return_tensors="pt").input_ids
    written = tokenizer.decode(model(ids).logits[0, -1].argmax())
    questions = [Question(0, ("who are",), (text,), (text,), 0) for text in (written, "?" if written != "?" else "!")]
    assert [line["correct"] for line in _scorer(tiny_model_dir).score_questions(TASK, questions)] == [True, False]


def test_long_choices_lose_their_disadvantage_per_character(tiny_model_dir: Path) -> None:
    question = Question(0, ("who?",) * 2, (" no", " yes yes yes yes yes"), ("no", "yes yes yes yes yes"), 1)
    tasks = [TASK, TASK.replace({"per_character": True})]
    scorer = _scorer(tiny_model_dir)
    assert [scorer.score_questions(task, [question])[0]["correct"] for task in tasks] == [False, True]


def test_a_question_that_is_too_long_is_not_shortened(tiny_model_dir: Path) -> None:
    questions = [Question(0, ("who " * 50,) * 2, (" a", " b"), ("a", "b"), 0), QUESTIONS[0]]
    long, short = _scorer(tiny_model_dir, max_seq_len=40).score_questions(TASK, questions)
    assert long["error_kind"] == "too_long"
    assert "more than max_seq_len=40" in long["error"]
    assert "correct" in short
