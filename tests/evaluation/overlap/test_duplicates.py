"""Verdicts with and without the rows that nearly repeat a training row."""

import dataclasses
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import raylm
from raylm.config.data import DataConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import list_files
from raylm.data.duplicates.search import DuplicateExample, DuplicateSearch, NearDuplicates, open_texts
from raylm.data.streaming.pieces import read_range
from raylm.evaluation.display.page import read_evaluation_report
from raylm.evaluation.overlap.duplicates import DUPLICATES_FILE, DuplicateReport
from raylm.evaluation.overlap.training_rows import convert_rows, search_training_rows
from raylm.evaluation.questions.tasks import read_source_rows
from raylm.models.resolved import Ancestor
from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir
from tests.data.duplicates.support import Writer
from tests.data.support import chat, open_train, write_rows
from tests.evaluation.support import store_duplicates
from tests.inference.backends.scripted_server import answer, serve_script
from tests.support import in_process
from tests.support.settings import PLAIN_FULL


def write_results(folder: Path, nats: Sequence[float]) -> Path:
    folder.mkdir(exist_ok=True)
    line = {"question": "q", "tokens": 1, "bytes": 1}
    write_rows(folder / "tickets.jsonl", [{"id": row, "nats": value, **line} for row, value in enumerate(nats)])
    return folder


@pytest.mark.parametrize(
    ("other_nats", "verdicts"),
    [
        ([2.5, 2.6] * 5, ["better"]),
        ([2.9, 3.1] * 5, ["within noise"]),
        ([3.5, 3.6] * 5, ["worse"]),
        ([2.5] * 9, []),
        ([], []),
    ],
)
def test_near_duplicates_are_reported_but_do_not_change_the_check(
    tmp_path: Path, other_nats: list[float], verdicts: list[str]
) -> None:
    num_rows = 30 + len(other_nats)
    base = write_results(tmp_path / "base", [3.0] * num_rows)
    tuned = write_results(tmp_path / "tuned", [0.1] * 30 + other_nats)
    example = DuplicateExample("a.csv: line 2", "my order 1", "a.csv: line 9", "my order 2")
    store_duplicates(tuned, "tickets", NearDuplicates(num_rows, list(range(30)), [example]))
    result = raylm.compare(base, tuned, ["loss"])
    assert [(one.rows, one.verdict) for one in result.results] == [(num_rows, "better")]
    assert [(one.rows, one.verdict) for one in result.near_duplicates.results] == [(10, one) for one in verdicts]
    assert result.check.outcome == "passes"
    sentence = f"tickets: 30 of {num_rows} rows nearly repeat a training row of tuned"
    assert sentence in str(result)
    assert "my order" not in str(result)
    assert (f"too few rows remain for a result without near duplicates ({len(other_nats)})" in str(result)) != bool(
        verdicts
    )
    report = read_evaluation_report(Path(result.report).parent)
    assert (report.verdicts, report.notes[0]) == (["better", *verdicts], sentence)
    assert report.near_duplicates == {"tickets": [example]}
    json.dumps(dataclasses.asdict(result))


@pytest.mark.parametrize(
    ("num_trained", "num_rows", "outcome", "note"),
    [
        (0, 32, "fails", "worse"),
        (22, 10, "passes", "left out 22 rows that one of the models was trained on"),
        (24, 8, "cannot tell", "too few independent rows for a verdict (8)"),
        (32, 32, "cannot tell", "all rows were trained on"),
    ],
)
def test_a_model_does_not_win_with_rows_that_it_was_trained_on(
    tmp_path: Path, num_trained: int, num_rows: int, outcome: str, note: str
) -> None:
    old = write_results(tmp_path / "old", [0.1] * 22 + [3.0] * 10)
    new = write_results(tmp_path / "new", [3.0] * 32)
    trained = list(range(num_trained))
    store_duplicates(old, "tickets", NearDuplicates(32, trained, exact_ids=trained))
    result = raylm.compare(old, new)
    assert (result.results[0].rows, result.results[0].skipped, result.check.outcome) == (num_rows, 0, outcome)
    assert note in str(result)
    assert (raylm.compare(new, old).results[0].verdict == "better") == (num_trained == 0)


