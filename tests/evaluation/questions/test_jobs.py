"""Test files without a task definition: generated answers, preference pairs and the run's column mapping."""

import datetime
import json
import shutil
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import raylm
from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.data.detection.resolve import list_files
from raylm.data.problems import BARE_ROWS
from raylm.data.tokenization.raw_tables import build_raw_table
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import DataError
from raylm.evaluation.comparison.report import summarize_results
from raylm.evaluation.comparison.table import build_results_table
from raylm.evaluation.measuring.candidates import inspect_model, locate_models
from raylm.evaluation.measuring.generative import grade_answer
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.evaluation.questions.tasks import Question, read_questions
from raylm.evaluation.settings import add_run_defaults
from raylm.exporting.checkpoint import prepare_export_tokenizer
from raylm.inference.plan import EnginePlan, locate_engine
from raylm.models.files.export_record import DatasetLayout, ExportRecord
from raylm.runs.run_dir import MARKER
from tests.data.support import bare, rows_of, table_of
from tests.evaluation.support import make_completion
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import make_config

LAYOUTS = [
    '{"messages": [{"role": "user", "content": "who?"}, {"role": "assistant", "content": ANSWER}]}',
    '{"conversations": [{"from": "human", "value": "who?"}, {"from": "gpt", "value": ANSWER}]}',
    '{"instruction": "who?", "output": ANSWER}',
    '{"prompt": "who?", "response": ANSWER}',
    '{"question": "who?", "answer": ANSWER}',
    '{"query": "who?", "response": ANSWER}',
    '{"prompt": "who?", "completion": ANSWER}',
    '{"input": "who?", "output": ANSWER}',
    '{"type": "text2text", "input": "who?", "output": ANSWER}',
]
ANSWERS = ["Nan", "yes<|im_end|>", 0, 2.5, {"to": "Zürich", "at": [1, None], "ok": True}]


def write_rows(file: Path, rows: list[dict[str, Any]]) -> str:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(file)


@pytest.fixture
def run(tiny_model_dir: Path, tmp_path: Path) -> str:
    shutil.copytree(tiny_model_dir, tmp_path / "run/export")
    data = "{train: [general.json, {path: t.json, columns: {prompt: q, response: a}}], system: Be short.}"
    (tmp_path / "run" / MARKER).touch()
    (tmp_path / "run/config.yaml").write_text(f"model: {{path: m}}\ndata: {data}")
    layouts = (DatasetLayout(), DatasetLayout(columns={"prompt": "q", "response": "a"}))
    ExportRecord(layouts=layouts, system="Be short.", has_template=True).write(tmp_path / "run/export")
    return str(tmp_path / "run")


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_trained_text_gets_a_perfect_score(tiny_model_dir: Path, tmp_path: Path, layout: str) -> None:
    rows = [
        json.loads(layout.replace("ANSWER", json.dumps(answer)).replace("who?", f"who {number}?"))
        for number, answer in enumerate(ANSWERS)
    ]
    data = write_rows(tmp_path / "test.jsonl", rows)
    (job,) = read_dataset_jobs(EvaluateConfig(model="m", data=data, metrics="chrf"))
    source = TokenizerSource(str(tiny_model_dir), "tiny")
    tokenizer = source.load()
    training = RowTokenizer(job.files, DataConfig(train=data, max_seq_len=256), source, tokenizer)
    sequences = training.tokenize(build_raw_table(0, [row.raw for row in job.source_rows])).to_pylist()
    assert job.task
    for question, sequence in zip(job.rows, sequences, strict=True):
        ids = [token for token, trained in zip(sequence["input_ids"], sequence["loss_mask"], strict=True) if trained]
        text = tokenizer.decode(ids, skip_special_tokens=True)
        line = grade_answer(job.task, question, make_completion(text))
        assert (line["exact_match"], line["chrf"]) == (True, 100)
        assert job.task.chat == ("<|im_start|>" in tokenizer.decode(sequence["input_ids"]))


@pytest.mark.parametrize(("template", "is_chat"), [("auto", False), ("chatml", True)])
def test_a_model_without_a_template_continues_a_text_pair(tmp_path: Path, template: str, is_chat: bool) -> None:
    data = write_rows(tmp_path / "t.jsonl", [{"input": "who?", "output": "me"}])
    (job,) = read_dataset_jobs(EvaluateConfig(model="m", data=data, metrics="chrf", template=template), str(tmp_path))
    assert job.task
    assert job.task.chat == is_chat


