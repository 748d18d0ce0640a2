"""Formatting of counts and lists."""

from raylm.errors import join_names
from raylm.utils.formatting import align_columns, format_count, format_duration


def test_one_is_no_plural() -> None:
    found = [
        format_count(1, "trial"),
        format_count(2, "trial"),
        format_count(1, "micro-batch"),
        format_count(3, "micro-batch"),
    ]
    assert found == ["1 trial", "2 trials", "1 micro-batch", "3 micro-batches"]
    assert [format_count(0.5, "GPU"), format_count(1.0, "GPU"), format_count(1156, "token")] == [
        "0.5 GPUs",
        "1 GPU",
        "1,156 tokens",
    ]


def test_a_long_list_ends_with_how_many_more_there_are() -> None:
    names = [str(number) for number in range(22)]
    assert join_names(names[:2]) == "0, 1"
    assert join_names(names[:20]).endswith("18, 19")
    assert join_names(names).endswith("18, 19 and 2 more")


def test_times_and_tables() -> None:
    assert [format_duration(8.9), format_duration(94), format_duration(7384), format_duration(-1)] == [
        "0:08",
        "1:34",
        "2:03:04",
        "0:00",
    ]
    assert align_columns([["a", "bcd", ""], ["ef", "g", "h"]]) == ["a   bcd", "ef  g    h"]
