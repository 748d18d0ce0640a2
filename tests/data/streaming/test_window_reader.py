"""Windows have the tokens of a plain pass over the files, with any state of the cache, and with or without Ray."""

import gzip
import shutil
from collections.abc import Iterable
from dataclasses import replace
from functools import partial, reduce
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from raylm.data.prompts import NO_REWARDS, PromptOptions
from raylm.data.streaming.piece_tokenizer import PieceTokenizer
from raylm.data.streaming.window_reader import WindowedDataset, WindowReader, tokenize_all
from raylm.data.streaming.windows import PieceSlice
from raylm.data.tokenization.raw_tables import read_files
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.source import TokenizerSource
from raylm.data.tokenization.table import TokenTable, gather_sequences
from raylm.errors import DataError
from raylm.storage.arrow_tables import decode_table
from tests.data.remote_support import FORMATS, put
from tests.data.support import (
    chat,
    fill_cache,
    make_data_config,
    make_piece_source,
    make_texts,
    open_train,
    open_windows,
    write_rows,
)

ROWS = [*make_texts(range(4)), "", "{", {"text": "long " * 40}, {"text": ""}, chat("a", "b")] * 4
"""With a blank line, a malformed row, a row that can be split into several sequences, and a blank row."""


def _describe(windows: Iterable[tuple[TokenTable, DataReport]]) -> tuple[list[Any], list[Any], dict[str, Any]]:
    """Returns the sequences and the rejected rows of windows in the order of the files, and the counts."""
    sequences = []
    reports = []
    for table, report in windows:
        found = gather_sequences(table, np.arange(len(table.lengths)))
        columns = zip(found.rows.tolist(), table.weights.sources, found.input_ids, found.loss_masks, strict=True)
        sequences += [(origin[:3], source, ids.tolist(), mask.tolist()) for origin, source, ids, mask in columns]
        reports.append(report)
    rejected = sorted((row.where, row.problem) for report in reports for row in report.rejected)
    return sorted(sequences, key=lambda sequence: sequence[0]), rejected, reduce(DataReport.add, reports).summarize()


def _read(dataset: WindowedDataset) -> Any:
    return _describe(map(WindowReader(dataset, "test").read, range(len(dataset.windows))))


def _read_plainly(dataset: WindowedDataset) -> Any:
    """Tokenizes the files from beginning to end, without pieces, windows or a cache."""
    settings = dataset.base
    rows = dataset.base
    blocks = [rows.tokenize(raw) for raw in read_files(range(len(settings.files)), settings.files, settings.config)]
    return _describe([make_table(blocks, settings.files, dataset.base.sources)])


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz"])
@pytest.mark.parametrize("options", [{}, {"shuffle": False}, {"sample": 0.7}], ids=str)
def test_windows_have_the_sequences_of_a_plain_pass(
    tiny_model_dir: Path, tmp_path: Path, name: str, options: dict[str, Any]
) -> None:
    """Windows begin and end within pieces, but never within a row."""
    file = write_rows(tmp_path / name, ROWS)
    dataset = open_windows(
        tiny_model_dir, tmp_path, file, piece_bytes=400, window_bytes=256, truncation="split", **options
    )
    assert 1 < fill_cache(dataset) < len(dataset.windows)
    expected = _read_plainly(dataset)
    assert _read(dataset) == expected
    assert expected[2]["sequences"] > expected[2]["used"]
    assert expected[2]["rejected"].keys() == {"malformed", "blank"}


@pytest.mark.parametrize("rows", [[], ["{"] * 200], ids=["empty", "malformed"])
def test_windows_without_usable_rows_are_empty(tiny_model_dir: Path, tmp_path: Path, rows: list[str]) -> None:
    dataset = open_windows(tiny_model_dir, tmp_path, write_rows(tmp_path / "a.jsonl", rows), window_bytes=256)
    sequences, rejected, _ = _read(dataset)
    assert (sequences, len(rejected)) == ([], len(rows))


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz"])
def test_an_appended_row_tokenizes_only_the_end_again(tiny_model_dir: Path, tmp_path: Path, name: str) -> None:
    def count_tokenized(numbers: Iterable[int]) -> int:
        file = write_rows(tmp_path / name, make_texts(numbers))
        return fill_cache(open_windows(tiny_model_dir, tmp_path, file, piece_bytes=256))

    assert count_tokenized(range(50)) == 5
    assert count_tokenized(range(50)) == 0
    assert count_tokenized(range(51)) == 1
    assert count_tokenized(range(58)) == 2
    assert count_tokenized([99, *range(1, 58)]) == 1