def test_a_tool_call_or_an_untrained_turn_is_no_reference(tmp_path: Path) -> None:
    call = {"type": "function", "function": {"name": "look", "arguments": {}}}
    extras: list[dict[str, Any]] = [{"tool_calls": [call]}, {"weight": 0}, {"weight": 1}]
    rows = [
        {"messages": [{"role": "user", "content": "who?"}, {"role": "assistant", "content": "Wait.", **extra}]}
        for extra in extras
    ]
    (job,) = read_dataset_jobs(EvaluateConfig(model="m", data=write_rows(tmp_path / "t.jsonl", rows), metrics="chrf"))
    assert job.task
    lines = [grade_answer(job.task, row, make_completion("Wait.")) for row in job.rows]
    assert [line.get("exact_match") for line in lines] == [None, None, True]


def test_task_files_write_references_like_training(tmp_path: Path) -> None:
    task = TaskConfig(data=write_rows(tmp_path / "t.jsonl", [{"a": ANSWERS[-1]}]), prompt="?", answer="a")
    (question,) = read_questions("mine", task, list_files([task.data]), None)
    assert question.choices == ('{"to": "Zürich", "at": [1, null], "ok": true}',)


@pytest.mark.parametrize(
    ("reference", "text", "matches"),
    [
        ('{"a": 1, "b": "x"}', '{"b":"x",\n"a":1.0}', True),
        ('{"a": 1}', '{"a": true}', False),
        ('{"a": 1}', '{"a": 1', False),
        ("[1, 2]", "[2, 1]", False),
        ("12345678901234567890", "12345678901234567891", False),
        ("<think>hm</think>\nYes", "yes", True),
        ("yes", "", False),
        ("1,200", "1200", True),
        ("1,2", "12", False),
        ("02134", "2134", False),
    ],
)
def test_exact_match_compares_values(reference: str, text: str, matches: bool) -> None:
    question = Question(0, ("?",), (), (reference,), 0)
    line = grade_answer(TaskConfig(data="d", prompt="p"), question, make_completion(text))
    assert line["exact_match"] == matches


def test_each_model_answers_once_with_the_runs_mapping_and_system_prompt(
    run: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = build_tiny_model(tmp_path / "base", initializer_range=0.3)  # equal weights would share their answers
    systems = []

    def open_engine(plan: EnginePlan, **_: object) -> nullcontext[SimpleNamespace]:
        systems.append(plan.config.system)
        is_run = plan.config.model.startswith(run)
        completion = make_completion("yes" if is_run else "no", is_truncated=not is_run)
        return nullcontext(SimpleNamespace(generate=lambda requests: enumerate([completion] * len(requests))))

    monkeypatch.setattr("raylm.inference.launch.open_engine", open_engine)
    data = write_rows(tmp_path / "test.jsonl", [{"q": f"{row}?", "a": "yes"} for row in range(12)])
    config = {"model": run, "against": str(base), "data": data, "output": str(tmp_path / "evals")}
    result = raylm.evaluate(config, ["metrics=[exact_match,chrf]"])
    assert [(one.scores["run"].value, one.verdict) for one in result.results] == [(1, "better"), (100, "better")]
    finished, loss = raylm.evaluate(config, ["metrics=[finished,loss]"]).results
    assert [score.value for score in finished.scores.values()] == [0, 1]
    assert (finished.task, loss.task) == ("test-answers", "test")
    assert systems == ["Be short."] * 2


def test_other_columns_and_explicit_settings_are_kept(run: str, tmp_path: Path) -> None:
    other = write_rows(tmp_path / "other.jsonl", [{"question": "?", "answer": "yes"}])
    swapped = {"path": write_rows(tmp_path / "t.jsonl", [{"q": "?", "a": "!"}]), "columns": {"text": "a"}}
    config = EvaluateConfig(model=run, data=[other, swapped], system="Mine.")
    dated = {"chat_template_kwargs"}
    assert add_run_defaults(config, locate_engine(config)).model_dump(exclude=dated) == config.model_dump(exclude=dated)


def test_the_base_model_gets_the_runs_template_variables(run: str, tmp_path: Path) -> None:
    variables = {"enable_thinking": False}
    record = ExportRecord(layouts=(DatasetLayout(),), date=datetime.date(2020, 2, 3), chat_template_kwargs=variables)
    record.write(Path(run, "export"))
    config = EvaluateConfig(model=run, data=write_rows(tmp_path / "test.jsonl", [{"question": "?", "answer": "yes"}]))
    assert add_run_defaults(config, locate_engine(config)).chat_template_kwargs == {
        "enable_thinking": False,
        "strftime_now": "2020-02-03",
    }


def test_a_rendered_prompt_is_not_rendered_again(tmp_path: Path) -> None:
    row = {"prompt": "<|im_start|>user\nwho?<|im_end|>\n<|im_start|>assistant\n", "response": "yes"}
    with pytest.raises(DataError, match="chat template already applied"):
        read_dataset_jobs(EvaluateConfig(model="m", data=write_rows(tmp_path / "t.jsonl", [row]), metrics="chrf"))


def test_answer_metrics_need_references(tmp_path: Path) -> None:
    data = write_rows(tmp_path / "test.jsonl", [{"text": "a document"}])
    with pytest.raises(DataError, match="has no answers to compare with"):
        read_dataset_jobs(EvaluateConfig(model="m", data=data, metrics="chrf"))


@pytest.mark.parametrize("is_reward_model", [False, True])
def test_pairs_are_ranked_as_in_transformers(tiny_model_dir: Path, tmp_path: Path, is_reward_model: bool) -> None:
    import torch
    from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

    folder = shutil.copytree(tiny_model_dir, tmp_path / "model")
    loader = AutoModelForSequenceClassification if is_reward_model else AutoModelForCausalLM
    model = loader.from_pretrained(tiny_model_dir, num_labels=1).requires_grad_(False)
    model.save_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)

    def score(answer: str) -> float:
        messages = [{"role": "user", "content": "who?"}, {"role": "assistant", "content": answer}]
        text = tokenizer.apply_chat_template(messages, tokenize=False)
        ids = torch.tensor([tokenizer.encode(text if is_reward_model else text.rstrip())])
        return float(model(ids).logits if is_reward_model else -model(ids, labels=ids).loss * (ids.numel() - 1))

    sides = [("yes", "not me"), ("not me", "yes"), ("yes", "")]
    data = write_rows(
        tmp_path / "p.jsonl", [{"prompt": "who?", "chosen": good, "rejected": bad} for good, bad in sides]
    )
    evaluation = raylm.evaluate(
        {"model": str(folder), "data": data, "output": f"{tmp_path}/evals", "precision": "fp32"}
    )
    (result,) = evaluation.results
    assert (result.metric, result.scores["model"].value, result.skipped) == ("accuracy", 0.5, 1)
    assert bool(result.verdict) == is_reward_model
    row = evaluation.rows_dataframe.iloc[0]
    margin = row.margin if is_reward_model else row.log_likelihoods[0] - row.log_likelihoods[1]
    assert margin == pytest.approx(score("yes") - score("not me"), abs=1e-4)
    assert row.correct == (margin > 0)
    assert "chosen" not in row.prompt, "the report shows the prompt, not the row's JSON"


