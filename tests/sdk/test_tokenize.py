"""`raylm.tokenize` gives a Ray Dataset the same tokens and labels as training."""

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.csv
import pytest

import raylm
from raylm.config.load import load_config
from raylm.data.streaming.window_reader import tokenize_all
from raylm.errors import ConfigError, DataError
from raylm.training.resolve import resolve, resolve_with_tokenizer
from raylm.utils.display import warn_once
from tests.data.support import bot, call, chat, find_examples, result, user, write_rows
from tests.support.tables import save_object
from tests.support.tiny_model import build_thinking_model

pytestmark = pytest.mark.usefixtures("ray_cluster")

TOOLS = [{"type": "function", "function": {"name": "tide", "parameters": {"type": "object", "properties": {}}}}]
CHATS = [chat(f"question {number}", f"answer {number}") for number in range(300)]
CASES: dict[str, tuple[list[dict[str, Any]], dict[str, Any]]] = {
    "guessed columns": ([{"customer_message": f"Hi {n}", "agent_reply": f"Hello {n}"} for n in range(5)], {}),
    "named columns": ([{"a": "Hi", "b": "Hello"}], {"columns": {"prompt": "a", "response": "b"}, "system": "Be kind."}),
    "last turn": ([chat("a", "b", "c", "d"), chat("e", "f")], {"loss_on": "last_assistant"}),
    "tool call": (
        [{"messages": [user("When?"), bot("", tool_calls=[call("tide")]), result("12"), bot("Noon")], "tools": TOOLS}],
        {"template": "qwen2_5", "max_seq_len": 1024, "rope": {"type": "linear", "factor": 4}},
    ),
    "blank row": ([{"text": "one"}, {"text": " "}, {"text": "two three " * 5}], {"max_seq_len": 16}),
    "long text": ([{"text": "one two three " * 20}], {"max_seq_len": 32}),
}


def from_rows(rows: list[dict[str, Any]]) -> Any:
    import ray.data

    return ray.data.from_items(rows, override_num_blocks=min(2, len(rows)))


def read_sequences(tokens: Any) -> list[tuple[list[int], list[int]]]:
    return sorted((list(row["input_ids"]), list(row["labels"])) for row in tokens.take_all())


def read_training_sequences(model: Path, file: Path, **settings: Any) -> list[tuple[list[int], list[int]]]:
    config = load_config(raylm.TrainConfig, str(model), {"data": file, "output": file.parent / "run", **settings})
    table, _ = tokenize_all(resolve_with_tokenizer(resolve(config)).open_train())
    sequences = []
    for row in table.stored.to_pylist():
        labels = [
            token if has_loss else -100 for token, has_loss in zip(row["input_ids"], row["loss_mask"], strict=True)
        ]
        sequences.append((row["input_ids"], labels))
    return sorted(sequences)