def test_the_terminal_gets_two_lines_for_any_number_of_tasks_and_models() -> None:
    models = {"a": NearDuplicates(9, [0]), "b": NearDuplicates(9, [0, 1]), "c": NearDuplicates(problem="it's gone.")}
    tasks = ["faq", "faq-answers"]
    assert DuplicateReport(dict.fromkeys(tasks, models), [], dict.fromkeys(tasks, 7)).format_summary() == [
        "faq: 2 of 9 rows nearly repeat a training row of b (1 more in the report); "
        "too few rows remain for a result without near duplicates (7)",
        "faq: not checked for near duplicates of a training row of c: it's gone.",
    ]


def test_only_a_copy_of_a_whole_row_counts_as_trained_on(tmp_path: Path) -> None:
    document = Writer().write(80)
    rows = [chat(f"{document} Who?", "I"), chat(f"{document} Why?", "I"), chat(f"{document} Who?", "you")]
    train = write_rows(tmp_path / "train.jsonl", [{"prompt": f"{document} Who?", "response": "I"}])
    config = DataConfig(train=str(train), eval=str(write_rows(tmp_path / "eval.jsonl", rows)), cache=False)
    files = list_files(config.eval)
    with open_texts(open_train(config, "none")) as texts:
        found = DuplicateSearch(texts).find({"a": convert_rows(read_source_rows(files, None), files, {}).rows})["a"]
    assert (found.ids, found.exact_ids) == ([0, 1, 2], [0])


def test_the_near_duplicates_of_both_models_count(tmp_path: Path) -> None:
    old = write_results(tmp_path / "old", range(20))
    new = write_results(tmp_path / "new", range(20))
    store_duplicates(old, "tickets", NearDuplicates(20, [0, 1]))
    store_duplicates(new, "tickets", NearDuplicates(20, [1, 2]))
    (result,) = raylm.compare(old, new, ["loss"]).near_duplicates.results
    assert (result.rows, result.scores["new"].value) == (17, 11)


