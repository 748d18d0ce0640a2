import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raylm.cli import main
from raylm.config.data import DataConfig
from raylm.data.inspection.convert import convert_dataset
from raylm.data.inspection.preview import preview_rows
from raylm.data.inspection.stats import compute_data_stats, format_data_stats
from raylm.errors import DataError
from tests.data.support import bot, call, chat, iterate_rows, open_train, result, user

TOOLS = [
    {"type": "function", "function": {"name": "f", "parameters": {"z": 1, "a": {"y": "é"}}}},
    {"type": "function", "function": {"name": "g"}},
]
ROWS = [
    {"messages": [user("q"), bot("", tool_calls=[call("f", b=1, a=[2])]), result("3"), bot("done")], "tools": TOOLS},
    {"messages": [{"role": "system", "content": "s"}, *chat("a\u2028", "b")["messages"]]},
]


def _section(path: Path, **more: Any) -> DataConfig:
    return DataConfig.model_validate({"train": str(path), "max_seq_len": 64, **more})


def _written(path: Path, *rows: Any) -> Path:
    path.write_text("".join((row if isinstance(row, str) else json.dumps(row)) + "\n" for row in rows))
    return path


def test_conversions_keep_every_value(tmp_path: Path) -> None:
    """After a conversion, tool schemas have the same keys in the same order."""
    source = _written(tmp_path / "a.jsonl", *ROWS)
    target = tmp_path / "b.jsonl"
    assert convert_dataset(_section(source), target) == 2
    back = [found.row.value for found in iterate_rows(_section(target).train) if found.row]
    assert back == [found.row.value for found in iterate_rows(_section(source).train) if found.row]
    assert json.dumps(back[0]["tools"]) == json.dumps(TOOLS)


def test_conversions_that_cannot_be(tmp_path: Path) -> None:
    source = _written(tmp_path / "a.jsonl", ROWS[1], {"prompt": "a", "chosen": "b", "rejected": "c"})
    with pytest.raises(DataError, match="line 2: is a row of kind preference, which cannot be converted yet"):
        convert_dataset(_section(source), tmp_path / "b.jsonl")
    with pytest.raises(DataError, match=r"does not end with \.jsonl"):
        convert_dataset(_section(source), tmp_path / "b.parquet")
    with pytest.raises(DataError, match=r"a\.jsonl: line 2: column 2: not valid JSON"):
        convert_dataset(_section(_written(tmp_path / "a.jsonl", ROWS[1], "{")), tmp_path / "b.jsonl")
    assert not list(tmp_path.glob("*b.jsonl*"))


def test_preview_of_a_data_file(tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = str(_written(tmp_path / "a.jsonl", chat("hello", "yes")))
    model = f"model={tiny_model_dir}"
    for arguments in ([file, model], [str(tmp_path), model], [str(tiny_model_dir), f"data={file}"]):
        assert main(["data", "preview", *arguments]) == 0
        assert "⟦yes<|im_end|>" in capsys.readouterr().out
    assert main(["data", "stats", file, model]) == 0


@pytest.mark.parametrize(
    ("name", "text", "fails"),
    [("a.txt", "\n", True), ("a.pdf", "a", True), ("a.jsonl", "{", True), ("a.jsonl", '{\n{"text": "a"}', False)],
)
def test_a_preview_needs_a_row(tiny_model_dir: Path, tmp_path: Path, name: str, text: str, fails: bool) -> None:
    (tmp_path / name).write_text(text)
    command = ["data", "preview", str(tiny_model_dir), f"data={tmp_path / name}", "--rows=1"]
    assert main(command) == 2
    assert bool(main([*command, "on_bad_row=quarantine", "max_bad_ratio=0.5"])) == fails


@pytest.mark.parametrize(
    ("row", "advice", "setting"),
    [
        ({"prompt": "who?", "completion": "no", "label": False}, "columns.response=completion", ""),
        (chat("who?", "yes " * 30), "max_seq_len", "=128"),
    ],
)
def test_a_preview_ends_as_training_would(
    tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], row: object, advice: str, setting: str
) -> None:
    command = ["data", "preview", str(tiny_model_dir), f"data={_written(tmp_path / 'a.jsonl', row)}", "max_seq_len=32"]
    assert main(command) == 2
    shown = capsys.readouterr()
    assert advice in shown.err
    assert ("max_seq_len=32" in shown.out) == (advice == "max_seq_len")
    assert main([*command, advice + setting]) == 0


