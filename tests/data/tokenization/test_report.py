import json
from pathlib import Path

import pytest

from raylm.data.tokenization.report import DataReport, RejectedRow
from raylm.errors import DataError

BAD = RejectedRow("a.json", 3, "malformed", "has no messages.", 12)
LONG = RejectedRow("a.json", 5, "too_long", "has 99 tokens, more than data.max_seq_len=8.")


def _report(*rejected: RejectedRow, used: int = 8) -> DataReport:
    return DataReport(used=used, rejected=rejected, tokens=10, loss_tokens=5)


def test_the_first_malformed_row_stops_by_default() -> None:
    with pytest.raises(DataError) as caught:
        _report(LONG, BAD).check("data.train", on_bad_row="error", max_bad_ratio=1)
    assert str(caught.value) == (
        "a.json: instance 3 (line 12): has no messages. Fix the row, or set data.on_bad_row=quarantine."
    )


def test_a_fault_of_a_whole_file_stops_always() -> None:
    fault = RejectedRow("a.json", -1, "malformed", "line 3, column 2: not valid JSON.")
    with pytest.raises(DataError, match=r"a\.json: line 3, column 2: not valid JSON"):
        _report(fault).check("data.train", on_bad_row="quarantine", max_bad_ratio=1)


def test_quarantine_continues_below_the_limit_and_writes_the_rows(tmp_path: Path) -> None:
    report = _report(BAD, LONG)
    report.check("data.train", on_bad_row="quarantine", max_bad_ratio=0.2)
    assert report.rejected_by_reason == {"malformed": 1, "too_long": 1}
    report.write_rejected(tmp_path / "rejected.jsonl")
    lines = [json.loads(line) for line in (tmp_path / "rejected.jsonl").read_text().splitlines()]
    assert lines[0] == {"file": "a.json", "index": 3, "line": 12, "reason": "malformed", "problem": "has no messages."}
    with pytest.raises(DataError, match="2 of 10 rows are rejected"):
        report.check("data.train", on_bad_row="quarantine", max_bad_ratio=0.1)


def test_all_rows_rejected() -> None:
    with pytest.raises(DataError, match=r"data\.train: no row can be used \(too_long 1\)\. The first: a\.json"):
        _report(LONG, used=0).check("data.train", on_bad_row="error", max_bad_ratio=1)
    with pytest.raises(DataError, match="no row can be used"):
        _report(used=0).check("data.train", on_bad_row="error", max_bad_ratio=1)


def test_keys_that_are_not_used_give_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    report = DataReport(used=3, rejected=(), tokens=9, loss_tokens=3, omitted={"a": 3, "b": 3, "c": 1})
    report.check("data.train", on_bad_row="error", max_bad_ratio=0)
    assert caplog.messages == ["data.train: not used for training: a, b (3 rows), c (1 row)"]