@pytest.mark.parametrize("case", CASES)
def test_the_tokens_are_trainings(case: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    rows, settings = CASES[case]
    tokens = raylm.tokenize(from_rows(rows), tiny_model_dir, **settings).materialize()
    expected = read_training_sequences(tiny_model_dir, write_rows(tmp_path / "a.jsonl", rows), **settings)
    assert len(expected) >= len(rows)
    assert read_sequences(tokens) == expected
    assert tokens.schema().types == [pa.large_list(pa.int64())] * 2


@pytest.mark.parametrize("last_answer", ["plain", "<think>\nHm.\n</think>\n\nYes"], ids=["off", "on"])
def test_reasoning_after_the_first_rows_turns_thinking_on(last_answer: str, tmp_path: Path) -> None:
    model = build_thinking_model(tmp_path / "model")
    rows = [*CHATS, chat("why", last_answer)]
    expected = read_training_sequences(model, write_rows(tmp_path / "a.jsonl", rows))
    assert read_sequences(raylm.tokenize(from_rows(rows), model)) == expected


@pytest.mark.parametrize(
    "bad_row", [chat("late question"), chat("late question", "long " * 999)], ids=["empty", "long"]
)
def test_a_late_bad_row_is_an_error_when_the_step_runs(bad_row: dict[str, Any], tiny_model_dir: Path) -> None:
    rows = from_rows([*CHATS, bad_row])
    tokens = raylm.tokenize(rows, tiny_model_dir)
    with pytest.raises(DataError, match="late question"):
        tokens.take_all()
    assert raylm.tokenize(rows, tiny_model_dir, on_bad_row="quarantine").count() == len(CHATS)


def test_max_bad_ratio_limits_the_skipped_rows(tiny_model_dir: Path) -> None:
    pair = {"prompt": "Which one?", "chosen": "a", "rejected": "b"}
    options: dict[str, Any] = {"model": tiny_model_dir, "on_bad_row": "quarantine"}
    raylm.tokenize(from_rows([*CHATS[:8], *[chat("no answer")] * 2]), **options)
    with pytest.raises(DataError, match="3 of 10") as caught:
        raylm.tokenize(from_rows([*CHATS[:7], *[chat("no answer")] * 3]), **options)
    assert caught.value.where == "dataset"
    late = from_rows(CHATS).union(from_rows([pair] * 200))
    tokens = raylm.tokenize(late, **options)
    with pytest.raises(DataError, match="Which one"):
        tokens.take_all()
    assert raylm.tokenize(late, max_bad_ratio=1, **options).count() == len(CHATS)


def test_guessed_csv_types_get_one_warning_whose_advice_works(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    import ray.data

    file = tmp_path / "a.csv"
    file.write_text("id,question,answer\n1,Boston?,02134\n2,Holtsville?,00501\n")
    raylm.tokenize(ray.data.read_csv(str(file), override_num_blocks=2), tiny_model_dir)
    as_text = pyarrow.csv.ConvertOptions(default_column_type="string")
    tokens = raylm.tokenize(ray.data.read_csv(str(file), convert_options=as_text), tiny_model_dir)
    assert find_examples(caplog) == [["answer (as 2134)"]]
    assert read_sequences(tokens) == read_training_sequences(tiny_model_dir, file)


def test_json_dates_stay_dates_and_reading_as_text_keeps_the_rest(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    import ray.data

    def write_calls(name: str, *calls: dict[str, Any]) -> Path:
        return write_rows(tmp_path / name, [{"messages": [user("Go"), bot("", tool_calls=[one])]} for one in calls])

    def parse_line(line: dict[str, str]) -> dict[str, str | None]:  # as in docs/data.md
        row = json.loads(line["text"])
        return {key: value if isinstance(value, str | None) else json.dumps(value) for key, value in row.items()}

    settings: dict[str, Any] = {"template": "qwen2_5"}
    dates = write_calls("dates.jsonl", call("book", day="2026-03-01", guests=2), call("book", day="2026-03-02"))
    tokens = raylm.tokenize(ray.data.read_json(str(dates)), tiny_model_dir, **settings)
    assert read_sequences(tokens) == read_training_sequences(tiny_model_dir, dates, **settings)
    others = write_calls("others.jsonl", call("pay", amount=9.5), call("pay", amount=10, at="2026-03-01 00:00"))
    tokens = raylm.tokenize(ray.data.read_text(str(others)).map(parse_line), tiny_model_dir, **settings)
    assert read_sequences(tokens) == read_training_sequences(tiny_model_dir, others, **settings)
    assert find_examples(caplog) == [["messages.tool_calls.function.arguments.day (as 2026-03-01)"]]


def test_training_on_a_ray_dataset_warns_too(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    rows = from_rows([{"question": "Boston?", "answer": 2134}, {"question": "Holtsville?", "answer": 501}])
    resolve(load_config(raylm.TrainConfig, str(tiny_model_dir), {"data": save_object(rows, tmp_path)}))
    assert find_examples(caplog) == [["answer (as 2134)"]]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "Which one?", "chosen": "a", "rejected": "b"},
        {"x": "Which one?", "y": "a", "z": "b"},
        {"prompt": "<image>Which one?", "completion": "a", "images": ["a.png"]},
    ],
    ids=["pair", "unknown columns", "image"],
)
def test_unusable_data_fails_at_once_even_if_bad_rows_are_skipped(row: dict[str, Any], tiny_model_dir: Path) -> None:
    with pytest.raises(DataError) as caught:
        raylm.tokenize(from_rows([row]), tiny_model_dir, on_bad_row="quarantine")
    assert caught.value.where == "dataset" or "Which one?" in caught.value.where


def test_unknown_columns_get_a_keyword(tiny_model_dir: Path) -> None:
    rows = from_rows([{"ticket": 17, "customer_text": "Where is it?", "agent_text": "On its way."}])
    with pytest.raises(DataError) as caught:
        raylm.tokenize(rows, tiny_model_dir)
    assert '`columns={"prompt": "customer_text", "response": "agent_text"}`' in caught.value.remedy


@pytest.mark.parametrize(
    ("settings", "where"),
    [({"eval_ratio": 0.1}, "data.eval_ratio"), ({"objective": "dpo"}, "objective"), ({"data": "a.csv"}, "data")],
)
def test_settings_without_an_effect_are_refused(settings: dict[str, Any], where: str, tiny_model_dir: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        raylm.tokenize(from_rows(CHATS[:1]), tiny_model_dir, **settings)
    assert caught.value.where == where


def test_a_list_of_rows_is_refused(tiny_model_dir: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        raylm.tokenize(CHATS, tiny_model_dir)  # type: ignore[arg-type]
    assert caught.value.where == "dataset"
