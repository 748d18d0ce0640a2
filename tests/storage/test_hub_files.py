import io
import json
import random
import re
import shutil
import socket
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from huggingface_hub import constants, snapshot_download

from raylm.data.files import selection
from raylm.data.files.readers import read_rows
from raylm.data.streaming.pieces import parse_piece
from raylm.errors import DataError
from raylm.evaluation.questions.harness import read_task
from raylm.evaluation.questions.tasks import load_tasks
from raylm.storage import parquet_stream
from raylm.storage.filesystem import format_path
from raylm.storage.locations import parse_location
from raylm.training.resolve import resolve
from tests.data.remote_support import FORMATS, LINES, ROWS, paths, read, stopped_by, values_of
from tests.data.support import make_piece_source
from tests.support.fake_hub import FakeHub
from tests.trainer.support import make_config

pytestmark = pytest.mark.integration


def _set_free_bytes(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    usage = shutil.disk_usage(".")._replace(free=free_bytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)


def _go_offline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also moves the cache, so that only what's on disk can be used, as in a new process."""
    moved = shutil.move(constants.HF_HUB_CACHE, f"{constants.HF_HUB_CACHE}-moved")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", moved)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    selection._count_rows.cache_clear()


def _make_corpus(row_group_size: int, seed: int = 0) -> bytes:
    """Returns 7 MB of Parquet with 1,200 rows and, like FineWeb, ten columns."""
    rng = random.Random(seed)
    columns = {f"column {number}": range(1200) for number in range(9)}
    table = pa.table({"text": [rng.randbytes(3000).hex() for _ in range(1200)], **columns})
    sink = io.BytesIO()
    pq.write_table(table, sink, row_group_size=row_group_size, compression=None)
    return sink.getvalue()


def test_every_file_type_is_read_from_the_hub(hub: FakeHub) -> None:
    for name, (content, rows) in FORMATS.items():
        hub.commit({f"my data/{name}": content, ".gitattributes": b"", "dataset_infos.json": b"{}"})
        assert values_of(read("hf://org/rows")) == rows


def test_reading_a_row_group_downloads_only_a_part_of_the_file(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.storage.hub_files._MAX_PARQUET_BYTES", 2**20)
    sink = io.BytesIO()
    pq.write_table(pa.table({"id": range(1_000_000)}), sink, row_group_size=50_000)
    hub.commit({"train.parquet": sink.getvalue()})
    (path,) = paths("hf://org/rows")
    with parse_location(path).open_random_access() as stream:
        assert pq.ParquetFile(stream).read_row_group(7)["id"].to_pylist() == list(range(350_000, 400_000))
    assert hub.sent_bytes < len(sink.getvalue()) / 5


def test_a_run_keeps_its_commit_when_the_branch_moves(hub: FakeHub, tiny_model_dir: Path, tmp_path: Path) -> None:
    first = hub.commit({"train.txt": b"old"})
    run = resolve(make_config(tiny_model_dir, tmp_path, "data.train=hf://org/rows"))
    second = hub.commit({"train.txt": b"new"})
    old = run.train_files[0].path
    (new,) = paths("hf://org/rows")
    assert values_of(list(read_rows(old))) == values_of(read(*run.config.data.train)) == [{"text": "old"}]
    assert (parse_location(old).read_version(), parse_location(new).read_version()) == (first, second)
    assert format_path(old) == format_path(new) == "hf://org/rows/train.txt"


@pytest.mark.parametrize("name", ["a.parquet", "a.jsonl.gz"])
def test_a_failed_download_can_be_retried_and_shows_no_signature(hub: FakeHub, name: str) -> None:
    hub.commit({name: FORMATS[name][0]})
    hub.is_cdn_down = True
    assert ": the Hub returned 410." in stopped_by("hf://org/rows")
    hub.is_cdn_down = False
    assert values_of(read("hf://org/rows")) == ROWS


def test_a_later_shard_that_fails_to_download_counts_as_unread(hub: FakeHub) -> None:
    hub.commit({"a.txt": b"a", "b.txt": b"b"})
    _, second = paths("hf://org/rows")
    hub.is_cdn_down = True
    (row,) = read_rows(second)
    assert (row.problem, row.unread) == ("cannot be read: the Hub returned 410.", True)


def test_a_failed_stream_can_be_retried_and_shows_no_signature(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.commit({"a.parquet": FORMATS["a.parquet"][0]})
    _set_free_bytes(monkeypatch, 0)
    hub.is_cdn_down = True
    assert stopped_by("hf://org/rows") == "hf://org/rows/a.parquet: cannot be read: the Hub returned 410."
    hub.is_cdn_down = False
    hub.failures["cdn"] = 503
    assert values_of(read("hf://org/rows")) == ROWS


def test_a_gated_dataset_says_where_to_ask(hub: FakeHub) -> None:
    hub.commit({"a.jsonl": LINES})
    hub.is_gated = True
    for _ in range(2):  # the second time, its listing is cached
        assert "Ask for access at https://huggingface.co/datasets/org/rows" in stopped_by("hf://org/rows")


def test_a_private_dataset_asks_for_a_token(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_wrong")
    message = stopped_by("hf://org/rows")
    assert all(word in message for word in ("HF_TOKEN", "HF_ENDPOINT", "before `ray start`"))


@pytest.mark.parametrize("name", ["absent.png", "../a.png"])
def test_a_file_that_is_not_in_the_commit_is_not_found(hub: FakeHub, name: str) -> None:
    with pytest.raises(FileNotFoundError):
        parse_location(f"hf://org/rows/{name}?revision={hub.commit({})}").open_random_access()


@pytest.mark.parametrize("name", ["./a.png", "data/../a.png"])
def test_an_image_s_relative_path_is_resolved(hub: FakeHub, name: str) -> None:
    commit = hub.commit({"a.png": b"pixels"})
    with parse_location(f"hf://org/rows/{name}?revision={commit}").open_random_access() as image:
        assert image.read() == b"pixels"


def test_a_name_without_its_owner_is_refused(hub: FakeHub) -> None:
    assert "hf://ORG/NAME" in stopped_by("hf://rows")


@pytest.mark.parametrize("name", ["a.parquet", "a.json", "a.jsonl"])
def test_a_commit_is_listed_once_and_only_its_split_is_downloaded(hub: FakeHub, name: str) -> None:
    content, rows = FORMATS[name]
    commit = hub.commit({f"train/{name}": content, f"test/{name}": b"unused"})
    for source in ("hf://org/rows", "hf://org/rows", {"path": "hf://org/rows", "revision": commit}):
        assert values_of(read(source)) == rows
    assert hub.requests == {"revision": 2, "tree": 1, "resolve": 2, "cdn": 1}  # .gitattributes is resolved too
    assert hub.sent_bytes == len(content)


@pytest.mark.parametrize("name", ["a.parquet", "a.jsonl.gz"])
@pytest.mark.parametrize(("split", "count"), [("train", 60), ("train[:5]", 5), ("train[:10%]", 6), ("train[45:]", 15)])
def test_what_was_read_once_works_offline(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, name: str, split: str, count: int
) -> None:
    hub.commit({f"train/{number}{name}": FORMATS[name][0] for number in range(3)})
    source = {"path": "hf://org/rows", "split": split}
    online = values_of(read(source))
    _go_offline(monkeypatch)
    parquet_stream._read_layout.cache_clear()
    assert values_of(read(source)) == online
    assert len(online) == count


def test_gsm8k_works_offline(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.repository = "openai/gsm8k"
    sink = io.BytesIO()
    pq.write_table(pa.table({"question": ["1 + 1?", "2 + 2?"], "answer": ["#### 2", "#### 4"]}), sink)
    card = b"---\nconfigs: [{config_name: main, data_files: [{split: test, path: main/test-*}]}]\n---"
    hub.commit({"README.md": card, "main/test-0.parquet": sink.getvalue()})
    task = load_tasks(["gsm8k"])["gsm8k"]
    read_task("gsm8k", task, None, 1)
    _go_offline(monkeypatch)
    assert len(read_task("gsm8k", task, None, None)[2]) == 2


def test_offline_mode_explains_what_is_not_cached(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.commit({name: content for name, (content, _) in FORMATS.items()})
    read("hf://org/rows/a.txt")
    _go_offline(monkeypatch)
    for path in ("hf://org/other", "hf://org/rows/a.csv", "hf://org/rows/a.parquet"):
        assert "Run once without HF_HUB_OFFLINE" in stopped_by(path)


def test_server_errors_are_retried_or_answered_from_the_cache(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.storage.hub_client._RETRY_DELAYS_S", [0])
    hub.commit({"a.jsonl": LINES})
    hub.failures = dict.fromkeys(["revision", "tree", "resolve", "cdn"], 503)
    assert values_of(read("hf://org/rows")) == ROWS
    assert not hub.failures
    for status in (503, 429):
        hub.requests.clear()
        hub.failures["revision"] = status
        assert values_of(read("hf://org/rows")) == ROWS
        assert hub.requests == {"revision": 1}


def test_a_hub_that_never_answers_is_not_waited_for(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.commit({"a.jsonl": LINES})
    read("hf://org/rows")
    monkeypatch.setattr("raylm.storage.hub_client.HUB_TIMEOUT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        assert values_of(read("hf://org/rows")) == ROWS


def test_a_node_with_its_own_cache_reads_the_driver_s_commit(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    hub.commit({name: FORMATS[name][0] for name in ("a.jsonl", "a.parquet")})
    urls = paths("hf://org/rows/a.*")
    hub.commit({})
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "other node"))
    assert [values_of(list(read_rows(url))) for url in urls] == [ROWS, ROWS]


@pytest.mark.parametrize(("max_rows", "num_files"), [(None, 3), (25, 2)])
def test_training_downloads_the_shards_it_needs_and_reads_them_on_the_driver(
    hub: FakeHub, tmp_path: Path, max_rows: int | None, num_files: int
) -> None:
    hub.commit({f"{number}.jsonl": LINES + b"\n" * number for number in range(3)})
    source = make_piece_source(tmp_path, "hf://org/rows", max_rows=max_rows)
    assert hub.requests["cdn"] == 1, "enough for a preview"
    assert source.is_local(source.list_pieces())
    assert hub.requests["cdn"] == num_files


@pytest.mark.parametrize("name", ["train-{:03}-of-030.jsonl", "train/{:03}/part.jsonl"])
@pytest.mark.parametrize("split", [None, "train[:1%]"])
def test_a_download_that_cannot_fit_is_refused_with_shards_that_do(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, name: str, split: str | None
) -> None:
    hub.commit(dict.fromkeys(map(name.format, range(30)), b"\n" * 2**20))
    _set_free_bytes(monkeypatch, 22 * 2**20)
    with pytest.raises(DataError, match=r"needs a 0.03 GiB download, but .* has 0.02 GiB free") as refusal:
        read({"path": "hf://org/rows", "split": split})
    assert hub.sent_bytes == 0
    (pattern,) = re.findall(r"hf://\S+", refusal.value.remedy)
    assert len(paths(pattern)) == 10


@pytest.mark.parametrize(("row_group_size", "max_requests"), [(100, 12), (10, 50), (1200, 29)])
def test_streaming_takes_one_request_per_row_group(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, row_group_size: int, max_requests: int
) -> None:
    """Tiny row groups share a request, and huge ones need a request for each piece."""
    content = _make_corpus(row_group_size)
    hub.commit({"a.parquet": content})
    _set_free_bytes(monkeypatch, len(content))
    source = make_piece_source(tmp_path, "hf://org/rows", piece_bytes=2**18)
    pieces = source.list_pieces()
    assert hub.requests["cdn"] <= 16, "the footer, and the 4 MiB sample that decides the columns"
    hub.requests.clear()
    rows = []
    for piece in pieces:
        parquet_stream._read_block.cache_clear()  # each piece may be read by a different process
        (result,) = source.read_pieces([piece])
        rows += map(json.loads, parse_piece(*result)["text"].to_pylist())
    assert rows == pq.read_table(pa.BufferReader(content)).to_pylist()
    assert len(pieces) <= hub.requests.total() - hub.requests["cdn"] <= max_requests


def test_a_huge_row_group_is_streamed_in_blocks(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parquet_stream, "_MAX_BLOCK_BYTES", 2**20)
    content = _make_corpus(1200)
    hub.commit({"a.parquet": content})
    _set_free_bytes(monkeypatch, 0)
    assert values_of(read("hf://org/rows")) == pq.read_table(pa.BufferReader(content)).to_pylist()
    assert (hub.requests["cdn"], hub.sent_bytes) == (8, len(content))


def test_a_streamed_dataset_has_the_same_pieces_after_the_advised_download(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("raylm.storage.hub_files._MAX_PARQUET_BYTES", 0)
    hub.commit({"a.parquet": _make_corpus(100)})

    def list_digests() -> list[str]:
        source = make_piece_source(tmp_path, "hf://org/rows", piece_bytes=2**18, cache=False)
        return [piece.digest for piece in source.list_pieces()]

    streamed = list_digests()
    _go_offline(monkeypatch)
    ((commit, pattern),) = re.findall(r"hf download org/rows .* (\w+) --include '(.+)'", stopped_by("hf://org/rows"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    snapshot_download("org/rows", repo_type="dataset", revision=commit, allow_patterns=pattern)
    _go_offline(monkeypatch)
    assert list_digests() == streamed
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    hub.commit({"a.parquet": _make_corpus(100, seed=1)})
    assert set(list_digests()).isdisjoint(streamed)
