import json
from collections import Counter
from functools import reduce
from itertools import pairwise
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from raylm.config.data import SourceConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import RawRow
from raylm.data.problems import DropReason
from raylm.data.tokenization.raw_tables import build_raw_table, set_file
from raylm.data.tokenization.report import DataReport, RejectedRow, SourceReport, make_table
from raylm.errors import DataError
from tests.data.support import chat, rows_of, table_of

BAD = RejectedRow("a.json", 3, DropReason.MALFORMED, "has no messages.", 12)
LONG = RejectedRow("a.json", 5, DropReason.TOO_LONG, "has 99 tokens, more than data.max_seq_len=8.")


def _report(*rejected: RejectedRow, used: int = 8) -> DataReport:
    reasons = Counter(row.reason for row in rejected)
    source = SourceReport("a.json", used + len(rejected), used, tokens=10, dropped_tokens=0, rejected=reasons)
    return DataReport(used, rejected, reasons, tokens=10, loss_tokens=5, sources=(source,))


def _count(tokenizer: Any, *datasets: list[Any], **options: Any) -> DataReport:
    """Returns the report of the datasets 0.jsonl, 1.jsonl and so on."""
    row_tokenizer = rows_of(tokenizer, **{"max_seq_len": 64, **options})
    blocks = [row_tokenizer.tokenize(table_of([json.dumps(row) for row in rows])) for rows in datasets]
    files = [SourceFile(f"{number}.jsonl", source=number) for number in range(len(datasets))]
    blocks = [set_file(block, number) for number, block in enumerate(blocks)]
    return make_table(blocks, files, [SourceConfig(path=file.path) for file in files])[1]


def test_the_first_malformed_row_stops_by_default() -> None:
    with pytest.raises(DataError) as caught:
        _report(LONG, BAD).check("data.train", on_bad_row="error", max_bad_ratio=1)
    assert str(caught.value) == (
        "a.json: instance 3 (line 12): has no messages. Fix the row, or set on_bad_row=quarantine."
    )


def test_a_file_that_cannot_be_read_is_an_error_and_not_a_rejected_row(tokenizer: Any) -> None:
    """Also after a bad row."""
    rows = [RawRow(0, 1, "{"), RawRow(-1, 0, None, "line 3, column 2: not valid JSON.")]
    block = rows_of(tokenizer).tokenize(build_raw_table(0, rows))
    with pytest.raises(DataError, match=r"^a\.json: line 3, column 2: not valid JSON"):
        make_table([block], [SourceFile("a.json")], [SourceConfig(path="a.json")])


def test_quarantine_continues_below_the_limit_and_writes_the_rows(tmp_path: Path) -> None:
    report = _report(BAD, LONG)
    report.check("data.train", on_bad_row="quarantine", max_bad_ratio=0.2)
    assert report.rejected_by_reason == {"malformed": 1, "too_long": 1}
    report.write_rejected(tmp_path / "rejected.jsonl")
    lines = [json.loads(line) for line in (tmp_path / "rejected.jsonl").read_text().splitlines()]
    assert lines[0] == {"file": "a.json", "index": 3, "line": 12, "reason": "malformed", "problem": "has no messages."}
    with pytest.raises(DataError, match=r"2 of 10 rows are rejected.*raise max_bad_ratio"):
        report.check("data.train", on_bad_row="quarantine", max_bad_ratio=0.1)


def test_all_rows_rejected() -> None:
    with pytest.raises(DataError, match=r"data\.train: has no usable rows \(too_long 1\)\. First bad row: a\.json"):
        _report(LONG, used=0).check("data.train", on_bad_row="error", max_bad_ratio=1)
    with pytest.raises(DataError, match="has no usable rows"):
        _report(used=0).check("data.train", on_bad_row="error", max_bad_ratio=1)


def test_keys_that_are_not_used_give_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    report = DataReport(
        used=3, rejected=(), rejected_by_reason={}, tokens=9, loss_tokens=3, omitted={"a": 3, "b": 3, "c": 1}
    )
    report.check("data.train", on_bad_row="error", max_bad_ratio=0)
    assert caplog.messages == ["data.train: not used for training: a, b (3 rows), c (1 row)"]


