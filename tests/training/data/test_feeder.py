"""What the feeder does with a window, without its actor: checks, counts and held-out rows."""

import json
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from examples.vision.tiny import write_data
from raylm.data.batching.reader import StepReader
from raylm.errors import DataError
from raylm.runs.events import (
    append_event,
    read_events,
)
from raylm.runs.run_dir import REJECTED_FILE, RunDir
from raylm.training.data.datasets import PreparedData, prepare_data
from raylm.training.data.feeder import Feeder, FeederJob, WindowChecker, collect_reports
from raylm.training.resolve import resolve
from tests.data.support import BUG_ROW, break_parser, write_rows
from tests.support.history import discard
from tests.trainer.support import make_config

NUM_ROWS = 200
TOO_LONG = {"prompt": "q", "completion": "a b " * 11}
Start = Callable[..., tuple[PreparedData, WindowChecker]]


@pytest.fixture
def start(tiny_model_dir: Path, tmp_path: Path) -> Start:
    """Prepares a run over five windows of about 40 consecutive rows. Its argument has the rows to replace, by line."""

    def start(replaced: Mapping[int, object], *settings: str) -> tuple[PreparedData, WindowChecker]:
        rows = [replaced.get(line, {"prompt": f"q{line}", "completion": "a"}) for line in range(1, NUM_ROWS + 1)]
        file = tmp_path / "rows.jsonl"
        file.write_text("".join(f"{json.dumps(row):<119}\n" for row in rows))
        data_settings = [f"data.train={file}", "data.window_bytes=4800", "data.shuffle=false", "data.max_seq_len=32"]
        length = ["training.num_epochs=null", "training.max_steps=99"]
        config = make_config(tiny_model_dir, tmp_path, *data_settings, *length, *settings)
        (tmp_path / REJECTED_FILE).unlink(missing_ok=True)
        data = prepare_data(resolve(config), tmp_path, tmp_path / "scratch")
        assert (len(data.dataset.windows), data.report.rows) == (5, 40)
        return data, WindowChecker(FeederJob.from_data(config, RunDir(tmp_path), data, partial(append_event, tmp_path)))

    return start


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"messages": []}, r"line 130: has no messages.* Set on_bad_row=quarantine to skip it"),
        ({"prompt": "q", "chosen": "a", "rejected": "b"}, r"line 130: is a different kind of row: preference pairs"),
    ],
)
def test_a_row_that_stops_a_run_stops_it_at_its_window(start: Start, row: object, message: str) -> None:
    _, checker = start({130: row}, "data.on_bad_row=error")
    checker.prepare(1)
    checker.prepare(2)
    with pytest.raises(DataError, match=message):
        checker.prepare(3)
    _, checker = start({130: row}, "data.on_bad_row=quarantine")
    assert len(checker.prepare(3).lengths) == 39


def test_the_runs_log_says_where_each_windows_tokens_came_from(start: Start, tmp_path: Path) -> None:
    _, checker = start({}, f"data.cache={tmp_path}/cache")
    checker.prepare(1)
    checker.prepare(1)
    first, second = (event["info"] for event in read_events(tmp_path) if "info" in event)
    assert first.endswith("window 2 of 5 tokenized in-process")
    assert second.endswith("window 2 of 5 read from the cache")


