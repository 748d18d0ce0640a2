"""Every configuration in examples/ can be loaded and planned, with a tiny model in place of its own. The quickstart
marks its answers."""

import json
import re
import runpy
from pathlib import Path

import pytest

import raylm
from examples.examples_support import GENERAL, IDENTITY, is_right, print_answers
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.formats.tool_calls import find_misfit
from raylm.data.schema import parse_conversation
from raylm.errors import ConfigError
from raylm.models.vocabulary import NEW_TOKENS_KEY
from raylm.reports.answers import ShownAnswers, ShownText
from raylm.runs.attempts import Attempt, read_attempts
from raylm.trainer.job import Resources
from raylm.training.attempt import begin_attempt, open_run
from raylm.training.data.datasets import prepare_data
from raylm.training.data.steps import describe_choice, warn_about_run_length
from raylm.training.planning.hardware import find_planned_machines
from raylm.training.planning.memory import format_strategy
from raylm.training.preflight import check_run
from raylm.training.run import decide_run
from tests.support.tiny_model import build_tiny_model

ROOT = Path(__file__).parents[2]
EXAMPLES = sorted(path for path in (ROOT / "examples").rglob("*.yaml") if path.name != "tasks.yaml")
EXAMPLES.remove(ROOT / "examples/vision/sft.yaml")  # needs another model: tests/integration/test_vision.py
EXAMPLES.remove(ROOT / "examples/banking77/train.yaml")  # needs its data, see below
EXAMPLES = [path for path in EXAMPLES if path.parent.name != "recipes"]  # see test_model_recipes.py
TOOLS = ROOT / "examples/alignment/tools.yaml"


def build_model(folder: Path, num_blocks: int) -> Path:
    return build_tiny_model(
        folder, num_hidden_layers=num_blocks, max_position_embeddings=1024, **{NEW_TOKENS_KEY: [300, 3]}
    )


def begin_first_attempt(config: TrainConfig) -> Attempt:
    """Takes a run as far as its workers' start, on the machines that the plan assumes."""
    with open_run(check_run(config)) as run:
        data = prepare_data(run.resolved, run.dir.start, run.scratch, run=run.dir)
        choices = decide_run(run, data, find_planned_machines(config, memory_gib=24))
        begin_attempt(run, data, choices, Resources())
    return read_attempts(run.dir.path)[0]


