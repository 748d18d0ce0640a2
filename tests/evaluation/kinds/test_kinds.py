"""Whole evaluations of scripted models on each kind of reference, with default settings unless they say otherwise."""

import json
import random
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sacrebleu
from rouge_score.rouge_scorer import RougeScorer

import raylm
from raylm.evaluation.kinds.answers import may_become
from raylm.evaluation.kinds.detection import detect_kind
from raylm.evaluation.kinds.text import TEXT_METRICS
from raylm.evaluation.measuring.local_scorer import LocalScorer
from tests.data.support import chat, write_rows
from tests.evaluation.support import make_completion
from tests.support.tiny_model import build_tiny_model

Model = Callable[[int], str]
"""Returns the answer to the question with this number."""
CITIES = ["Oslo", "Lima", "Accra", "Hanoi", "Quito"]


@pytest.fixture
def evaluate(tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The answers are scripted, but the losses are real: the old model's is far higher."""
    old_folder = build_tiny_model(tmp_path / "old", initializer_range=1.0)

    def run(references: Any, old: Model, new: Model, **settings: Any) -> Any:
        def open_engine(plan: Any, **_: object) -> Any:
            model = old if plan.config.model == str(old_folder) else new

            def generate(requests: Any) -> Iterator[Any]:
                for index, request in enumerate(requests):
                    yield index, make_completion(model(int(request.prompt[-1]["content"].split()[0])))

            return nullcontext(SimpleNamespace(generate=generate))

        monkeypatch.setattr("raylm.inference.launch.open_engine", open_engine)
        pairs = [(number, references(number)) for number in range(60)] if callable(references) else references
        data = write_rows(tmp_path / "test.jsonl", [chat(f"{number} please", text) for number, text in pairs])
        return raylm.evaluate(tiny_model_dir, against=old_folder, data=data, output=tmp_path / "evals", **settings)

    return run


def read_scores(result: Any) -> dict[str, tuple[Any, ...]]:
    """Returns the old and the new value and the verdict of each metric of the answers."""
    return {
        each.metric: (*(pytest.approx(score.value) for score in each.scores.values()), each.verdict)
        for each in result.results
        if each.metric not in ("loss", "perplexity")
    }


def chatter(number: int) -> str:
    return "I can help with that."


def list_entities(number: int) -> list[str]:
    return [] if number % 2 else [f"Person {number}", f"Firm {number}"]


def write_entities(number: int) -> str:
    return json.dumps(list_entities(number))


def write_order(number: int, **changes: Any) -> str:
    return json.dumps({"city": CITIES[number % 5], "item": {"size": number}} | changes)


def fence(text: str) -> str:
    return f"```json\n{text}\n```"


@pytest.mark.parametrize(
    ("references", "kind"),
    [
        (["yes", "no", "no"], "labels"),
        (['{"a": 1}', '{"a": 1}', '{"a": 2}'], "objects"),
        (['[{"a": 1}]', fence('[{"a": 2}]')], "objects"),
        (['{"a": 1}', '{"a": 2}', "[]", *["none"] * 9, '{"a": 3}'], "objects"),
        (['[{"a": 1}]', "[]"], "lists"),
        (['["a"]', '["a"]', '["b"]'], "lists"),
        (["[1] is the source.", "{x} stands for it.", "```python\nprint()\n```"], "text"),
        ([], "text"),
    ],
)
def test_references_have_one_kind(references: list[str], kind: str) -> None:
    assert detect_kind([(str(row), text) for row, text in enumerate(references)]).name == kind


@pytest.mark.parametrize(
    ("start", "expected"),
    [("``", True), ("```js", True), ('```json\n[{"a"', True), (fence("{}") + "\nAnd", False), ("Sure", False)],
)
def test_a_cut_off_answer_is_open_until_its_fence_closes(start: str, expected: bool) -> None:
    assert may_become(start, '{"a": 1}') == expected


def test_a_model_that_finds_nothing_is_not_better(evaluate: Any) -> None:
    result = evaluate(write_entities, chatter, lambda _: "[]")
    assert read_scores(result)["exact_match"] == (0, 0.5, "may be guessing")
    assert result.verdict == "may be guessing"
    assert "always answering [] would be right for 50.0% of the rows" in str(result)


@pytest.mark.parametrize(
    ("choose", "precision", "recall", "note"),
    [
        (lambda items: items[:1], 1, 0.5, "missing (1)"),
        (lambda items: items[::-1], 1, 1, "wrong only in their order: 30 answers"),
        (lambda items: items + items[:1], 2 / 3, 1, "invented (1)"),
    ],
)
def test_items_count_in_any_order(evaluate: Any, choose: Any, precision: float, recall: float, note: str) -> None:
    result = evaluate(write_entities, lambda _: "[]", lambda number: json.dumps(choose(list_entities(number))))
    assert read_scores(result) == {
        "exact_match": (0.5, 0.5, "within noise"),
        "precision": (0, precision, ""),
        "recall": (0, recall, ""),
        "f1": (0, 2 * precision * recall / (precision + recall), "better"),
    }
    assert result.verdict == "better"
    assert note in str(result)


@pytest.mark.parametrize("wrap", [str, fence, "[{}]".format])
def test_a_wrapping_hides_no_loss_of_content(evaluate: Any, wrap: Any) -> None:
    def reorder(number: int) -> str:
        fields = dict(reversed(json.loads(write_order(number)).items()))
        return f"Here it is:\n{fence(json.dumps(fields, indent=1))}\nDone!"

    result = evaluate(lambda n: wrap(write_order(n)), reorder, lambda n: write_order(n, item={"size": -1}))
    assert read_scores(result) == {
        "parses": (1, 1, "within noise"),
        "exact_match": (1, 0, "worse"),
        "field_accuracy": (1, 0.5, "worse"),
    }
    assert [row[:4] for row in result.answers["test-answers"].breakdown.table[1:]] == [
        ["item.size", "60", "100.0%", "0.0%"],
        ["city", "60", "100.0%", "100.0%"],
    ]
    assert result.verdict == "worse"


@pytest.mark.parametrize(
    ("new", "verdict"),
    [
        (lambda number: write_order(number, item={"size": -1}), "better"),
        (lambda number: write_order(0), "may be guessing"),
        (lambda number: write_order(random.Random(number).randrange(100, 999)), "may be guessing"),
        (lambda number: json.dumps({"number": number}), "within noise"),
        (lambda number: '""""llll', "may be guessing"),
    ],
)
def test_objects_are_only_better_if_a_field_is(evaluate: Any, new: Model, verdict: str) -> None:
    result = evaluate(write_order, chatter, new)
    assert result.verdict == verdict
    (loss,) = [each for each in result.results if each.metric == "loss"]
    assert loss.verdict == ("" if verdict == "within noise" else verdict)


def test_a_lower_loss_is_no_gain_if_the_answers_show_none(evaluate: Any) -> None:
    result = evaluate(write_order, write_order, write_order)
    (loss,) = [each for each in result.results if each.metric == "loss"]
    assert (loss.difference.high < 0, loss.verdict) == (True, "")
    assert (result.verdict, result.check.outcome) == ("within noise", "passes")


def rank(number: int) -> str:
    return json.dumps(random.Random(number).sample("ABC", 3))


def name_person(number: int) -> str:
    return json.dumps({"type": "person", "name": f"P{number}"})


def list_or_not(number: int) -> str:
    return json.dumps([f"P{number}"] if number % 5 > 1 else [])


@pytest.mark.parametrize(
    ("references", "new"),
    [
        (rank, lambda _: rank(0)),
        (name_person, lambda number: name_person(number + 100)),
        (list_or_not, lambda number: list_or_not(random.Random(number).randrange(100, 999))),
    ],
)
def test_what_all_references_share_is_no_gain(evaluate: Any, references: Model, new: Model) -> None:
    assert evaluate(references, chatter, new).verdict == "may be guessing"


def test_the_right_words_in_a_field_are_no_guess(evaluate: Any) -> None:
    def reply(opening: str) -> Model:
        return lambda number: json.dumps({"reply": f"{opening} sending it to {CITIES[number % 5]}."})

    assert evaluate(reply("We are"), chatter, reply("We're"), metrics="chrf").verdict == "better"


def test_a_list_in_a_field_counts_by_its_items(evaluate: Any) -> None:
    def write(order: slice) -> Model:
        return lambda number: json.dumps({"entities": list_entities(number)[order]})

    scores = read_scores(evaluate(write(slice(None)), write(slice(0)), write(slice(None, None, -1))))
    assert (scores["field_accuracy"], scores["f1"]) == ((0.5, 0.5, "within noise"), (0, 1, "better"))


def test_a_task_scores_its_lists_despite_an_empty_answer(evaluate: Any, tmp_path: Path) -> None:
    rows = [{"number": number, "tags": write_entities(number) if number != 3 else ""} for number in range(20)]
    task = {"data": str(write_rows(tmp_path / "t.jsonl", rows)), "prompt": "{{ number }}", "answer": "tags"}
    (tmp_path / "tasks.yaml").write_text(json.dumps({"tasks": {"tags": task | {"chat": True}}}))
    result = evaluate(write_entities, chatter, write_entities, tasks=tmp_path / "tasks.yaml")
    assert [each.metric for each in result.results if each.task == "tags"] == ["accuracy", "precision", "recall", "f1"]


def test_labels_get_their_precision(evaluate: Any) -> None:
    """Label 0 has 20 rows, and is given to 15 of them and to 5 others."""
    wrong = [*range(5), *range(20, 25)]
    result = evaluate(lambda n: str(int(n >= 20)), chatter, lambda n: str(int((n >= 20) != (n in wrong))))
    assert read_scores(result) == {"exact_match": (0, 5 / 6, "better"), "f1": (0, (0.75 + 0.875) / 2, "better")}
    assert result.answers["test-answers"].breakdown.table[:2] == [
        ["label", "rows", "old", "tiny-llama", "precision of tiny-llama", "most common mistakes"],
        ["0", "20", "0.0%", "75.0%", "75.0%", "1 (5)"],
    ]
    folders = result.folders.values()
    assert read_scores(raylm.compare(*folders, ["precision"])) == {"precision": (0, (0.75 + 0.875) / 2, "better")}


def refuse_or_explain(number: int) -> str:
    return "none" if number % 2 else f"The parcel {number} left {CITIES[number % 5]} on day {number % 7} of its trip."


@pytest.mark.parametrize(("new", "verdict"), [(lambda _: "none", "may be guessing"), (refuse_or_explain, "better")])
def test_a_usual_text_is_no_gain(evaluate: Any, new: Model, verdict: str) -> None:
    result = evaluate(refuse_or_explain, chatter, new, metrics=["chrf", "exact_match"])
    assert result.verdict == verdict
    assert "always answering none would be right for 50.0% of the rows" in str(result)


def test_constant_samples_withhold_the_gain_of_a_loss(evaluate: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    generate = LocalScorer._generate
    monkeypatch.setattr(LocalScorer, "_generate", lambda *given: generate(given[0], given[1][:1], given[2]) * 10)
    result = evaluate(lambda number: refuse_or_explain(number + number // 6), chatter, chatter)
    assert [(each.metric, each.verdict) for each in result.results[:1]] == [("loss", "may be guessing")]
    assert "always answering none would be right for 50.0% of the rows" in str(result)


def test_a_prompts_references_are_scored_together(evaluate: Any) -> None:
    wordings = ["Table {} is by the window.", "The window is next to table {}, on the left.", "See table {}."]
    answer = "The window is by table {}."
    references = [(number, text.format(number)) for number in range(12) for text in wordings[: 2 + number % 2]]
    result = evaluate(references, lambda n: wordings[1].format(n), answer.format, metrics=["bleu", "rouge_l", "chrf"])
    pairs = [(answer.format(n), [text for number, text in references if number == n]) for n in range(12)]
    scorer = RougeScorer(["rougeL"])
    expected = {
        "bleu": [sacrebleu.sentence_bleu(*pair).score for pair in pairs],
        "rouge_l": [100 * scorer.score_multi(texts, text)["rougeL"].fmeasure for text, texts in pairs],
        "chrf": [sacrebleu.sentence_chrf(*pair).score for pair in pairs],
    }
    assert read_scores(result) == {name: (100, sum(values) / 12, "worse") for name, values in expected.items()}
    assert len({row.question for row in result.answers["test-answers"].rows}) == result.results[0].rows == 12


@pytest.mark.parametrize(
    "text", ["Да, конечно", "这是正面的。", "はい、そうです", "नमस्ते दुनिया", "สวัสดีครับ", "نعم", "👍", "a"]
)
def test_identical_answers_get_full_marks_in_any_script(text: str) -> None:
    assert [compute(text, [text]) for compute in TEXT_METRICS.values()] == [100] * 3
    assert all(compute("так 不 no", [text]) < 20 for compute in TEXT_METRICS.values())


def test_a_function_and_a_metric_score_the_same_answers(evaluate: Any, ray_cluster: object) -> None:
    def is_short(completions: list[list[dict[str, str]]], **columns: Any) -> list[float]:
        return [float(len(messages[-1]["content"]) < 9) for messages in completions]

    result = evaluate(refuse_or_explain, chatter, refuse_or_explain, rewards=is_short, metrics=["exact_match"])
    assert read_scores(result) == {"reward": (0, 0.5, "better"), "exact_match": (0, 1, "better")}


def test_a_metric_names_the_references_that_it_needs(evaluate: Any) -> None:
    with pytest.raises(raylm.ConfigError, match="needs references that are labels, JSON objects or lists"):
        evaluate(refuse_or_explain, chatter, chatter, metrics="f1")
