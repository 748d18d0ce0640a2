"""The near duplicates in `raylm data stats`."""

import json
from pathlib import Path

import pytest

from raylm.cli import main
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.inspection.stats import compute_data_stats, format_data_stats
from raylm.data.streaming.window_reader import WindowReader
from raylm.training.data.datasets import prepare_data
from raylm.training.resolve import resolve
from tests.data.duplicates.support import Writer
from tests.data.support import chat, open_train, write_rows


def test_training_rows_are_compared_with_each_other_and_with_evaluation_rows_and_tasks(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    writer = Writer()
    prompts = [writer.write(20) for _ in range(20)]
    others = [writer.write(20) for _ in range(8)]
    systems = [writer.write(40) for _ in range(10)]
    rows = [{"system": systems[number % 10], **chat(prompt, "Sorry.")} for number, prompt in enumerate(prompts)]
    too_long = chat(others[0], "yes " * 2000)
    write_rows(Path("train.jsonl"), [*rows, chat(writer.change(prompts[2]), "Other words."), too_long])
    write_rows(Path("eval.jsonl"), [chat(text, "Sorry.") for text in (*others, writer.change(prompts[5]))])
    write_rows(Path("tokens.jsonl"), [{"input_ids": [5, 6, 7]}])
    write_rows(Path("quiz.jsonl"), [{"q": text} for text in (prompts[7], prompts[8], *others)])
    Path("quiz.yaml").write_text(f"tasks: {{quiz: {{data: quiz.jsonl, prompt: '{writer.write(30)} {{{{ q }}}}'}}}}")
    settings = [f"model.path={tiny_model_dir}", "data.eval=[eval.jsonl, tokens.jsonl]", "evaluation.tasks=quiz.yaml"]
    settings.append("data.max_seq_len=1024")  # more than the tiny model's context
    assert main(["data", "stats", "data=train.jsonl", *settings, "--json"]) == 0
    stats = json.loads(capsys.readouterr().out)
    counts = {name: (summary["count"], summary["rows"]) for name, summary in stats["near_duplicates"].items()}
    assert counts == {
        "data.train": (1, 21),
        "data.eval eval": (1, 9),
        "data.eval tokens": (None, 0),
        "task quiz": (2, 10),
    }
    text = "\n".join(format_data_stats(stats))
    assert f"data.train: 1 of 21 rows nearly repeats an earlier row\n  {tmp_path}/train.jsonl: line 21: " in text
    assert f"  question 0: …{prompts[7]}\n    repeats {tmp_path}/train.jsonl: line 8: {prompts[7]}" in text
    assert "data.eval tokens: not checked for near duplicates of a training row: rows of token ids" in text


@pytest.mark.parametrize("window_bytes", [2**20, 6000])
def test_the_held_out_rows_are_those_of_the_training(tiny_model_dir: Path, tmp_path: Path, window_bytes: int) -> None:
    """Rows 2n and 2n + 1 are near duplicates below 40."""
    writer = Writer()
    prompts = writer.write_pairs(20)
    prompts += [writer.write(20) for _ in range(20)]
    file = write_rows(tmp_path / "a.jsonl", [chat(prompt, "yes") for prompt in prompts])
    data = {"train": str(file), "eval_ratio": 0.2, "window_bytes": window_bytes, "sample": 0.9, "max_seq_len": 256}
    settings = {"run.seed": 5, "training.max_steps": 1}
    config = load_config(TrainConfig, {"model.path": str(tiny_model_dir), "data": data, **settings})
    prepared = prepare_data(resolve(config, needs_weights=False), tmp_path, tmp_path)
    assert len(prepared.dataset.windows) == (3 if window_bytes == 6000 else 1)
    assert prepared.held_out is not None
    reader = WindowReader(prepared.dataset, "test")
    windows = [reader.read(number)[0] for number in range(len(prepared.dataset.windows))]
    held_out_tables = [table.take(prepared.held_out.find(table)) for table in windows]
    held_out = {index for table in held_out_tables for index in table.stored["index"].to_pylist()}
    trained = {index for table in windows for index in table.stored["index"].to_pylist()} - held_out
    expected = sorted(index for index in held_out if index < 40 and index ^ 1 in trained)
    stats = compute_data_stats(open_train(config.data, tiny_model_dir))
    summary = stats["near_duplicates"]["data.eval_ratio"]
    assert (summary["count"], summary["rows"]) == (len(expected), len(held_out))
    assert [example["where"] for example in summary["examples"]] == [f"{file}: line {row + 1}" for row in expected[:3]]
    assert 0 < len(expected) < len(held_out)


def count(folder: Path, model: Path, capsys: pytest.CaptureFixture[str], *settings: str) -> dict[str, int | str]:
    """Returns the number of near duplicates of each set of rows, or why it is unknown."""
    assert (
        main(["data", "stats", "--data", str(folder / "train.jsonl"), f"model.path={model}", *settings, "--json"]) == 0
    )
    summaries = json.loads(capsys.readouterr().out)["near_duplicates"]
    return {name: summary["problem"] or summary["count"] for name, summary in summaries.items()}


def test_many_copies_of_one_training_row_are_no_instruction(
    tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A row of token ids among the training rows does not prevent the search."""
    writer = Writer()
    ticket = writer.write(150)
    write_rows(tmp_path / "train.jsonl", [chat(ticket, "yes"), chat(writer.write(), "yes"), {"input_ids": [5, 6, 7]}])
    prompts = [*(writer.change(ticket) for _ in range(10)), *(writer.write() for _ in range(10))]
    file = write_rows(tmp_path / "eval.jsonl", [chat(prompt, "yes") for prompt in prompts])
    assert count(tmp_path, tiny_model_dir, capsys, f"eval={file}", "max_seq_len=1024")["data.eval"] == 10


def test_the_statistics_need_neither_evaluation_rows_nor_tasks(
    tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_rows(tmp_path / "train.jsonl", [chat(prompt, "yes") for prompt in Writer().write_pairs(20)])
    tasks = tmp_path / "quiz.yaml"
    tasks.write_text("tasks: {quiz: {data: lost.jsonl, prompt: '{{ q }}'}}")
    counts = count(tmp_path, tiny_model_dir, capsys, f"data.eval={tmp_path}/gone.jsonl", f"evaluation.tasks={tasks}")
    assert counts["data.train"] == 20
    assert "gone.jsonl" in str(counts["data.eval"])
    assert "lost.jsonl" in str(counts["task quiz"])
