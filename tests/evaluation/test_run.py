"""`raylm evaluate` with tiny models: results, resuming, comparison, and the same loss as in training."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import raylm
from raylm.cli import main
from raylm.errors import ConfigError, DataError, ModelError
from raylm.evaluation.measuring.cache import CacheEntry
from raylm.models.files.folder import read_json
from raylm.runs.run_dir import MARKER
from tests.support.conversations import WriteDataset
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import Rows, make_config, run_in_process

pytestmark = pytest.mark.integration

ROWS = [{"q": f"question {number}, who?", "c": ["yes", "no", "the answer"], "a": number % 3} for number in range(150)]


@pytest.fixture
def task(tmp_path: Path) -> Path:
    """A YAML file with a task of 150 questions."""
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    file = tmp_path / "mine.yaml"
    file.write_text(f"tasks: {{mine: {{data: {tmp_path}/rows.jsonl, prompt: '{{{{ q }}}}', choices: c, answer: a}}}}")
    return file


@pytest.fixture(scope="module")
def other_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("other") / "other-llama", initializer_range=0.3)


def test_two_models_are_compared_and_a_killed_evaluation_resumes(
    tiny_model_dir: Path,
    other_model: Path,
    task: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    config = {"model": str(other_model), "against": str(tiny_model_dir), "tasks": str(task)}
    whole = raylm.evaluate(config, {"output": str(tmp_path / "whole")})
    add = CacheEntry.add

    def add_and_die(self: CacheEntry[Any], rows: dict[int, Any]) -> None:
        add(self, rows)
        if len(self.rows) > 64:
            raise KeyboardInterrupt

    monkeypatch.setattr(CacheEntry, "add", add_and_die)
    with pytest.raises(KeyboardInterrupt):
        raylm.evaluate(config, {"output": str(tmp_path / "killed")})
    scored: list[int] = []
    monkeypatch.setattr(CacheEntry, "add", lambda self, batch: (scored.append(min(batch)), add(self, batch))[-1])
    resumed = raylm.evaluate(config, {"output": str(tmp_path / "killed")})
    assert scored == [128, 0, 64, 128]  # the rest of the first model, then the second one
    for name in ("tiny-llama", "other-llama"):
        files = [Path(result.folders[name]) / "mine.jsonl" for result in (whole, resumed)]
        assert files[0].read_bytes() == files[1].read_bytes()
    assert resumed.results == whole.results

    (result,) = whole.results
    assert (result.rows, list(result.scores), result.skipped, result.notes) == (
        150,
        ["tiny-llama", "other-llama"],
        0,
        {},
    )
    assert result.difference is not None
    assert result.difference.value == pytest.approx((len(result.gained) - len(result.lost)) / 150)
    accuracies = whole.rows_dataframe.groupby("model")["correct"].mean().to_dict()
    assert accuracies == pytest.approx({name: score.value for name, score in result.scores.items()})
    folders = [whole.folders[name] for name in ("tiny-llama", "other-llama")]
    assert main(["evaluate", "--compare", *folders]) == 0
    headings, row, *_ = capsys.readouterr().out.splitlines()
    assert headings.split() == [
        "task",
        "metric",
        "rows",
        "tiny-llama",
        "other-llama",
        "difference",
        "95%",
        "interval",
        "verdict",
    ]
    assert "%" in row
    page = Path(whole.report).read_text()
    assert f"mine: {round(150 * (1 - accuracies['other-llama']))} mistakes in 150 answers" in page


@pytest.mark.slow
def test_the_loss_of_a_dataset_is_that_of_training(tiny_model_dir: Path, tmp_path: Path, ray_cluster: Any) -> None:
    rows = Rows(200)
    data = tmp_path / "heldout.jsonl"
    labels = [np.where(mask, ids, -100) for ids, mask in zip(rows.ids, rows.masks, strict=True)]
    lines = [{"input_ids": ids.tolist(), "labels": row.tolist()} for ids, row in zip(rows.ids, labels, strict=True)]
    data.write_text("".join(json.dumps(line) + "\n" for line in lines))
    settings = ("data.eval=e.json", "training.max_steps=1", "training.eval_on_start=true")
    config = make_config(tiny_model_dir, tmp_path / "run", *settings)
    trained, *_ = run_in_process(config, Rows(), evaluation=lambda: [rows.batch(range(200))])
    result = raylm.evaluate(
        {"model": str(tiny_model_dir), "data": str(data), "num_replicas": 2},
        {"output": str(tmp_path / "evals"), "precision": "fp32"},
    )
    loss, perplexity = (one.scores["tiny-llama"].value for one in result.results)
    assert loss == pytest.approx(trained["eval/loss"], rel=1e-6)
    assert perplexity == pytest.approx(trained["eval/perplexity"], rel=1e-6)


def test_the_system_text_belongs_to_the_rows_without_one(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Their loss is that of the same conversations with a system message."""
    chats = [[{"role": "user", "content": n * "who "}, {"role": "assistant", "content": n * "I "}] for n in range(2, 9)]
    for name, before in (("without", []), ("with", [{"role": "system", "content": "be short"}])):
        rows = [json.dumps({"messages": [*before, *chat]}) + "\n" for chat in chats]
        (tmp_path / f"{name}.jsonl").write_text("".join(rows))
    config = {"model": str(tiny_model_dir), "data": [str(tmp_path / f"{name}.jsonl") for name in ("without", "with")]}
    losses = []
    for system in ("be short", None):
        result = raylm.evaluate(config, {"system": system, "output": str(tmp_path / str(system))})
        losses.append([one.scores["tiny-llama"].value for one in result.results if one.metric == "loss"])
    assert losses[0][0] == pytest.approx(losses[0][1], rel=1e-6)
    assert losses[1][0] != pytest.approx(losses[0][0], rel=1e-3)