def test_a_run_is_evaluated_without_the_held_out_rows_that_repeat_its_training_rows(
    ray_cluster: Any, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rows 2n and 2n + 1 are near duplicates below 40."""
    writer = Writer()
    prompts = writer.write_pairs(20)
    prompts += [writer.write(20) for _ in range(40)]
    file = write_rows(tmp_path / "a.jsonl", [chat(prompt, "yes") for prompt in prompts])
    run = tmp_path / "mine"
    data = {"train": str(file), "eval_ratio": 0.3, "max_seq_len": 256, "system": "Be nice."}
    training = {"num_epochs": 1, "global_batch_size": 8, "precision": "fp32"}
    settings = {**PLAIN_FULL, "model.path": str(tiny_model_dir), "run.output": str(run), "metrics.report_to": []}
    in_process.train({**settings, "data": data, "training": training})
    texts = (run / "held-out.jsonl").read_text().splitlines()
    held_out = [next(row for row, prompt in enumerate(prompts) if prompt in text) for text in texts]
    expected = [number for number, row in enumerate(held_out) if row < 40 and row ^ 1 not in held_out]
    config = {"model": str(run), "metrics": "loss", "sample_completions": 0}
    config["output"] = str(tmp_path / "evals")

    result = raylm.evaluate(config)
    duplicates = result.near_duplicates.rows["held-out"]
    assert (list(duplicates), duplicates["mine"].ids) == (["mine"], expected)
    assert duplicates["mine"].examples[0].original_where == f"{file}: line {(held_out[expected[0]] ^ 1) + 1}"
    rows = result.rows_dataframe.query("model == 'mine' and id not in @expected")
    (without,) = result.near_duplicates.results
    assert without.scores["mine"].value == pytest.approx(rows["nats"].sum() / rows["tokens"].sum())
    assert f"\nheld-out without near duplicates  loss    {len(held_out) - len(expected)} " in str(result)
    assert raylm.compare(*result.folders.values(), ["loss"]).near_duplicates == result.near_duplicates
    assert not raylm.evaluate({**config, "find_near_duplicates": False}).near_duplicates.rows

    write_rows(file, [chat(prompt, "no") for prompt in prompts])
    assert raylm.evaluate(config).near_duplicates == result.near_duplicates, "the stored search is still valid"
    Path(result.folders["mine"], DUPLICATES_FILE).unlink()
    with monkeypatch.context() as patch:
        patch.setattr("raylm.evaluation.overlap.training_rows.open_texts", Mock(side_effect=MemoryError))
        patch.setattr("raylm.reports.run_report.find_outlier_rows", Mock(side_effect=MemoryError))
        failed = raylm.evaluate(config)
    assert (failed.verdict, failed.near_duplicates.rows["held-out"]["mine"].problem) == (result.verdict, "MemoryError.")
    assert raylm.evaluate(config).near_duplicates == result.near_duplicates, "the run has kept its rows"
    Path(result.folders["mine"], DUPLICATES_FILE).unlink()
    RunDir(run).snapshots.delete_kept_rows()
    sentence = f"held-out: not checked for near duplicates of a training row of mine: {file}: "
    assert f"{sentence}has changed since the run." in str(raylm.evaluate(config))
    file.unlink()
    unchecked = raylm.evaluate(config)
    assert sentence in str(unchecked)
    assert (unchecked.results, unchecked.near_duplicates.results) == (result.results, [])


def test_only_the_data_that_was_trained_on_is_read(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = Writer()
    paths = [write_rows(tmp_path / f"in/{n}.jsonl", [chat(writer.write(9), "yes") for _ in range(3)]) for n in range(9)]
    run = RunDir(tmp_path / "run")
    settings = {**PLAIN_FULL, "model.path": str(tiny_model_dir), "run.output": str(run.path), "metrics.report_to": []}
    in_process.train(settings, [f"data={tmp_path}/in", "max_steps=1", "global_batch_size=2", "export.enabled=false"])
    trained = read_trained_rows(run)["row"]
    files = list_files(DataConfig(train=str(tmp_path / "in")).train)
    tasks = {"all": convert_rows(read_source_rows(files, None), files, {})}
    run.snapshots.delete_kept_rows()
    reads = Mock(wraps=read_range)
    monkeypatch.setattr("raylm.data.streaming.index.read_range", reads)
    found = search_training_rows(Ancestor(str(run.path), started=0), tasks, None)
    assert found["all"].exact_ids == sorted(3 * trained["file"] + trained["index"])
    assert {call.args[1] for call in reads.call_args_list} == {str(paths[file]) for file in trained["file"]}


def test_held_out_prompts_do_not_count_as_trained(tmp_path: Path) -> None:
    writer = Writer()
    data = DataConfig(train=str(write_rows(tmp_path / "a.jsonl", [{"prompt": writer.write(20)} for _ in range(4)])))
    files = list_files(data.train, "data")
    rows = convert_rows(read_source_rows(files, None), files, {}).rows
    with open_texts(FileDataset(tuple(files), data)) as texts:
        texts.exclude(rows[:2])
        assert DuplicateSearch(texts, []).find({"a": rows})["a"].exact_ids == [2, 3]


def test_a_run_gets_no_verdict_on_the_file_whose_mistakes_it_was_trained_on(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    writer = Writer()
    pool = [chat(writer.write(4), "no" if number % 4 else "yes") for number in range(16)]
    write_rows(tmp_path / "pool.jsonl", pool)
    write_rows(tmp_path / "test.jsonl", [*(chat(writer.write(4), "no") for _ in range(12)), pool[0]])
    with serve_script() as script:
        script.reply = lambda text: answer("no")
        raylm.evaluate(f"{script.url}#m", data="pool.jsonl", metrics="exact_match", mistakes="fixes.jsonl")
        write_rows(tmp_path / "other.jsonl", [chat(writer.write(4), "yes") for _ in range(12)])
        raylm.evaluate(f"{script.url}#m", data="other.jsonl", metrics="exact_match", mistakes="unseen.jsonl")
    Path("mixed.jsonl").write_text(f"{json.dumps(chat('Hi', 'no'))}\n{Path('fixes.jsonl').read_text()}")
    settings = {**PLAIN_FULL, "model.path": str(tiny_model_dir), "run.output": "mine", "metrics.report_to": []}
    in_process.train(settings, ["data=mixed.jsonl", "num_epochs=1", "global_batch_size=5"])
    result = raylm.evaluate("mine", data=["pool.jsonl", "test.jsonl", "unseen.jsonl"], metrics="loss", max_tokens=1)
    losses = {one.task: one for one in result.results}
    assert (losses["pool"].trained, losses["pool"].verdict, result.verdict) == (4, "cannot tell", "cannot tell")
    assert "trained on mistakes from this file" in losses["pool"].problem
    assert (losses["test"].trained, losses["test"].problem) == (1, "")
    assert (losses["unseen"].trained, losses["unseen"].verdict) == (0, "cannot tell"), "as for held-out mistakes"
