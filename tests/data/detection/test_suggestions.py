"""Every command reports unusable columns once, and accepts the mapping that it suggests."""

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raylm.cli import main
from raylm.config.evaluation import EvaluateConfig
from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.config.vocabulary import VocabularyConfig
from raylm.errors import ColumnsError
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.exporting.vocabulary.extend import check_extension
from raylm.inference.generate import check_generation
from raylm.training.resolve import ResolvedRun, resolve
from tests.data.advice_support import ANSWER, BAD, CONTEXT, QUESTION, SYSTEM, Row, name_of, write
from tests.data.support import chat

TICKETS = [{"ticket": f"T-{n}", "customer_text": QUESTION, "agent_text": ANSWER} for n in (17, 23, 42)]
TURN = ["columns.prompt=customer_text", "columns.response=agent_text"]


def read_advice(message: object) -> list[str]:
    return shlex.split(str(message).split("`")[1])


def follow(run: Callable[..., object]) -> list[str]:
    """Returns the settings that a command asks for, having run it with them."""
    with pytest.raises(ColumnsError) as caught:
        run()
    advice = read_advice(caught.value.remedy)
    run(*advice)
    return advice


@pytest.fixture
def train(tiny_model_dir: Path, tmp_path: Path) -> Callable[..., ResolvedRun]:
    """The checks that train, plan and sweep start with."""
    return lambda *settings: resolve(load_config(TrainConfig, tiny_model_dir, [f"output={tmp_path}/run", *settings]))


@pytest.fixture
def tickets(tmp_path: Path) -> Path:
    return write(tmp_path / "tickets.csv", TICKETS)


@pytest.mark.parametrize(
    ("row", "objective", "expected"),
    [
        (TICKETS[0], "sft", "prompt=customer_text response=agent_text"),
        ({"x": 1001, "y": QUESTION, "z": ANSWER}, "sft", "prompt=y response=z"),
        ({"x": "T-1", "y": "Hello", "z": "Hi"}, "sft", "prompt=y response=z"),
        ({"ticket": 17, "agent": ANSWER, "customer": QUESTION}, "sft", "prompt=customer response=agent"),
        ({"text": QUESTION, "slots": {"time": "high tide"}}, "sft", "prompt=text response=slots"),
        (
            {"sentence": QUESTION, "entities": [{"name": "tide", "pos": [13, 17]}]},
            "sft",
            "prompt=sentence response=entities",
        ),
        ({"terms": ["tide"], "sentence": QUESTION}, "sft", "prompt=sentence response=terms"),
        ({"sentence": QUESTION, "entities": ["B52"]}, "sft", "prompt=sentence response=entities"),
        ({"sentence": QUESTION, "entities": []}, "sft", "prompt=sentence response=entities"),
        ({"sentence": QUESTION, "spans": [{"start": 0, "type": "SEA"}]}, "sft", "prompt=sentence response=spans"),
        ({"sentence": QUESTION, "tags": ["sea"]}, "sft", "prompt=sentence response=tags"),
        ({"body": CONTEXT, "meta": {"site": "wiki"}, "embedding": [0.5]}, "sft", "text=body"),
        ({"sys": SYSTEM, "x": CONTEXT, "y": QUESTION, "z": ANSWER}, "sft", "prompt=x,y response=z system=sys"),
        ({"x": 17, "dialog": chat(QUESTION, ANSWER)["messages"]}, "sft", "messages=dialog"),
        ({"x": 17, "url": "a.org", "body": CONTEXT}, "sft", "text=body"),
        ({"x": QUESTION, "worse": BAD, "better": ANSWER}, "dpo", "prompt=x chosen=better rejected=worse"),
        ({"x": QUESTION, "thumbs_up": True, "y": ANSWER}, "kto", "prompt=x completion=y label=thumbs_up"),
        ({"x": 17, "y": QUESTION, "z": ANSWER}, "grpo", "prompt=y"),
    ],
    ids=lambda value: name_of(value) if isinstance(value, dict) else "",
)
def test_the_mapping_suits_the_values_and_the_objective(
    row: Row, objective: str, expected: str, train: Any, tmp_path: Path
) -> None:
    (tmp_path / "length.py").write_text("def score(completions, **columns): ...\n")
    rewards = [f"rewards={tmp_path}/length.py:score"] if objective == "grpo" else []
    for name in ("a.jsonl", "a.csv"):
        settings = [f"data={write(tmp_path / name, [row] * 3)}", f"objective={objective}", *rewards]
        advice = follow(lambda *advice, settings=settings: train(*settings, *advice))
        assert advice == [f"columns.{pair}" for pair in expected.split()], name