def test_stats_count_everything(tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = [chat("hello", "yes"), chat("hello", "yes"), chat("hello", "yes " * 80), "{", chat("world", "the answer")]
    source = _written(tmp_path / "a.jsonl", *rows)
    stats = compute_data_stats(open_train(_section(source), tiny_model_dir))
    assert (stats["rows"], stats["used"], stats["rejected"]) == (5, 3, {"too_long": 1, "malformed": 1})
    assert any("more than max_seq_len" in problem for _, _, problem in stats["rejected_examples"])
    assert stats["duplicates"] == 1
    assert stats["duplicate_examples"] == [(f"{source}: line 2", f"{source}: line 1")]
    assert 0 < stats["loss_tokens"] < stats["tokens"]
    assert stats["longest"][0] == (f"{source}: line 3", stats["percentiles"]["100%"])
    assert stats["percentiles"]["100%"] > 80, "rows that are too long count too"
    assert "5: 3 used, 1 too_long, 1 malformed" in format_data_stats(stats)[0]


def test_stats_group_unused_rows_by_problem(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Numbers in a problem make no difference."""
    rows = ["{", chat("a", "yes " * 80), {"q": "a"}, chat("a", "yes " * 90), {"q": "b"}, {"q": "c"}, chat("a", "b")]
    source = _written(tmp_path / "a.jsonl", *rows)
    stats = compute_data_stats(open_train(_section(source), tiny_model_dir))
    found = [(count, where.rpartition(" ")[2], problem[:9]) for count, where, problem in stats["rejected_examples"]]
    assert found == [(3, "3", "has keys "), (2, "2", "has 102 t"), (1, "1", "column 2:")]
    assert f"  3 x  {source}: line 3: has keys (q) that match no format." in "\n".join(format_data_stats(stats))


def test_a_period_in_a_column_name_does_not_end_the_problem(tiny_model_dir: Path, tmp_path: Path) -> None:
    source = _written(tmp_path / "a.jsonl", {"No. a": "x"}, {"No. b": "x"}, {"No. b": "y"})
    stats = compute_data_stats(open_train(_section(source), tiny_model_dir))
    assert [count for count, _, _ in stats["rejected_examples"]] == [2, 1]


@pytest.mark.parametrize(
    "words",
    ["faq", "faq/*.parquet", "[faq/0.parquet, faq/1.parquet]", "{path: faq}"],
)
def test_data_commands_accept_what_data_train_accepts(
    tiny_model_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    words: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "faq").mkdir()
    for number in range(2):
        pq.write_table(pa.table({"question": ["a"], "answer": [str(number)]}), tmp_path / "faq" / f"{number}.parquet")
    assert main(["data", "stats", f"data={words}", f"model.path={tiny_model_dir}", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["used"] == 2


@pytest.mark.parametrize("objective", [(), ("objective.name=dpo",)])
def test_stats_of_pairs(
    tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], objective: tuple[str, ...]
) -> None:
    """The length limit applies to each side, even if only a data file is given."""
    row = {"prompt": "hello", "chosen": "yes " * 12, "rejected": "no " * 12}
    options = (f"model.path={tiny_model_dir}", *objective, "data.max_seq_len=64", "--json")
    assert main(["data", "stats", "--data", str(_written(tmp_path / "a.jsonl", row)), *options]) == 0
    stats = json.loads(capsys.readouterr().out)
    assert 64 < stats["tokens"] <= 128


def test_max_rows_limits_each_dataset_and_later_rows_are_not_read(tiny_model_dir: Path, tmp_path: Path) -> None:
    """As LLaMA-Factory's `max_samples`. The second file of the first dataset has rows that would stop a run."""
    (tmp_path / "a").mkdir()
    _written(tmp_path / "a" / "1.jsonl", chat("a", "b"), chat("c", "d"))
    _written(tmp_path / "a" / "2.jsonl", chat("e", "f"), "{", "{")
    other = _written(tmp_path / "b.jsonl", chat("g", "h"), "{", chat("i", "j"), chat("k", "l"))
    section = DataConfig.model_validate({"train": [str(tmp_path / "a"), str(other)], "max_rows": 3})
    stats = compute_data_stats(open_train(section, tiny_model_dir))
    assert [(source["rows"], source["used"]) for source in stats["sources"]] == [(3, 3), (3, 2)]
    assert stats["rejected"] == {"malformed": 1}


def test_stats_without_a_usable_row(tiny_model_dir: Path, tmp_path: Path) -> None:
    source = _written(tmp_path / "a.jsonl", "{")
    assert compute_data_stats(open_train(_section(source), tiny_model_dir))["rejected"] == {"malformed": 1}


def test_previews_show_rows_and_problems(tiny_model_dir: Path, tmp_path: Path) -> None:
    source = _written(tmp_path / "a.jsonl", chat("hello", "yes"), "{", {"messages": [user("x")]})
    rows = list(preview_rows(open_train(_section(source), tiny_model_dir), count=5))
    assert [bool(row.problem) for row in rows] == [False, True, True]
    assert "".join(text for _, text, loss in rows[0].tokens if loss) == "yes<|im_end|>"
    assert rows[1].where == f"{source}: line 2"


def test_previews_name_the_keys_that_are_not_used(
    tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source = _written(tmp_path / "a.jsonl", {**chat("hello", "yes"), "source": "web"})
    assert main(["data", "preview", f"data={source}", f"model.path={tiny_model_dir}"]) == 0
    assert "not used for training: the column source" in capsys.readouterr().out


def test_previews_show_all_sequences(tiny_model_dir: Path, tmp_path: Path) -> None:
    silent = {"messages": [user("hello"), bot("yes", train=False), user("who?"), bot("no"), user("what?"), bot("this")]}
    source = _written(tmp_path / "a.jsonl", silent)
    rows = preview_rows(open_train(_section(source, template="qwen3"), tiny_model_dir), count=5)
    trained = ["".join(text for _, text, loss in row.tokens if loss) for row in rows]
    assert trained == ["<think>\n\n</think>\n\nno<|im_end|>", "<think>\n\n</think>\n\nthis<|im_end|>"]


@pytest.mark.parametrize(("num_short", "code"), [(100, 2), (300, 0)])
def test_a_preview_judges_the_bad_ratio_only_on_all_rows(
    tiny_model_dir: Path, tmp_path: Path, num_short: int, code: int
) -> None:
    rows = [chat("who?", "yes " * 70)] * 41 + [chat("who?", "yes")] * num_short
    file = _written(tmp_path / "a.jsonl", *rows)
    assert main(["data", "preview", str(tiny_model_dir), f"data={file}", "max_seq_len=64"]) == code