def test_another_mix_weight_or_path_tokenizes_nothing_again(tiny_model_dir: Path, tmp_path: Path) -> None:
    """The rows have the new paths and datasets."""
    a = write_rows(tmp_path / "a.jsonl", ROWS)
    b = write_rows(tmp_path / "b.jsonl.gz", ROWS[::-1])
    for file in (a, b):
        assert fill_cache(open_windows(tiny_model_dir, tmp_path, file, piece_bytes=512)) > 2
    train = [{"path": str(b.rename(tmp_path / "c.jsonl.gz")), "weight": 2}, str(a.rename(tmp_path / "d.jsonl"))]
    dataset = open_windows(tiny_model_dir, tmp_path, train, piece_bytes=512, window_bytes=700)
    assert fill_cache(dataset) == 0
    assert _read(dataset) == _read_plainly(dataset)


def test_equal_pieces_keep_their_own_lines(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", make_texts([1] * 33))
    dataset = open_windows(tiny_model_dir, tmp_path, file, piece_bytes=275)
    assert len({piece.digest for piece in dataset.pieces}) == 1
    fill_cache(dataset)
    assert _read(dataset) == _read_plainly(dataset)


@pytest.mark.parametrize("is_deleted", [True, False])
def test_lost_tokens_are_made_again(tiny_model_dir: Path, tmp_path: Path, is_deleted: bool) -> None:
    dataset = open_windows(tiny_model_dir, tmp_path, write_rows(tmp_path / "a.jsonl", ROWS), piece_bytes=512)
    fill_cache(dataset)
    file = min(tmp_path.glob("cache/tokens/[!.]*"))
    if is_deleted:
        file.unlink()
    else:
        file.write_bytes(b"x" + file.read_bytes()[1:])
    reader = WindowReader(dataset, "test")
    assert _describe([reader.read(0)]) == _read_plainly(dataset)
    assert (reader.num_tokenized, fill_cache(dataset)) == (1, 0)


def test_a_changed_file_is_an_error_unless_its_tokens_are_cached(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(30)))
    dataset = open_windows(tiny_model_dir, tmp_path, file, piece_bytes=256)
    expected = _read_plainly(dataset)
    fill_cache(dataset)
    write_rows(file, make_texts([*range(15), 99, *range(16, 30)]))
    assert _read(dataset) == expected
    shutil.rmtree(tmp_path / "cache")
    with pytest.raises(DataError, match=r"a\.jsonl:12-21: has changed since the run started"):
        fill_cache(dataset)


