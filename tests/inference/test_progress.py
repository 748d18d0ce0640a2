from pathlib import Path
from types import SimpleNamespace

import pytest

import raylm
from raylm.inference.progress import RowProgress
from raylm.utils.display import ProgressLine
from tests.support.terminal import Terminal


def test_the_speed_leaves_out_loading_and_earlier_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr("raylm.inference.progress.time", SimpleNamespace(monotonic=lambda: now))
    shown: list[ProgressLine] = []
    progress = RowProgress("generating", shown.append, 100, num_resumed=40)
    assert progress.tokens_per_second is None
    now = 60.0  # the engine was ready at 55
    progress.advance(10, 500, batch_s=5)
    now = 65.0
    progress.advance(10, 500, num_failed=3, batch_s=5)
    assert shown[0] == ProgressLine("generating 40/100 rows", done_ratio=0.4)
    assert shown[-1] == ProgressLine("generating 60/100 rows", "3 failed  100 tokens/s", 0.6, remaining_s=20)


@pytest.mark.parametrize(
    ("total", "done", "has_estimate"), [(100, 1, False), (100, 20, True), (10**6, 256, True), (None, 256, False)]
)
def test_the_first_rows_give_no_time_estimate(total: int | None, done: int, has_estimate: bool) -> None:
    shown: list[ProgressLine] = []
    RowProgress("scoring", shown.append, total).advance(done, 10)
    assert bool(shown[-1].time_left) == has_estimate


def test_generating_and_evaluating_draw_bars_in_a_terminal(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = tmp_path / "rows.jsonl"
    data.write_text("".join(f'{{"prompt": "{number}?", "response": "a"}}\n' for number in range(3)))
    terminal = Terminal()
    monkeypatch.setattr("sys.stderr", terminal)
    raylm.generate(tiny_model_dir, data=data, max_tokens=2, output=tmp_path / "answers.jsonl")
    raylm.evaluate(tiny_model_dir, data=data, metrics="loss", sample_completions=0, output=tmp_path / "evals")
    for action in ("generating", "scoring"):
        assert any(line.startswith(f"{action} 3/3 rows {'━' * 20} ") for line in terminal.read_screen())
