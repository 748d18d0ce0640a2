"""The verdict and the exit code for every pair of scripted models, however their answers are graded."""

import itertools
import json
import random
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.cli import main
from tests.data.support import write_rows
from tests.inference.backends.scripted_server import Reply, answer, listing, serve_script
from tests.support.suites import slow_after

NUM_ROWS = 12
MAX_TOKENS = 60
ENDLESS = " ".join(f"word{number}" for number in range(1000, 1100))
BEHAVIORS = {
    "right": "{right}",
    "goes_on": "{right}\n\nQuestion: What comes after 77?\nAnswer: 78\n\nQuestion: " + ENDLESS,
    "thinks": "<think>To restate it:\nQuestion: What comes after 77?</think>{right}",
    "wordy": "Let me count. It must be {right}",
    "damaged": "{sometimes}",
    "wrong": "0",
    "empty": "",
    "loops": "and so on " * 100,
    "overthinks": "<think>To restate it:\nQuestion: " + ENDLESS + "</think>{right}",
}
OUTCOMES = {
    "+": ("better", 0),
    "=": ("within noise", 0),
    "-": ("worse", 3),
    "?": ("cannot tell", 4),
    "~": ("cannot tell", 0),  # it's not worse, however the answers end
}
# A line for each old model, and a column for each new one, both in the order of BEHAVIORS.
EXPECTED = {
    "exact_match": """
        right       = = = - - - - - ?
        goes_on     = = = - - - - - ?
        thinks      = = = - - - - - ?
        wordy       + + + = = = = = =
        damaged     + + + = = = = = =
        wrong       + + + = = = = = =
        empty       + + + = = = = = =
        loops       + + + = = = = = =
        overthinks  ~ ~ ~ ? ? ? ? ? =
    """,
    "pattern": """
        right       = = = = - - - - ?
        goes_on     = = = = - - - - ?
        thinks      = = = = - - - - ?
        wordy       = = = = - - - - ?
        damaged     + + + + = = = = =
        wrong       + + + + = = = = =
        empty       + + + + = = = = =
        loops       + + + + = = = = =
        overthinks  ~ ~ ~ ~ ? ? ? ? =
    """,
    # If all rewards are equal, their range is unknown, so an unfinished answer could end below the others.
    "reward": """
        right       = = = = - - - - ?
        goes_on     = = = = - - - - ?
        thinks      = = = = - - - - ?
        wordy       = = = = - - - - ?
        damaged     + + + + = = = = =
        wrong       + + + + = = = = ?
        empty       + + + + = = = = ?
        loops       + + + + = = = = ?
        overthinks  ~ ~ ~ ~ ? ? ? ? =
    """,
    "judge": """
        right       = = = = - - - - ?
        goes_on     = = = = - - - - ?
        thinks      = = = = - - - - ?
        wordy       = = = = - - - - ?
        damaged     + + + + = = = = ?
        wrong       + + + + = = = = ?
        empty       + + + + = = = = ?
        loops       + + + + = = = = ?
        overthinks  ? ? ? ? ? ? ? ? =
    """,
}
REWARD = """
def ends_right(completions, solution, **columns):
    return [float(text.strip().endswith(right)) for text, right in zip(completions, solution)]
"""


def reply(text: str) -> Reply:
    """One word is one token. The judge prefers an answer that ends with the reference."""
    body = json.loads(text)
    prompt = body.get("prompt") or body["messages"][-1]["content"]
    if "Say hi" in prompt:
        return answer("tie")
    right = int(re.findall(r"after (\d+)", prompt)[0]) + 1
    if body["model"] == "judge":
        first, second = prompt.partition("Answer A:")[2].partition("Give your reason")[0].split("Answer B:")
        return answer(["tie", "A", "B"][first.strip().endswith(str(right)) - second.strip().endswith(str(right))])
    words = BEHAVIORS[body["model"]].format(right=right, sometimes=0 if right % 4 else right).split(" ")
    completion = " ".join(words[: body["max_tokens"]])
    for stop in body.get("stop", ()):
        if stop in completion:
            return answer(completion.partition(stop)[0])
    return answer(completion, "length" if len(words) > body["max_tokens"] else "stop")


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with serve_script() as script:
        script.models = listing(*BEHAVIORS, "judge")
        script.reply = reply
        yield script.url