@pytest.mark.parametrize("borders", [(0, 1, 12), (0, 0, 3, 3, 8, 12, 12), tuple(range(13))])
def test_the_reports_of_windows_add_up_to_that_of_all_rows(tokenizer: Any, borders: tuple[int, ...]) -> None:
    """Also from their summaries, as a resumed run reads them."""
    pair = {"prompt": "a", "chosen": "b", "rejected": "c"}
    rows = [chat("a", "b"), {"text": ""}, {"messages": 1}, chat("a", "yes " * 80), {**chat("c", "d"), "id": 1}, pair]
    block = rows_of(tokenizer, max_seq_len=64).tokenize(table_of([json.dumps(row) for row in rows]))
    both = pa.concat_tables([block, set_file(block, 1)])
    files = [SourceFile("a.json"), SourceFile("b.json", source=1)]
    sources = [SourceConfig(path="a.json"), SourceConfig(path="b.json", weight=2)]
    whole = make_table([both], files, sources)[1]
    assert whole.rejected_by_reason == {"blank": 2, "malformed": 2, "too_long": 2}
    assert (whole.used, len(whole.kinds), len(whole.omitted)) == (6, 2, 1)
    parts = [make_table([both[start:stop]], files, sources)[1] for start, stop in pairwise(borders)]
    assert reduce(DataReport.add, parts) == whole
    stored = [DataReport.from_summary(json.loads(json.dumps(part.summarize()))) for part in parts]
    assert reduce(DataReport.add, stored).summarize() == whole.summarize()


def test_a_sum_is_checked_by_its_counts_and_not_by_the_rows_that_it_keeps() -> None:
    total = _report(LONG, LONG).add(_report(LONG, LONG))
    assert total.rejected == (LONG,)
    total.check("data.train", on_bad_row="error", max_bad_ratio=0.2)
    with pytest.raises(DataError, match=r"4 of 20 rows are rejected \(too_long 4\).* First bad row: a\.json: row 5"):
        total.check("data.train", on_bad_row="error", max_bad_ratio=0.19)


def test_the_limit_applies_to_each_dataset(tokenizer: Any) -> None:
    long = chat("a", "yes " * 80)
    report = _count(tokenizer, [long, *[chat("a", "b")] * 89], [long] * 10)
    with pytest.raises(
        DataError, match=r"1\.jsonl: 10 of 10 rows .* First bad row: 1\.jsonl: line 1 .*data\.truncation"
    ):
        report.check("data.train", on_bad_row="error", max_bad_ratio=0.2)
    report.check("data.train", on_bad_row="error", max_bad_ratio=0.2, is_partial=True)  # too few rows to judge
    with pytest.raises(DataError, match="30 of 30 rows"):
        report.add(report).add(report).check("data.train", on_bad_row="error", max_bad_ratio=0.2, is_partial=True)


def test_every_token_of_long_documents_is_trained_by_default(tokenizer: Any, caplog: pytest.LogCaptureFixture) -> None:
    documents = [{"text": "hello world. " * count} for count in [3] * 17 + [100] * 3]
    report = _count(tokenizer, documents)
    report.check("data.train", on_bad_row="error", max_bad_ratio=0)
    assert report.loss_tokens == _count(tokenizer, documents, max_seq_len=4096).loss_tokens
    assert not caplog.messages
    _count(tokenizer, documents, truncation="drop").check("data.train", on_bad_row="error", max_bad_ratio=0.2)
    assert "of the tokens in 0.jsonl are dropped" in caplog.text


def test_a_conversation_is_not_split_in_any_form(tokenizer: Any) -> None:
    long = chat("a", "yes " * 80)
    rendered = {"text": tokenizer.apply_chat_template(long["messages"], tokenize=False)}
    tokenized = {"input_ids": [5] * 80, "labels": [-100] * 40 + [5] * 40}
    assert _count(tokenizer, [long, rendered, tokenized]).rejected_by_reason == {"too_long": 3}


@pytest.mark.parametrize("truncation", ["keep_start", "keep_end"])
@pytest.mark.parametrize(("limit", "warnings"), [(95, []), (94, ["data.train: 6.0%"])])
def test_truncating_over_5_percent_of_the_tokens_gives_a_warning(
    tokenizer: Any, truncation: str, limit: int, warnings: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    report = _count(tokenizer, [{"input_ids": [5] * 100}], max_seq_len=limit, truncation=truncation)
    report.check("data.train", on_bad_row="error", max_bad_ratio=0)
    assert [message.partition(" of the tokens")[0] for message in caplog.messages] == warnings