def test_a_cache_that_cannot_be_written_gives_one_warning(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A file is in the place of the folder, because permissions do not apply to root."""
    dataset = open_windows(tiny_model_dir, tmp_path, write_rows(tmp_path / "a.jsonl", ROWS), window_bytes=512)
    shutil.rmtree(tmp_path / "cache")
    (tmp_path / "cache").write_text("")
    assert _read(dataset) == _read_plainly(dataset)
    (warning,) = caplog.messages
    assert "cannot write the cache, so these rows will be tokenized again" in warning


def test_without_a_cache_nothing_is_stored(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    dataset = open_windows(tiny_model_dir, tmp_path, write_rows(tmp_path / "a.jsonl.gz", ROWS), cache=False)
    assert _read(dataset) == _read_plainly(dataset)
    assert not (tmp_path / "cache").exists()


def test_pieces_with_images_are_not_cached(vision_model_dir: Path, tmp_path: Path) -> None:
    """Also if the image is missing, because it may exist in the next run."""
    file = write_rows(
        tmp_path / "a.jsonl", [{**chat("<image>what?", "red"), "images": ["a.png"]}, *make_texts(range(20))]
    )
    dataset = open_windows(vision_model_dir, tmp_path, file, piece_bytes=256, max_seq_len=256)
    assert (fill_cache(dataset), fill_cache(dataset)) == (3, 1)
    assert _read(dataset)[2]["used"] == 20
    Image.new("RGB", (50, 50)).save(tmp_path / "a.png")
    assert _read(dataset)[2]["used"] == 21
    assert fill_cache(dataset) == 1


def test_each_image_belongs_to_one_window(vision_model_dir: Path, tmp_path: Path) -> None:
    """The windows share a piece, which isn't cached, so each tokenizes only its own rows."""
    Image.new("RGB", (50, 50)).save(tmp_path / "a.png")
    file = write_rows(tmp_path / "a.jsonl", [{**chat(f"<image>{n}?", "red"), "images": ["a.png"]} for n in range(12)])
    dataset = open_windows(vision_model_dir, tmp_path, file, window_bytes=512, max_seq_len=256)
    assert _read(dataset) == _read_plainly(dataset)
    (slice_,) = dataset.windows[1]
    tokens = PieceTokenizer(dataset.base).tokenize(slice_, file.read_bytes())
    assert tokens.table.num_rows == slice_.stop - slice_.start < 6


def test_prompts_name_their_own_file(tiny_model_dir: Path, tmp_path: Path) -> None:
    """They do not get the cached tokens of the same rows, or the prompts of a copy of the file."""
    source = TokenizerSource(str(tiny_model_dir), "tiny")
    for name in ("a.jsonl", "b.jsonl"):
        config = make_data_config(tmp_path, write_rows(tmp_path / name, ["", chat("a", "b")]))
        conversations, _ = tokenize_all(open_train(config, source))
        prompts, _ = tokenize_all(open_train(config, source, PromptOptions(50, NO_REWARDS)))
        assert prompts.stored.select(["path", "line"]).to_pylist() == [{"path": str(tmp_path / name), "line": 2}]
        assert prompts.lengths[0] < conversations.lengths[0]


@pytest.mark.integration
def test_data_and_cache_in_object_storage(bucket: Any, tiny_model_dir: Path, tmp_path: Path) -> None:
    """The cache is empty, filled, and damaged."""
    for number, name in enumerate(("a.jsonl", "a.jsonl.gz", "a.parquet")):
        put(bucket, f"in/{number}{name}", FORMATS[name][0])
    dataset = open_windows(tiny_model_dir, tmp_path, "s3://data/in", cache="s3://data/cache")
    assert (fill_cache(dataset), fill_cache(dataset)) == (3, 0)
    for stored in bucket.objects.filter(Prefix="cache/"):
        if stored.size:
            put(bucket, stored.key, b"x" * stored.size)
    found = _read(dataset)
    assert found == _read_plainly(dataset)
    assert (found[2]["used"], fill_cache(dataset)) == (60, 0)


def test_tasks_of_ray_data_give_the_result_of_this_process(
    ray_cluster: Any, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The plain file has two ranges and ends with zero bytes, which arrays of NumPy would drop."""
    import ray.data

    names = []
    set_name = ray.data.Dataset.set_name
    monkeypatch.setattr(ray.data.Dataset, "set_name", lambda self, name: (names.append(name), set_name(self, name)))
    plain = write_rows(tmp_path / "in" / "a.jsonl", [*ROWS, *[" " * 99] * 170, *ROWS])
    plain.write_bytes(plain.read_bytes() + b'{"text": "a"}\0\0')
    write_rows(tmp_path / "in" / "b.jsonl.gz", ROWS)
    (tmp_path / "in" / "c.parquet").write_bytes(FORMATS["a.parquet"][0])
    dataset = open_windows(tiny_model_dir, tmp_path, tmp_path / "in", piece_bytes=512, window_bytes=3500)
    source = dataset.piece_source
    in_process = [source._cut(task) for file in range(3) for task in source._plan_tasks((file,))]
    pieces = [(piece.digest, copy) for task in in_process for piece, copy in task if piece.num_rows]
    assert len(in_process) == 4
    assert [piece.digest for piece in dataset.pieces] == [digest for digest, _ in pieces]
    contents = [read.content for read in source.read_pieces(dataset.pieces)]
    assert all(content == copy for content, (_, copy) in zip(contents, pieces, strict=True) if copy)

    expected = _read_plainly(dataset)
    reader = WindowReader(dataset, "raylm-train")
    assert _describe(reader.read_all()) == expected
    assert names == ["raylm-index", "raylm-train-0", "raylm-train-1"], "the first window reads only its own rows"
    tokenizer = PieceTokenizer(dataset.base)
    for piece, content in zip(dataset.pieces, contents, strict=True):
        tokens = tokenizer.tokenize(PieceSlice(piece, 0, 1), content)
        cached = decode_table(dataset.caches[piece.file].read(reader._get_name(piece)))
        assert cached.schema == tokens.table.schema
        assert cached.to_pylist() == tokens.table.to_pylist()
    background = WindowReader(replace(dataset, caches={}), "raylm-train", is_background=True)
    assert _describe([reader.read(0), background.read(1), *reader.read_all(first=2)]) == expected
    (tmp_path / "in" / "c.parquet").rename(tmp_path / "c.parquet")
    with pytest.raises(DataError, match=r"c\.parquet: cannot be read") as caught:
        background.read(1)
    assert type(caught.value) is DataError

    (tmp_path / "in" / "b.jsonl.gz").write_bytes(gzip.compress(plain.read_bytes())[:-20])
    with pytest.raises(DataError, match=r"b\.jsonl\.gz: cannot be read") as caught:
        make_piece_source(tmp_path, tmp_path / "in", piece_bytes=512, cache=False).list_pieces()
    assert type(caught.value) is DataError
    assert names[-1] == "raylm-index"


@pytest.mark.parametrize(("name", "is_fused"), [("a.jsonl", True), ("a.jsonl.gz", False)])
def test_a_task_reads_its_own_piece_unless_only_this_node_has_a_copy(
    name: str, is_fused: bool, ray_cluster: Any, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dataset = open_windows(tiny_model_dir, tmp_path, write_rows(tmp_path / "in" / name, ROWS), piece_bytes=512)
    executions = []
    monkeypatch.setattr("ray.data.Dataset.set_name", lambda self, name: executions.append(self))
    for is_background in (False, True):
        reader = WindowReader(replace(dataset, caches={}), "raylm-train", is_background=is_background)
        assert _describe(reader.read_all()) == _read_plainly(dataset)
        assert ("FlatMap(read_pieces)->MapBatches(tokenize_piece)" in executions[-1].stats()) == is_fused


@pytest.mark.integration
@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
@pytest.mark.parametrize("is_labeled", [False, True])
def test_the_first_window_tokenizes_only_its_rows_and_gets_the_tokens_of_whole_pieces(
    tiny_model_dir: Path, tmp_path: Path, suffix: str, is_labeled: bool
) -> None:
    """KTO's labeled rows depend on their neighbors, so they're the exception."""
    label = {"label": True} if is_labeled else {}
    rows = [{"prompt": f"q{number}", "completion": f"a{number}", **label} for number in range(500)]
    write_rows(tmp_path / "a.jsonl", rows)
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "a.parquet")
    options = {"piece_bytes": 2**21, "sample": 0.9, "max_seq_len": 64}
    open_file = partial(open_windows, tiny_model_dir, tmp_path, tmp_path / f"a.{suffix}", **options)
    (piece,) = open_file(window_bytes=2**21).pieces
    dataset = open_file(window_bytes=piece.num_bytes - 1)
    reader = WindowReader(dataset, "test")
    cold = reader.read(0)[0].stored
    (name,) = dataset.caches[0].list_names()
    assert decode_table(dataset.caches[0].read(name)).num_rows == (piece.num_rows if is_labeled else cold.num_rows)
    assert reader.read(0)[0].stored["input_ids"] == cold["input_ids"]
    assert reader.num_tokenized == 1
    assert reader.read(1)[1].used == piece.num_rows - cold.num_rows
    assert reader.read(0)[0].stored["input_ids"] == cold["input_ids"]


@pytest.mark.parametrize("shuffle", [True, False])
def test_the_split_seed_picks_the_pieces_of_shuffled_windows(
    tiny_model_dir: Path, tmp_path: Path, shuffle: bool
) -> None:
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(100)))
    open_file = partial(
        open_windows, tiny_model_dir, tmp_path, file, piece_bytes=256, window_bytes=1300, shuffle=shuffle
    )
    assert (open_file(split_seed=1).windows != open_file(split_seed=2).windows) == shuffle