def test_a_run_is_measured_on_the_rows_that_it_held_out(tiny_model_dir: Path, tmp_path: Path) -> None:
    run = tmp_path / "run"
    shutil.copytree(tiny_model_dir, run / "export")
    (run / MARKER).touch()
    (run / "config.yaml").write_text("{model: {path: m}, data: {train: t.json, eval_ratio: 0.1}}")
    rows = [{"input_ids": [5, 6, 7, number], "labels": [-100, 6, 7, number]} for number in range(8, 12)]
    (run / "held-out.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    result = raylm.evaluate({"model": str(run), "output": str(tmp_path / "evals")})
    assert {(one.task, one.rows) for one in result.results} == {("held-out", 4)}


def test_mistakes_are_reported_before_a_model_is_loaded(
    tiny_model_dir: Path, task: Path, tmp_path: Path, write_dataset: WriteDataset
) -> None:
    config = {"model": str(tiny_model_dir), "tasks": str(task), "output": str(tmp_path / "evals")}
    data = str(write_dataset([("who?", "me")], "chats.json"))
    for settings, where, advice in (
        ({"tasks": [], "data": data, "metrics": "accuracy"}, "metrics", "exact_match"),
        ({"metrics": "exact_match"}, "metrics", "accuracy"),
        ({"temperature": 1}, "temperature", "metrics"),
        ({"tasks": []}, "raylm evaluate", "eval_ratio"),
    ):
        with pytest.raises(ConfigError) as raised:
            raylm.evaluate(config | settings)
        assert raised.value.where == where
        assert advice in raised.value.remedy
    assert not (tmp_path / "evals").exists()
    rated = write_dataset([], "rated.json")
    rated.write_text(json.dumps([{"prompt": "who?", "completion": "yes", "label": True}]))
    with pytest.raises(DataError, match="Set data to preference pairs"):
        raylm.evaluate(config, {"data": str(rated)})
    with pytest.raises(DataError, match=r"has no results \(\*.jsonl\)"):
        raylm.compare(tiny_model_dir, tiny_model_dir)


def test_a_changed_task_gets_its_own_results(tiny_model_dir: Path, task: Path, tmp_path: Path) -> None:
    config = {"model": str(tiny_model_dir), "tasks": str(task), "output": str(tmp_path / "evals"), "max_rows": 3}
    before = raylm.evaluate(config)
    task.write_text(task.read_text().replace("{{ q }}", "{{ q }} why?"))
    for _ in range(2):
        with pytest.raises(DataError, match="task mine: no row could be scored"):
            raylm.evaluate(config, {"max_seq_len": 8})
    assert raylm.evaluate(config).rows_dataframe["question"][0] == "question 0, who? why?"
    assert before.rows_dataframe["question"][0] == "question 0, who?"


@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.parametrize(
    ("file", "content", "problem"),
    [
        ("adapter_config.json", {}, "is an adapter"),
        ("modules.json", {}, "is an embedding model"),
        ("config.json", {"architectures": ["LlamaModel"]}, "is an embedding model"),
        ("config.json", {"architectures": ["LlamaForSequenceClassification"]}, "is a reward model"),
    ],
)
def test_folders_without_a_language_model_are_refused_before_anything_is_written(
    tiny_model_dir: Path, task: Path, tmp_path: Path, file: str, content: dict[str, Any], problem: str, is_written: bool
) -> None:
    folder = shutil.copytree(tiny_model_dir, tmp_path / "other")
    (folder / file).write_text(json.dumps(read_json(folder / file) | content))
    if is_written:
        task.write_text(task.read_text().replace("choices: c,", ""))
    config = {"model": str(folder), "against": str(tiny_model_dir), "tasks": str(task), "max_rows": 1}
    with pytest.raises(ModelError, match=problem):
        raylm.evaluate(config, {"output": str(tmp_path / "evals")})
    assert not (tmp_path / "evals").exists()


@pytest.mark.needs_vllm
def test_int4_without_its_kernels_is_refused_before_anything_is_written(
    tiny_model_dir: Path, task: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.engines.vllm_engine.cpu_lacks", lambda feature: True)
    file = shutil.copytree(tiny_model_dir, tmp_path / "int4") / "config.json"
    file.write_text(json.dumps(read_json(file) | {"quantization_config": {"format": "pack-quantized"}}))
    task.write_text(task.read_text().replace("choices: c,", ""))
    with pytest.raises(ModelError, match="needs a CPU with AVX-512"):
        raylm.evaluate(
            {"model": str(file.parent), "backend": "vllm", "tasks": str(task), "output": str(tmp_path / "evals")}
        )
    assert not (tmp_path / "evals").exists()