@pytest.mark.parametrize(("num_correct", "verdict"), [(61, "better"), (60, "within noise"), (39, "worse")])
def test_a_reward_model_is_compared_with_chance_on_unseen_pairs(num_correct: int, verdict: str) -> None:
    pair = {"choices": ["a", "b"], "expected": 0, "margin": 1.0}
    lines = [{**pair, "id": row, "correct": row < num_correct} for row in range(110)]
    results = summarize_results({"mine": {"pairs": lines}}, trained_ids={"pairs": range(100, 110)})
    cells = dict(zip(*build_results_table(results), strict=True))
    assert (cells["chance"], cells["mine"], results[0].verdict) == ("50.0%", f"{num_correct}.0%", verdict)


def test_a_replaced_parent_is_named_after_the_run_that_kept_it(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = EvaluateConfig(model=shutil.copytree(tiny_model_dir, tmp_path / "dpo/parent-export"))
    assert inspect_model(config, locate_models(config)[-1], is_scored=True).name == "parent-of-dpo"


@pytest.mark.parametrize(
    ("setting", "is_exported", "prompt"),
    [
        ("Q: {input_text}\nA:", False, "Q: who?\nA:"),
        ("Q: {input_text}\nA:", True, "Q: who?\nA:"),
        ("chatml", False, "who?"),
    ],
)
def test_a_template_applies_to_text2text_rows_or_gets_a_warning(
    setting: str, is_exported: bool, prompt: str, tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data = write_rows(tmp_path / "test.jsonl", [bare("who?", "yes")])
    model = shutil.copytree(tiny_model_dir, tmp_path / "model")
    if is_exported:
        prepare_export_tokenizer(make_config(model, tmp_path, f"template={setting}"))[0].save_pretrained(model)
        setting = "auto"
    result = raylm.evaluate(model, data=data, template=setting, output=tmp_path / "out", sample_completions=0)
    tokenizer = AutoTokenizer.from_pretrained(model)
    answer = tokenizer.encode("yes" + tokenizer.eos_token)
    ids = torch.tensor([tokenizer.encode(prompt) + answer])
    logits = AutoModelForCausalLM.from_pretrained(model)(ids).logits[0, -len(answer) - 1 : -1]
    expected = torch.nn.functional.cross_entropy(logits, torch.tensor(answer), reduction="sum").item()
    assert result.rows_dataframe["nats"][0] == pytest.approx(expected, abs=1e-3)
    assert (BARE_ROWS in caplog.text) == (setting == "chatml")
    (trained,) = rows_of(tokenizer, setting).tokenize(table_of([json.dumps(bare("who?", "yes"))])).to_pylist()
    assert trained["input_ids"] == ids[0].tolist()
    assert bool(trained["omitted"]) == (setting == "chatml")
