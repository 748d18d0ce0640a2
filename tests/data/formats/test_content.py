"""Columns whose names mislead: content that looks like metadata, and the reverse."""

from pathlib import Path
from typing import Any

import pytest

from raylm.config.evaluation import EvaluateConfig
from raylm.config.generate import GenerateConfig
from raylm.config.rollout import RolloutConfig
from raylm.data.formats.parse import parse_row
from raylm.data.prompts import PromptUse
from raylm.errors import ConfigError, DataError
from raylm.evaluation.run import run_evaluation
from raylm.inference.generate import run_generation
from raylm.rollouts.checks import check_rewards, find_prompt_use
from tests.data.advice_support import (
    ANSWER,
    BAD,
    CONTEXT,
    HINT,
    HISTORY,
    QUESTION,
    SYSTEM,
    THOUGHT,
    Row,
    name_of,
    refuse,
    train_on,
    write,
)
from tests.data.support import bot, chat, user

LONG = " ".join([CONTEXT] * 4)
PAIR = {"question": QUESTION, "answer": ANSWER}
PREFERENCE = {"prompt": QUESTION, "chosen": ANSWER, "rejected": BAD}
CODE = '''
def every(completions, **columns): ...
def named(completions, context, **columns): ...
def plain(completions): ...
def search(word: str) -> str:
    """Searches.

    Args:
        word: A word.
    """
class Game:
    def reset(self, prompt, **columns): ...
'''


def use_of(folder: Path, function: str, environment: str = "") -> PromptUse:
    file = folder / "content_rewards.py"
    file.write_text(CODE)
    settings = {"rewards": f"{file}:{function}", "environment": f"{file}:{environment}" if environment else None}
    section = RolloutConfig.model_validate(settings)
    return find_prompt_use(section, agent_ignores_columns=check_rewards(section).ignores_columns)


@pytest.mark.parametrize(
    "column",
    [
        *({name: CONTEXT} for name in ("context", "document", "paragraph")),
        {"choices": [HINT]},
        {"system_prompt": SYSTEM},
        {"history": HISTORY},
    ],
    ids=name_of,
)
def test_kwargs_of_a_reward_do_not_hide_a_part_of_the_prompt(column: Row, tokenizer: Any, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [{**PAIR, **column, "rubric": THOUGHT}])
    use = use_of(tmp_path, "every")
    with pytest.raises(DataError, match="name it as an argument"):
        train_on(path, tokenizer, use)


def test_usual_columns_for_rewards_do_not_stop_a_run(tokenizer: Any, tmp_path: Path) -> None:
    for_rewards = {"solution": THOUGHT, "rubric": HINT, "test_inputs": ["1 2"], "task": "math", "problem_id": "7"}
    rows = [{**PAIR, **for_rewards}, {"prompt": [user(f"Solve: {QUESTION}")], "problem": QUESTION, **for_rewards}]
    assert len(train_on(write(tmp_path / "a.jsonl", rows), tokenizer, use_of(tmp_path, "every"))) == 2
    assert train_on(write(tmp_path / "b.jsonl", [{**PAIR, "context": CONTEXT}]), tokenizer, use_of(tmp_path, "named"))


@pytest.mark.slow
def test_only_an_environment_with_reset_gets_columns(tokenizer: Any, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [{**PAIR, "context": CONTEXT}])
    with pytest.raises(DataError, match="does not use the column context"):
        train_on(path, tokenizer, use_of(tmp_path, "plain", "search"))
    assert train_on(path, tokenizer, use_of(tmp_path, "plain", "Game"))


@pytest.mark.parametrize(
    "row",
    [
        {"user": QUESTION, "model": ANSWER, "hint": HINT},
        {"user": QUESTION, "model": "noon"},
        {"question": QUESTION, "answer_key": ANSWER, "hint": HINT},
        {**PAIR, "patient_info": LONG},
        {**PAIR, "web_page": LONG},
        {**PAIR, "page_content": CONTEXT},
        {"instruction": QUESTION, "source_text": "tide table", "output": ANSWER},
        {"instruction": QUESTION, "source": CONTEXT, "output": ANSWER},
        {"instruction": QUESTION, "comment_text": CONTEXT, "output": ANSWER},
        {"instruction": QUESTION, "note": CONTEXT, "output": ANSWER},
        {"title": QUESTION, "body": CONTEXT, "answer": ANSWER},
        {"question_title": "High tide", "question_body": CONTEXT, "answer": ANSWER},
        {"subject": "High tide", "body": CONTEXT, "reply": ANSWER},
    ],
    ids=name_of,
)
def test_content_can_have_the_name_of_metadata(row: Row, tokenizer: Any, tmp_path: Path) -> None:
    refuse(write(tmp_path / "a.jsonl", [row]), tokenizer)