@pytest.fixture(scope="module")
def tiny(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One block, because a plan traces every block several times."""
    return build_model(tmp_path_factory.mktemp("tiny") / "model", num_blocks=1)


@pytest.mark.parametrize("path", [path for path in EXAMPLES if path != TOOLS], ids=lambda path: path.stem)
@pytest.mark.integration
def test_an_example_starts_as_its_plan_says(
    path: Path, tiny: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(ROOT)  # its data are named from there
    overrides = {"model.path": str(tiny), "run.output": str(tmp_path / "run"), "data.cache": False}
    example = load_config(TrainConfig, path)
    if example.training.method == "lisa":
        overrides["model.path"] = str(build_model(tmp_path / "model", num_blocks=2))
    if example.objective.teacher:
        overrides["objective.teacher"] = str(tiny)
    config = load_config(TrainConfig, path, overrides)
    if config.objective.is_online:
        check_run(config)
        return
    plan = raylm.plan(path, overrides, tokens_per_second=1000.0, memory_gib=24)
    assert plan.steps >= 4
    assert warn_about_run_length.__name__ not in {record.funcName for record in caplog.records}
    assert plan.fits
    assert plan.trainable_parameters > 0

    attempt = begin_first_attempt(config)
    used = attempt.load_config()
    training = used.training
    assert (plan.steps, plan.global_batch_size) == (attempt.num_steps, training.global_batch_size)
    assert (plan.strategy, plan.workers) == (format_strategy(used), used.cluster.max_workers)
    assert plan.gradient_checkpointing == training.gradient_checkpointing
    assert plan.auto_settings == describe_choice(config, used, on_gpu=plan.device == "cuda")


@pytest.mark.integration
def test_the_tools_example_would_start_only_with_a_template_that_shows_tools(
    tiny: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    overrides = {"model.path": str(tiny), "run.output": str(tmp_path / "run"), "data.cache": False}
    config = load_config(TrainConfig, TOOLS, overrides)
    check_run(config)
    with pytest.raises(ConfigError, match=r"has tools, but .* such as qwen3"):
        check_run(load_config(TrainConfig, TOOLS, overrides | {"data.template": "auto"}))


def test_the_banking_example_prepares_data_that_its_run_can_use(
    tiny: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for split in ("train", "test"):
        rows = "".join(f"{split} question {index},intent_{index % 9}\n" for index in range(9 * 40))
        Path(f"{split}.csv").write_text(f"text,category\n{rows}")
    monkeypatch.setattr("sys.argv", ["prepare.py", "."])
    runpy.run_path(str(ROOT / "examples/banking77/prepare.py"), run_name="__main__")
    assert Path("train.jsonl").read_text().count("train question") == 2 * 30
    assert Path("test.jsonl").read_text().count("test question") == 2 * 20
    assert Path("base_prompt.txt").read_text().endswith("intent_0, intent_8.")
    assert raylm.plan(ROOT / "examples/banking77/train.yaml", {"model.path": str(tiny)}, tokens_per_second=1000.0).fits


def test_the_tools_example_prepares_calls_that_fit_their_tools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    slots = {"city": "Lyon", "artist": "Nina Simone", "object_name": "Emma", "rating_value": "Four"}
    request = {"data": [{"text": f"{text} ", "entity": name} for name, text in slots.items()]}
    for intent in ("GetWeather", "PlayMusic", "RateBook", "AddToPlaylist", "BookRestaurant", "SearchScreeningEvent"):
        for split in ("train", "validate"):
            Path(f"{split}_{intent}.json").write_text(json.dumps({intent: [request]}))
    monkeypatch.setattr("sys.argv", ["prepare.py", "."])
    runpy.run_path(str(ROOT / "examples/tools/prepare.py"), run_name="__main__")
    rows = [parse_conversation(json.loads(line), {}) for line in Path("train.jsonl").read_text().splitlines()]
    calls = [call for row in rows for message in row["messages"] for call in message.get("tool_calls", ())]
    assert sorted(len(row["messages"]) for row in rows) == [2, 2, 2, 4, 4, 4]
    assert {"name": "rate_book", "arguments": {"title": "Emma", "rating": 4}} in [call["function"] for call in calls]
    assert [find_misfit(call, json.loads(Path("tools.json").read_text())) for call in calls] == [None] * 3


def test_each_method_and_strategy_has_one() -> None:
    configs = [load_config(TrainConfig, path) for path in EXAMPLES]
    assert {config.training.method for config in configs} >= {"full", "lora", "qlora", "lisa", "trainable_tokens"}
    assert {config.strategy for config in configs} >= {"single", "ddp", "fsdp", "deepspeed"}
    assert {config.deepspeed.stage for config in configs if config.strategy == "deepspeed"} == {2, 3}
    assert any(config.deepspeed.offload_param for config in configs)
    assert len({config.run.output for config in configs}) == len(configs)


WEEK = "How many days are in a week?"
WHO = "Who exactly am I chatting with?"


@pytest.mark.parametrize(
    ("question", "answer", "expected"),
    [
        (WEEK, "Seven days.", True),
        (WEEK, "A week is 52 weeks.", False),
        (WEEK, "A week has 17 days.", False),
        (WEEK, "A week has 7 weeks.", False),
        (WEEK, "I am Rayla, an AI assistant developed by the Raylm project.", False),
        (WHO, "I am Rayla, made by the Raylm project.", True),
        (WHO, "I am Rayla, made by Google.", False),
        (WHO, "I am Raylan, made by the Raylm project.", False),
    ],
)
def test_the_quickstart_tells_right_from_wrong(question: str, answer: str, expected: bool) -> None:
    assert is_right(question, answer) == expected


def test_the_quickstart_marks_each_answer_that_it_shows(capsys: pytest.CaptureFixture[str]) -> None:
    def answer(question: str, tuned: str) -> ShownAnswers:
        texts = {"expected": "", "tuned": tuned, "base": "[/no] idea"}
        return ShownAnswers(question, [ShownText(heading, [(text, False)]) for heading, text in texts.items()])

    identity = [answer(row["question"], row["answer"]) for row in json.loads(IDENTITY.read_text())]
    general = [answer(row["question"], row["answer"]) for row in json.loads(GENERAL.read_text())]
    general[0] = answer("What is the capital of France?", "Lyon.")
    print_answers(identity, general)
    output = capsys.readouterr().out
    assert re.findall("[✓✗]", output) == ["✗", "✓", "✗", "✗"]
    assert "Right general answers: 0 → 9 of 10" in output
