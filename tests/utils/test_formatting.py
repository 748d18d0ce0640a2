"""Formatting of counts and lists."""

from raylm.utils.formatting import align_columns, clock, counted, join_names


def test_one_is_no_plural() -> None:
    found = [counted(1, "trial"), counted(2, "trial"), counted(1, "micro-batch"), counted(3, "micro-batch")]
    assert found == ["1 trial", "2 trials", "1 micro-batch", "3 micro-batches"]
    assert [counted(0.5, "GPU"), counted(1.0, "GPU"), counted(1156, "token")] == ["0.5 GPUs", "1 GPU", "1,156 tokens"]


def test_a_long_list_ends_with_how_many_more_there_are() -> None:
    names = [str(number) for number in range(22)]
    assert join_names(names[:2]) == "0, 1"
    assert join_names(names[:20]).endswith("18, 19")
    assert join_names(names).endswith("18, 19 and 2 more")


def test_times_and_tables() -> None:
    assert [clock(8.9), clock(94), clock(7384), clock(-1)] == ["0:08", "1:34", "2:03:04", "0:00"]
    assert align_columns([["a", "bcd", ""], ["ef", "g", "h"]]) == ["a   bcd", "ef  g    h"]
