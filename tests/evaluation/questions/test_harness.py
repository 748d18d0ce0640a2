"""Tasks of lm-evaluation-harness. Most tests need the extra `harness`."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.data.templates.chat import ChatTemplate
from raylm.errors import ConfigError, DataError
from raylm.evaluation.questions.harness import read_task
from raylm.evaluation.questions.tasks import Question, load_tasks

ROWS = [
    {
        "question": f"Which is {number}?",
        "choices": {"text": [str(number), "no", "the answer"], "label": ["A", "B", "C"]},
        "answerKey": "ABC"[number % 3],
    }
    for number in range(9)
]
SPLITS = ", ".join(f"{{split: {split}, path: rows.jsonl}}" for split in ("train", "validation", "test"))
PAIRS = [{"sentence_good": f"{number} is a number", "sentence_bad": f"a {number} number is"} for number in range(9)]


def questions_of(name: str, folder: Path, **settings: Any) -> list[Question]:
    (task,) = load_tasks([name], folder=str(folder)).values()
    return read_task(name, task.replace(settings), str(folder), None)[2]


def test_without_lm_eval_the_error_names_the_extra(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "lm_eval", None)
    for name in ("lm_eval:mmlu", "ifeval"):
        with pytest.raises(ConfigError, match=r"needs lm-evaluation-harness, .* pip install -e '\.\[harness\]'"):
            questions_of(name, tmp_path)


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> Any:
    """lm-eval, without the description of the machine, for which it runs `pip list` at each evaluation."""
    module = pytest.importorskip("lm_eval", reason="run `make setup-dev` to install lm_eval")
    monkeypatch.setattr("lm_eval.evaluator.add_env_info", lambda results: None)
    return module


@pytest.mark.parametrize(
    ("task", "dataset", "name", "rows"),
    [("arc_easy", "allenai/ai2_arc", "ARC-Easy", ROWS), ("blimp_passive_1", "nyu-mll/blimp", "passive_1", PAIRS)],
)
def test_log_likelihoods_and_accuracy_are_those_of_lm_eval(
    harness: Any, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: str, dataset: str,
    name: str, rows: list[dict[str, Any]],
) -> None:  # fmt: skip
    """The questions of BLiMP have no prompt."""
    from lm_eval.models.huggingface import HFLM
    from lm_eval.tasks import TaskManager

    copy = tmp_path / dataset  # of the hub dataset
    copy.mkdir(parents=True)
    (copy / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (copy / "README.md").write_text(f"---\nconfigs: [{{config_name: {name}, data_files: [{SPLITS}]}}]\n---\n")
    config = {"model": str(tiny_model_dir), "tasks": f"lm_eval:{task}", "task_data": str(tmp_path)}
    config |= {"output": str(tmp_path / "evals"), "precision": "fp32"}
    for _ in range(2):  # the second call reads the results
        found = raylm.evaluate(config)
    lines = (Path(found.folders["tiny-llama"]) / f"lm_eval:{task}.jsonl").read_text().splitlines()
    monkeypatch.chdir(tmp_path)
    folder = Path(harness.__file__).parent / "tasks" / task.partition("_")[0]
    model = HFLM(pretrained=str(tiny_model_dir), dtype="float32", device="cpu")
    manager = TaskManager(include_defaults=False, include_path=folder)
    theirs = harness.simple_evaluate(model, tasks=[task], task_manager=manager, bootstrap_iters=0)
    assert found.results[0].scores["tiny-llama"].value == pytest.approx(theirs["results"][task]["acc,none"])
    for line, sample in zip(lines, theirs["samples"][task], strict=True):
        expected = [responses[0][0] for responses in sample["resps"]]
        assert json.loads(line)["log_likelihoods"] == pytest.approx(expected, abs=1e-3)


TASKS: dict[str, dict[str, Any]] = {
    "arc_easy": {"answerKey": "B"},
    "commonsense_qa": {"answerKey": "E"},
    "gsm8k": {"answer": "two times 3\n#### 6"},
    "hellaswag": {"activity_label": "Tea", "ctx_a": "A cup [step] waits.", "ctx_b": "it", "endings": [" cools .", "x"]},
    "openbookqa": {"question_stem": "A stone", "answerKey": " A"},
    "piqa": {"goal": "Boil an egg", "sol1": "in water", "sol2": "in sand"},
    "race": {"article": "Oats grow.", "problems": str([{"question": "What?", "answer": "B", "options": [*"wxyz"]}])},
    "sciq": {
        "support": " Ice floats.",
        "distractor1": "a",
        "distractor2": "b",
        "distractor3": "c",
        "correct_answer": "d",
    },
    "triviaqa": {"answer": {"aliases": ["Oslo", "oslo"]}},
    "winogrande": {"sentence": "Ida saw Ole, as _ was tall.", "option1": "Ida", "option2": "Ole", "answer": "2"},
}
"""Name of a task -> an invented row, without the columns that all rows have."""


@pytest.mark.parametrize("num_fewshot", [0, 2])
@pytest.mark.parametrize("chat", [False, True])
@pytest.mark.integration
def test_prompts_are_those_of_lm_eval(
    harness: Any, tmp_path: Path, tokenizer: Any, chat: bool, num_fewshot: int
) -> None:
    """Character by character, as both pass them to the tokenizer."""
    from lm_eval.api.model import LM
    from lm_eval.tasks import TaskManager

    class Recorder(LM):  # type: ignore[misc, unused-ignore]
        """Answers nothing, but records what it is asked."""

        tokenizer_name = "tiny"

        def __init__(self) -> None:
            super().__init__()
            self.asked: list[tuple[str, Any]] = []

        def apply_chat_template(self, messages: list[dict[str, str]], add_generation_prompt: bool = True) -> str:
            """Renders messages as lm-eval's model does."""
            text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=add_generation_prompt)
            return str(text)

        def chat_template(self, _: Any = False) -> str:
            """Only for lm-eval's log."""
            return ""

        def loglikelihood(self, requests: list[Any]) -> list[tuple[float, bool]]:
            """Scores choices."""
            self.asked += [request.args for request in requests]
            return [(0.0, False)] * len(requests)

        def generate_until(self, requests: list[Any]) -> list[str]:
            """Writes texts."""
            self.asked += [(request.args[0], "") for request in requests]
            return [""] * len(requests)

        loglikelihood_rolling = generate_until

    shared = {"question": "Who", "label": 1, "choices": {"text": [*"vwxyz"], "label": [*"ABCDE"]}}
    folder = Path(harness.__file__).parent / "tasks"
    render = ChatTemplate(tokenizer, "tiny").render_prompt
    names = [name for name in TASKS if name != "race" or not num_fewshot]  # lm-eval shows the question as an example
    for name in names:
        (tmp_path / name).mkdir()
        rows = [{**shared, **TASKS[name], "id": str(number)} for number in range(4)]
        for key in ("question", "goal", "activity_label", "question_stem", "option1"):
            for row in rows:
                row[key] = f"{row.get(key)} {row['id']}"
        for split in ("train", "validation", "test"):
            (tmp_path / name / f"{split}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        questions = questions_of(f"lm_eval:{name}", tmp_path, chat=chat, num_fewshot=num_fewshot)
        ours = [
            (prompt if isinstance(prompt, str) else render({"messages": prompt}), completion)
            for question in questions
            for prompt, completion in zip(question.prompts, question.completions or ("",), strict=True)
        ]
        model = Recorder()
        harness.simple_evaluate(
            model,
            tasks=[
                {"group": "g", "task": [{"task": name, "dataset_path": str(tmp_path / name), "dataset_name": None}]}
            ],
            task_manager=TaskManager(include_defaults=False, include_path=folder / name.partition("_easy")[0]),
            num_fewshot=num_fewshot,
            apply_chat_template=chat,
            bootstrap_iters=0,
        )
        assert ours == model.asked, name


def test_a_question_is_never_among_its_examples(harness: Any, tmp_path: Path) -> None:
    """RACE has only a test split."""
    (tmp_path / "race").mkdir()
    rows = [{**TASKS["race"], "article": f"Text {number}."} for number in range(4)]
    (tmp_path / "race" / "test.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    for question in questions_of("lm_eval:race", tmp_path, num_fewshot=2):
        text = str(question.prompts[0])
        assert text.count("Article:") == 3
        assert text.count(f"Text {question.id}.") == 1


@pytest.mark.parametrize("limit", [None, 3])
def test_a_question_with_shuffled_choices_is_never_among_its_examples(
    harness: Any, tmp_path: Path, limit: int | None
) -> None:
    """GPQA shuffles the choices whenever its only split is read."""
    name = "lm_eval:gpqa_main_n_shot"
    (tmp_path / "gpqa_main_n_shot").mkdir()
    choices = {"Correct Answer": "w", **{f"Incorrect Answer {number}": str(number) for number in (1, 2, 3)}}
    rows = [{"Question": f"Text {number}.", **choices} for number in range(6)]
    (tmp_path / "gpqa_main_n_shot/train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = load_tasks([name])[name].replace({"num_fewshot": 5})
    for question in read_task(name, task, str(tmp_path), limit)[2]:
        assert [str(question.prompts[0]).count(row["Question"]) for row in rows] == [1] * 6
    with pytest.raises(ConfigError, match="has only 5 rows for examples"):
        questions_of(name, tmp_path, num_fewshot=6)


def test_texts_are_scored_by_lm_eval(harness: Any, tmp_path: Path) -> None:
    (tmp_path / "ifeval").mkdir()
    rules = {"instruction_id_list": ["punctuation:no_comma"], "kwargs": [{"num_words": None}]}
    row = {"key": 1, "prompt": "Write without commas.", **rules}
    (tmp_path / "ifeval" / "train.jsonl").write_text(json.dumps(row) + "\n")
    (question,) = questions_of("ifeval", tmp_path)
    assert question.prompts == ([{"role": "user", "content": "Write without commas."}],)
    assert question.is_correct
    assert [question.is_correct(text) for text in ("yes and no", "yes, and no", "")] == [True, False, False]


def test_the_number_of_examples_can_be_set_and_missing_data_are_reported(harness: Any, tmp_path: Path) -> None:
    (tmp_path / "gsm8k").mkdir()
    rows = [{"question": f"What is {number} + 1?", "answer": f"#### {number + 1}"} for number in range(9)]
    for split in ("train", "test"):
        (tmp_path / "gsm8k" / f"{split}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    questions = questions_of("lm_eval:gsm8k", tmp_path, num_fewshot=2)
    assert [question.prompts[0].count("Question:") for question in questions] == [3] * 9
    assert questions[3].is_correct
    assert [questions[3].is_correct(text) for text in ("so #### 4", "#### 5")] == [True, False]
    with pytest.raises(DataError, match=r"lm-eval cannot load it: .* add a folder hellaswag"):
        questions_of("lm_eval:hellaswag", tmp_path)


@pytest.mark.parametrize("task", ["humaneval", "mbpp_plus", "humaneval_infilling"])
def test_code_benchmarks_are_refused(harness: Any, tmp_path: Path, task: str) -> None:
    with pytest.raises(ConfigError, match="code-benchmarks") as error:
        questions_of(f"lm_eval:{task}", tmp_path)
    assert error.value.where == f"task lm_eval:{task}"


@pytest.mark.parametrize("task", ["my_code", "my_tag", "my_group", "my_nested", "my_inline"])
def test_a_task_that_runs_code_is_refused_before_its_module_is_imported(
    harness: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: str
) -> None:
    unsafe = "unsafe_code: true, process_results: !function grader.grade"
    files = {
        "grader.py": "raise SystemExit('imported')",
        "code.yaml": f"{{task: my_code, tag: my_tag, {unsafe}}}",
        "group.yaml": "{group: my_group, task: [{task: my_tag}]}",
        "nested.yaml": "{group: my_nested, task: [{group: inner, task: [{group: my_group}]}]}",
        "inline.yaml": f"{{group: my_inline, task: [{{task: new, {unsafe}}}]}}",
    }
    (tmp_path / "my").mkdir()
    for name, text in files.items():
        (tmp_path / "my" / name).write_text(text)
    monkeypatch.setattr("lm_eval.tasks.__file__", str(tmp_path / "__init__.py"))
    with pytest.raises(ConfigError, match="code-benchmarks"):
        questions_of(f"lm_eval:{task}", tmp_path)