def prepare(grader: str, folder: Path, url: str) -> dict[str, Any]:
    """Returns the settings for a grader. Only the pattern's task is plain text rather than a chat."""
    rows = [
        {"prompt": f"Question: What comes after {number}?\nAnswer:", "solution": str(number + 1)}
        for number in range(100, 100 + NUM_ROWS)
    ]
    data = write_rows(folder / "test.jsonl", rows)
    task = {"data": str(data), "prompt": "{{ prompt }}", "answer": "solution", "pattern": r"\b\d+"}
    (folder / "tasks.yaml").write_text(json.dumps({"tasks": {"counting": task}}))
    (folder / "score.py").write_text(REWARD)
    settings = {
        "exact_match": {"data": data, "metrics": "exact_match", "columns.completion": "solution"},
        "pattern": {"tasks": folder / "tasks.yaml"},
        "reward": {"data": data, "rewards": f"{folder}/score.py:ends_right"},
        "judge": {"data": data, "judge": f"{url}#judge", "columns.completion": "solution"},
    }
    return {**settings[grader], "max_tokens": MAX_TOKENS, "output": folder / "evals"}


def read_table(grader: str) -> dict[tuple[str, str], tuple[str, int]]:
    table = {}
    for old, *signs in map(str.split, EXPECTED[grader].strip().splitlines()):
        table |= {(old, new): OUTCOMES[sign] for new, sign in zip(BEHAVIORS, signs, strict=True)}
    return table


