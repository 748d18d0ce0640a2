"""The documented reasons for dropping a row, and how a bug differs from a bad row."""

import re
from pathlib import Path

import pytest

from raylm.data.problems import DropReason
from raylm.data.streaming.window_reader import WindowReader
from raylm.errors import DataError
from tests.data.support import BUG_ROW, break_parser, make_texts, open_windows, write_rows


def test_the_guide_lists_every_reason() -> None:
    guide = (Path(__file__).parents[2] / "docs" / "data.md").read_text()
    section = guide.partition("### Bad rows")[2].partition("\n#")[0]
    assert re.findall(r"^\| `(\w+)`", section, re.MULTILINE) == list(DropReason)


def test_a_bug_shows_its_traceback_and_is_not_cached(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = write_rows(tmp_path / "a.jsonl", [*make_texts(range(2)), BUG_ROW, BUG_ROW, "{"])
    reader = WindowReader(open_windows(tiny_model_dir, tmp_path, file), "test")
    with pytest.MonkeyPatch.context() as patch:
        break_parser(patch)
        _, report = reader.read(0)
    assert report.rejected_by_reason == {"internal_error": 2, "malformed": 1}
    with pytest.raises(DataError, match=r"(?s)line 3: .*in load_with_bug.*AttributeError"):
        report.check("data.train", on_bad_row="auto", max_bad_ratio=1)
    report.check("data.train", on_bad_row="quarantine", max_bad_ratio=1)
    assert caplog.text.count("in load_with_bug") == 1
    for _ in range(2):
        assert reader.read(0)[1].rejected_by_reason == {"malformed": 1}
    assert reader.num_tokenized == 2