@pytest.mark.parametrize("name", ["Our text", "it's", "x, y", "x: y", "#1", "[x]", "null", "1.50", "yes", "问", "{0}"])
def test_any_name_survives_the_shell_and_yaml(name: str, train: Any, tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", [{"x": CONTEXT, name: QUESTION, f"{name}2": ANSWER}])
    advice = follow(lambda *advice: train(f"data={path}", *advice))
    assert train(f"data={path}", *advice).train_files[0].columns == {"prompt": ("x", name), "response": f"{name}2"}


@pytest.mark.parametrize(
    "row",
    [
        {"question": QUESTION, "good_answer": ANSWER, "bad_answer": BAD},
        {"prompt": QUESTION, "response": BAD, "label": False},
        {**chat(QUESTION, ANSWER), "context": CONTEXT},
        {"body": QUESTION, "team": "billing", "priority": "high"},
    ],
    ids=name_of,
)
def test_no_mapping_is_better_than_a_harmful_one(row: Row, train: Any, tmp_path: Path) -> None:
    with pytest.raises(ColumnsError) as caught:
        train(f"data={write(tmp_path / 'a.csv', [row])}")
    assert not caught.value.columns
    assert all(repr(name) in caught.value.remedy for name in row)


def test_a_misspelled_column_gets_the_mapping(train: Any, tickets: Path) -> None:
    assert follow(lambda *advice: train(f"data={tickets}", "columns.prompt=custmer_text", *advice)) == TURN


@pytest.mark.parametrize("datasets", ["data=[{0},{1}]", "data={0} data.eval={1}", "data={1} data.eval={0}"])
def test_one_of_several_datasets_gets_its_own_mapping(datasets: str, train: Any, tickets: Path, tmp_path: Path) -> None:
    chats = write(tmp_path / "chats.jsonl", [chat(QUESTION, ANSWER)])
    with pytest.raises(ColumnsError) as caught:
        train(*datasets.format(chats, tickets).split())
    dataset = caught.value.remedy.split("`")[3].replace("PATH", str(tickets))
    train(*(setting.format(chats, dataset) for setting in datasets.split()))


@pytest.mark.parametrize("command", ["preview", "stats", "convert"])
@pytest.mark.parametrize("rows", [TICKETS, [{"text": QUESTION, "our slots": {"time": "noon"}}] * 3], ids=["no", "text"])
def test_data_commands_print_one_short_line(
    command: str, rows: list[Row], tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = write(tmp_path / "a.csv", rows)
    last = tmp_path / "b.jsonl" if command == "convert" else f"model={tiny_model_dir}"
    arguments = ["data", command, str(path), str(last)]
    assert main(arguments) == 2
    output = capsys.readouterr()
    (line,) = (output.out + output.err).splitlines()
    assert len(line.replace(str(path), "")) < 250
    assert main([*arguments, *read_advice(line)]) == 0
    output = capsys.readouterr()
    if command == "preview":
        assert f"⟦{ANSWER if rows is TICKETS else json.dumps({'time': 'noon'})}" in output.out


def test_generate_asks_only_for_the_prompt(tiny_model_dir: Path, tickets: Path, tmp_path: Path) -> None:
    settings = [f"data={tickets}", f"output={tmp_path}/out.jsonl"]
    advice = follow(lambda *advice: check_generation(load_config(GenerateConfig, tiny_model_dir, [*settings, *advice])))
    assert advice == TURN[:1]


@pytest.mark.parametrize("settings", [[], ["metrics=exact_match"]])
def test_evaluate_asks_for_the_answers(settings: list[str], tiny_model_dir: Path, tickets: Path) -> None:
    def read(*advice: str) -> None:
        read_dataset_jobs(load_config(EvaluateConfig, tiny_model_dir, [f"data={tickets}", *settings, *advice]))

    assert follow(read) == TURN


def test_a_corpus_gets_its_own_mapping(tiny_model_dir: Path, tickets: Path, tmp_path: Path) -> None:
    def check(corpus: object) -> None:
        settings = [f"corpus={corpus}", "size=3", f"output={tmp_path}/out"]
        check_extension(load_config(VocabularyConfig, tiny_model_dir, settings))

    with pytest.raises(ColumnsError) as caught:
        check(tickets)
    check(caught.value.remedy.split("`")[1].replace("PATH", str(tickets)))