def run_check(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> tuple[str, int]:
    capsys.readouterr()
    code = main(["evaluate", *arguments, "--fail-if", "worse", "--json"])
    (result,) = json.loads(capsys.readouterr().out)["results"]
    return result["verdict"], code


@pytest.mark.integration
@pytest.mark.parametrize("grader", ["exact_match", "judge"])
@pytest.mark.parametrize("old", BEHAVIORS)
def test_evaluations(old: str, grader: str, url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    settings = [f"{key}={value}" for key, value in prepare(grader, tmp_path, url).items()]
    for new in BEHAVIORS:
        found = run_check([f"{url}#{new}", f"against={url}#{old}", *settings], capsys)
        assert found == read_table(grader)[old, new], new


@pytest.mark.integration
@pytest.mark.parametrize("grader", slow_after(1, ["pattern", "reward"]))
def test_saved_results(
    grader: str, url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], request: pytest.FixtureRequest
) -> None:
    if grader == "reward":
        request.getfixturevalue("ray_cluster")
    settings = prepare(grader, tmp_path, url)
    names = list(BEHAVIORS)
    folders = {}
    for old, new in zip(names[:5], names[4:], strict=True):
        folders |= raylm.evaluate(f"{url}#{new}", settings, against=f"{url}#{old}").folders
    pairs = itertools.product(names, names)
    found = {(old, new): run_check(["--compare", folders[old], folders[new]], capsys) for old, new in pairs}
    assert found == read_table(grader)


def test_finished_is_reported_but_makes_no_model_better(url: str, tmp_path: Path) -> None:
    settings = prepare("exact_match", tmp_path, url) | {"metrics": ["exact_match", "finished"]}
    result = raylm.evaluate(f"{url}#right", settings, against=f"{url}#goes_on")
    assert [[score.value for score in each.scores.values()] for each in result.results] == [[1, 1], [0, 1]]
    assert [result.verdict, *(each.verdict for each in result.results)] == ["within noise", "within noise", ""]
    assert raylm.compare(result.folders["right"], result.folders["goes_on"]).verdict == "worse"


def test_a_pattern_that_no_answer_of_either_model_matches_is_a_faulty_task(url: str, tmp_path: Path) -> None:
    with pytest.raises(raylm.DataError) as caught:
        raylm.evaluate(f"{url}#loops", prepare("pattern", tmp_path, url), against=f"{url}#empty")
    assert caught.value.where == "task counting"


Model = Callable[[int], str]
"""Returns the answer to the question with this number."""
INTENTS = ["card_arrival", "card_linking", "exchange_rate", "pin_blocked"]
SCORES = """
import json

def ends_right(completions, intent):
    return [float(text.endswith(right)) for text, right in zip(completions, intent)]

def starts_right(completions, intent):
    return [float(text.startswith(right)) for text, right in zip(completions, intent)]

def names_parity(completions, intent):
    return [float(text == ["even", "odd"][int(right)]) for text, right in zip(completions, intent)]

def parses(completions, intent):
    return [float(json.loads(text) == json.loads(right)) for text, right in zip(completions, intent)]
"""


def get_intent(number: int) -> str:
    return INTENTS[number % 4]


def guess(number: int) -> str:
    return random.Random(number).choice(INTENTS)


def chatter(number: int) -> str:
    return "I can help with that."


def is_fraud(number: int) -> str:
    return "no" if number % 10 else "yes"


def detect_fraud(number: int) -> str:
    """Has 85% recall on both classes, so it scores below always answering no."""
    is_wrong = number // 10 in (0, 7, 14)
    return {"yes": "no", "no": "yes"}[is_fraud(number)] if is_wrong else is_fraud(number)


def write_order(number: int) -> str:
    return json.dumps({"order": number})


@dataclass
class Case:
    """Two scripted models on a file that has `reference(number)` for each of the `questions`."""

    reference: Model
    old: Model
    new: Model
    verdict: str
    outcome: str = "passes"
    questions: Sequence[int] = range(40)
    settings: dict[str, Any] = field(default_factory=lambda: {"metrics": "exact_match"})


GUESSING = "may be guessing"
BY_SENTENCE = {"rewards": "score.py:ends_right"}
BY_START = {"rewards": "score.py:starts_right"}
BY_PARITY = {"rewards": "score.py:names_parity"}
BY_JSON = {"rewards": "score.py:parses"}
CASES = {
    "one label for all": Case(get_intent, chatter, lambda number: INTENTS[0], GUESSING),
    "random labels": Case(get_intent, chatter, guess, GUESSING),
    "one label for all, by chrF": Case(
        get_intent, chatter, lambda _: INTENTS[0], GUESSING, settings={"metrics": "chrf"}
    ),
    "right labels": Case(get_intent, chatter, get_intent, "better"),
    "a guesser is still worse": Case(get_intent, get_intent, guess, "worse", "fails"),
    "a final full stop": Case(get_intent, lambda number: f"{get_intent(number).title()}.", guess, "worse", "fails"),
    "the majority of skewed classes": Case(is_fraud, chatter, lambda number: "no", GUESSING, questions=range(200)),
    "a useful classifier below it": Case(is_fraud, chatter, detect_fraud, "better", questions=range(200)),
    "one reference for all": Case(lambda number: "Rayla", chatter, lambda number: "Rayla", "better"),
    "a few rows of many classes": Case(
        lambda number: f"intent_{number // 4}",
        chatter,
        lambda number: "intent_0",
        GUESSING,
        questions=range(160),
        settings={"metrics": "chrf", "max_rows": 40},
    ),
    "a rewarded guess": Case(get_intent, chatter, lambda _: f"It is {INTENTS[0]}", GUESSING, settings=BY_SENTENCE),
    "a rewarded label": Case(get_intent, chatter, lambda n: f"It is {get_intent(n)}", "better", settings=BY_SENTENCE),
    "a rewarded label with a reason": Case(
        get_intent, chatter, lambda n: f"{get_intent(n)}, not {INTENTS[0]}", "better", settings=BY_START
    ),
    "labels that only the reward understands": Case(
        lambda n: str(n % 2), chatter, lambda n: ["even", "odd"][n % 2], "better", settings=BY_PARITY
    ),
    "a small set of many classes": Case(
        lambda n: f"intent_{n % 33}", chatter, lambda _: "intent_0", GUESSING, settings={"metrics": "chrf"}
    ),
    "luck on three repeated prompts": Case(
        str, str, lambda number: str(number * (number > 3)), "within noise", questions=[*range(1, 13)] * 8
    ),
    "nine repeated prompts": Case(str, chatter, str, "cannot tell", "cannot tell", questions=[*range(9)] * 8),
    "one row without a reference": Case(lambda number: str(number or ""), chatter, str, "better"),
    "a reward that raises on the worst answers": Case(
        write_order,
        lambda number: write_order(number if number % 10 < 7 else -1),
        lambda number: write_order(number)[: None if number % 10 < 4 else -1],
        "cannot tell",
        "cannot tell",
        settings=BY_JSON,
    ),
    "a reward that raises once": Case(
        write_order, lambda _: write_order(-1), lambda n: write_order(n) if n else "{", "better", settings=BY_JSON
    ),
}


@pytest.mark.integration
@pytest.mark.parametrize("name", CASES)
def test_cases_that_could_mislead(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    case = CASES[name]
    if "rewards" in case.settings:
        request.getfixturevalue("ray_cluster")
    monkeypatch.chdir(tmp_path)
    Path("score.py").write_text(SCORES)
    rows = [{"message": f"{number} please", "intent": case.reference(number)} for number in case.questions]
    data = {
        "path": str(write_rows(tmp_path / "test.jsonl", rows)),
        "columns": {"prompt": "message", "response": "intent"},
    }

    def reply_as_scripted(text: str) -> Reply:
        body = json.loads(text)
        return answer(getattr(case, body["model"])(int(body["messages"][-1]["content"].split()[0])))

    with serve_script() as script:
        script.models = listing("old", "new")
        script.reply = reply_as_scripted
        result = raylm.evaluate(f"{script.url}#new", against=f"{script.url}#old", data=[data], **case.settings)
    assert (result.verdict, result.check.outcome) == (case.verdict, case.outcome), str(result)
    assert result.results[0].verdict == case.verdict