@pytest.mark.parametrize(
    "row",
    [
        {**PREFERENCE, "model_chosen": "guide-4", "model_rejected": "guide-3"},
        {**PREFERENCE, "reward_chosen": 0.7, "helpfulness_rejected": -1.5},
        {**PAIR, "source_system": "crm"},
        {**PAIR, "model": "Guide 3.1 70B Instruct (tuned, second try)", "license": LONG, "authors": LONG},
        {**PAIR, "extra_info": {"remark": LONG}, "notes": "Checked twice by the office."},
        {"text": ANSWER, "title": "Tides of the North Sea.", "image_url": "https://example.com/a.jpg"},
        {"instruction": QUESTION, "output": "positive", "label": 1, "video_id": "x7"},
    ],
    ids=name_of,
)
def test_metadata_can_have_the_name_of_content(row: Row, tokenizer: Any, tmp_path: Path) -> None:
    for name in ("a.jsonl", "a.csv"):
        assert train_on(write(tmp_path / name, [row]), tokenizer)


@pytest.mark.parametrize("column", [{"videos": ["1.mp4"]}, {"audio": {"path": "1.wav"}}], ids=name_of)
def test_videos_and_audio_stop_a_run(column: Row, tokenizer: Any, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=f"does not use the column {name_of(column)},"):
        train_on(write(tmp_path / "a.jsonl", [{**chat(QUESTION, ANSWER), **column}]), tokenizer)


@pytest.mark.parametrize("use", [None, PromptUse(frozenset())])
def test_a_listed_column_that_no_row_has_is_refused(use: PromptUse | None, tokenizer: Any, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [PAIR, {**PAIR, "passage": CONTEXT}])
    with pytest.raises(DataError, match=r"no row has the column 'pasage'.*passage"):
        train_on(f"{{path: {path}, columns: {{question: [pasage, question]}}}}", tokenizer, use)
    assert CONTEXT in train_on(f"{{path: {path}, columns: {{question: [passage, question]}}}}", tokenizer, use)[1]


def test_notes_about_a_complete_conversation_stop_a_run(tokenizer: Any, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [{**chat(QUESTION, ANSWER), "intent": "The user wants to know the time."}])
    with pytest.raises(DataError, match=r"column intent, .* set `format: conversation`"):
        train_on(path, tokenizer)


@pytest.mark.parametrize(
    "row",
    [{"prompt": QUESTION, "response": BAD, "label": 0}, {"instruction": QUESTION, "output": "no", "kto_tag": 0}],
    ids=name_of,
)
def test_completions_with_the_label_0_are_not_trained_as_good(row: Row, tokenizer: Any, tmp_path: Path) -> None:
    for name in ("a.jsonl", "a.csv"):
        refuse(write(tmp_path / name, [row]), tokenizer)


@pytest.mark.parametrize("has_system", ["", "prompt", "answers"])
def test_the_prompt_of_a_pair_can_be_its_first_user_turn(has_system: str) -> None:
    system = [{"role": "system", "content": SYSTEM}] if has_system else []
    turns = [*HISTORY, user(QUESTION)]
    shared = [*system, *turns] if has_system == "answers" else turns
    prompt = [*system, turns[0]] if has_system == "prompt" else turns[0]["content"]
    row = {"prompt": prompt, "chosen": [*shared, bot(ANSWER)], "rejected": [*shared, bot(BAD)]}
    expected = {"prompt": [*system, *turns], "chosen": [bot(ANSWER)], "rejected": [bot(BAD)]}
    assert parse_row(row, "auto", {}, {}).value == expected


@pytest.mark.parametrize("command", ["generate", "evaluate"])
def test_commands_that_generate_refuse_unused_content(command: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    """Usable rows get as far as the check of a wrong setting."""
    (tmp_path / "content_rewards.py").write_text(CODE)

    def run(row: Row) -> None:
        settings = {"model": str(tiny_model_dir), "data": str(write(tmp_path / "a.jsonl", [row])), "max_tokens": 999}
        if command == "generate":
            run_generation(GenerateConfig.model_validate({**settings, "output": str(tmp_path / "b.jsonl")}))
        else:
            settings |= {"rewards": f"{tmp_path}/content_rewards.py:every", "concurrency": 1}
            run_evaluation(EvaluateConfig.model_validate(settings))

    with pytest.raises(DataError, match="does not use the column context"):
        run({**PAIR, "context": CONTEXT})
    with pytest.raises(ConfigError, match=r"leaves no room|concurrency"):
        run({**PAIR, "id": 1, "solution": THOUGHT, "reference": [ANSWER]})