def test_by_default_a_malformed_row_stops_a_run_only_before_training(
    start: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(DataError, match="line 40:"):
        start({40: {"messages": []}})
    data, checker = start({line: {"messages": []} for line in [41, *range(81, 111)]})
    assert [len(checker.prepare(1).lengths) for _epoch in range(2)] == [39, 39]
    assert caplog.text.count("line 41:") == 1
    assert collect_reports(RunDir(tmp_path), data.report).rejected_by_reason == {"malformed": 1}
    with pytest.raises(DataError, match="max_bad_ratio"):
        checker.prepare(2)


@pytest.mark.integration
@pytest.mark.parametrize("on_bad_row", ["auto", "quarantine"])
def test_a_bug_in_later_windows_logs_one_traceback(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, on_bad_row: str
) -> None:
    break_parser(monkeypatch)
    data, checker = start(dict.fromkeys([41, 42, 81], BUG_ROW), f"data.on_bad_row={on_bad_row}")
    checker.prepare(1)
    checker.prepare(2)
    assert caplog.text.count("in load_with_bug") == 1
    assert collect_reports(RunDir(tmp_path), data.report).rejected_by_reason == {"internal_error": 3}


def test_unused_content_of_a_later_window_is_a_bad_row(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    row = {"prompt": "q", "completion": "a", "context": "This is a text that the model should see first."}
    monkeypatch.setattr("raylm.data.detection.resolve.NUM_CHECKED_ROWS", 20)
    with pytest.raises(
        DataError, match=r"line 30: .*column context.* 2 of the first \d+ rows checked .*: line 30, line 35"
    ):
        start({30: row, 35: row})
    _, checker = start({50: row, 60: row})
    assert len(checker.prepare(1).lengths) == 38
    assert "line 50: the detected format does not use the column context" in caplog.text


@pytest.mark.integration
def test_a_changed_image_stops_the_run_at_its_window(vision_model_dir: Path, tmp_path: Path) -> None:
    file = write_data(tmp_path, 12)
    settings = [f"data.train={file}", "data.window_bytes=1000", "data.shuffle=false", "training.num_epochs=null"]
    config = make_config(vision_model_dir, tmp_path, *settings, "training.max_steps=99")
    data = prepare_data(resolve(config), tmp_path, tmp_path / "scratch")
    job = FeederJob(config, RunDir(tmp_path), data.dataset, None, data.report, discard, data.digests)
    last = len(data.dataset.windows) - 1
    images = [image for row in WindowChecker(job).prepare(last).stored["images"].to_pylist() for image in row or ()]
    assert last
    WindowChecker(job).prepare(last)
    Image.new("RGB", (32, 32), "pink").save(images[0].partition(" ")[2])
    with pytest.raises(DataError, match=f"window {last + 1}: produced different tokens this time"):
        WindowChecker(job).prepare(last)


@pytest.mark.parametrize("num_bad", [24, 25])
def test_the_ratio_of_bad_rows_is_that_of_all_windows_so_far_also_after_a_restart(start: Start, num_bad: int) -> None:
    """24 of 120 rows are exactly data.max_bad_ratio, although they are more than half of their window."""
    replaced = dict.fromkeys(range(81, 81 + num_bad), TOO_LONG)
    start(replaced)[1].prepare(1)
    _, restarted = start(replaced)
    if num_bad == 24:
        assert len(restarted.prepare(2).lengths) == 16
    else:
        with pytest.raises(DataError, match=r"25 of 120 rows are rejected.*raise max_bad_ratio"):
            restarted.prepare(2)


def test_tokens_that_later_windows_drop_give_one_warning(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    _, checker = start(dict.fromkeys(range(81, 91), TOO_LONG))
    checker.prepare(1)
    assert "are dropped" not in caplog.text
    for number in (2, 3, 4):
        checker.prepare(number)
    assert caplog.text.count("rows.jsonl are dropped") == 1


def test_each_window_counts_once_in_all_epochs_and_attempts(start: Start, tmp_path: Path) -> None:
    replaced = {3: TOO_LONG, 50: {"messages": []}, 199: TOO_LONG}
    for windows in ([1, 2], [2, 3, 4, 1]):
        data, checker = start(replaced, "data.on_bad_row=quarantine")
        for number in windows:
            checker.prepare(number)
        report = collect_reports(RunDir(tmp_path), data.report)
    assert (report.rows, report.used, report.rejected_by_reason) == (200, 197, {"too_long": 2, "malformed": 1})
    rejected = [json.loads(line)["line"] for line in (tmp_path / REJECTED_FILE).read_text().splitlines()]
    assert rejected == [3, 50, 199]


@pytest.mark.integration
@pytest.mark.parametrize("is_back", [True, False])
def test_a_failed_read_ahead_is_retried_when_the_window_is_needed(start: Start, tmp_path: Path, is_back: bool) -> None:
    """The requests pass through the feeder, which must not remember the failure either."""
    data, checker = start({}, "data.cache=false")
    assert data.order
    feeder = Feeder()
    feeder._publish = lambda _job, number: checker.prepare(number)  # without the object store
    reader = StepReader(data.table, data.order, lambda number: feeder.get([None], number)[0])
    away = (tmp_path / "rows.jsonl").rename(tmp_path / "away")
    reader.get_step(0)
    (read_ahead,) = reader._next.values()
    assert isinstance(read_ahead.exception(), DataError)
    if is_back:
        away.rename(tmp_path / "rows.jsonl")
        assert len(reader.get_step(20).rows)
    else:
        with pytest.raises(DataError, match=r"rows\.jsonl:1-200: cannot be read"):
            reader.get_step(20)
    reader._thread.shutdown()


def test_a_fractional_weight_is_exact_for_a_dataset_with_a_row_in_every_second_window(
    tiny_model_dir: Path, tmp_path: Path
) -> None:
    for name, count in (("large", 120), ("small", 6)):
        rows = [{"prompt": f"{name} {number}", "completion": "a"} for number in range(count)]
        (tmp_path / f"{name}.jsonl").write_text("".join(f"{json.dumps(row):<49}\n" for row in rows))
    datasets = f"data.train=[{tmp_path}/large.jsonl, {{path: {tmp_path}/small.jsonl, weight: 0.5}}]"
    settings = [datasets, "data.window_bytes=525", "training.num_epochs=null", "training.max_steps=99"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    data = prepare_data(resolve(config), tmp_path, tmp_path / "scratch")
    checker = WindowChecker(FeederJob(config, RunDir(tmp_path), data.dataset, None, None, discard))
    windows = [data.table, *map(checker.prepare, range(1, 12))]
    by_epoch = []
    for epoch in (0, 1):
        orders = [data.order.list_examples(table, epoch=epoch, window=number) for number, table in enumerate(windows)]
        origins = np.concatenate([table.views.origins[order] for table, order in zip(windows, orders, strict=True)])
        by_epoch.append(origins["index"][origins["file"] == 1].tolist())
    assert [len(indices) for indices in by_epoch] == [3, 3]
    assert sorted(by_epoch[0] + by_epoch[1]) == list(range(6))


def test_no_window_trains_on_the_prompt_of_a_held_out_row(start: Start) -> None:
    """The last window repeats the prompts of the first one."""
    copies = {160 + line: {"prompt": f"q{line}", "completion": "b"} for line in range(1, 41)}
    data, checker = start(copies, "data.eval_ratio=0.2")
    assert data.evaluation
    held_out = data.evaluation
    tables = [data.table, *map(checker.prepare, range(1, 5))]
    assert len(tables[0].lengths) == len(tables[4].lengths) == 40 - len(held_out.lengths)
    assert not any(np.isin(table.prompts, held_out.prompts).any() for table in tables)


@pytest.mark.parametrize(("max_steps", "expected"), [(4, False), (5, True)])
def test_a_run_within_its_first_window_needs_no_feeder(start: Start, max_steps: int, expected: bool) -> None:
    data, _ = start({}, "training.global_batch_size=10", f"training.max_steps={max_steps}")
    assert data.needs_feeder == expected


def test_a_window_must_have_the_tokens_that_were_counted(start: Start, tmp_path: Path) -> None:
    data, _ = start({})
    config = make_config(Path("unused"), tmp_path)
    checker = WindowChecker(FeederJob(config, RunDir(tmp_path), data.dataset, None, None, discard, ("other",) * 5))
    with pytest.raises(DataError, match=r"window 2: produced different tokens.*counts\.json"):
        checker.prepare(1)


def test_data_at_the_limit_of_bad_rows_is_not_stopped_by_an_unlucky_window(
    tiny_model_dir: Path, tmp_path: Path
) -> None:
    is_bad = np.random.default_rng(0).permutation(1000) < 200
    file = write_rows(tmp_path / "rows.jsonl", [TOO_LONG if bad else {"text": "fine"} for bad in is_bad])
    config = make_config(tiny_model_dir, tmp_path, f"data={file}", "window_bytes=2000", "max_seq_len=32")
    data = prepare_data(resolve(config), tmp_path, tmp_path / "scratch")
    checker = WindowChecker(FeederJob(config, RunDir(tmp_path), data.dataset, None, data.report, discard))
    ratios = []
    for number in range(1, len(data.dataset.windows)):
        checker.prepare(number)
        total = collect_reports(RunDir(tmp_path), data.report)
        ratios.append(total.rejected_by_reason["too_long"] / total.rows)
    assert max(ratios) > ratios[-1] == config.data.max_bad_ratio
