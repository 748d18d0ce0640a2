import io
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raylm.data.sources.readers import read_rows
from raylm.storage.filesystem import format_path
from raylm.storage.streams import open_random_access, read_version
from raylm.training.resolve import resolve
from tests.data.remote_support import FORMATS, paths, read, stopped_by, values_of
from tests.fake_hub import FakeHub
from tests.training.support import make_config


def test_every_file_type_is_read_from_the_hub(hub: FakeHub) -> None:
    for name, (content, rows) in FORMATS.items():
        hub.commit({f"my data/{name}": content, ".gitattributes": b"", "dataset_infos.json": b"{}"})
        assert values_of(read("hf://org/rows")) == rows


def test_reading_a_row_group_downloads_only_a_part_of_the_file(hub: FakeHub) -> None:
    sink = io.BytesIO()
    pq.write_table(pa.table({"id": range(200_000)}), sink, row_group_size=10_000)
    hub.commit({"train.parquet": sink.getvalue()})
    (path,) = paths("hf://org/rows")
    with open_random_access(path) as stream:
        assert pq.ParquetFile(stream).read_row_group(7)["id"].to_pylist() == list(range(70_000, 80_000))
    assert hub.sent_bytes < len(sink.getvalue()) / 5


def test_a_run_keeps_its_commit_when_the_branch_moves(hub: FakeHub, tiny_model_dir: Path, tmp_path: Path) -> None:
    first = hub.commit({"train.txt": b"old"})
    run = resolve(make_config(tiny_model_dir, tmp_path, "data.train=hf://org/rows"))
    second = hub.commit({"train.txt": b"new"})
    old = run.train_files[0].path
    (new,) = paths("hf://org/rows")
    assert values_of(list(read_rows(old))) == values_of(read(*run.config.data.train)) == [{"text": "old"}]
    assert (read_version(old), read_version(new)) == (first, second)
    assert format_path(old) == format_path(new) == "hf://org/rows/train.txt"


@pytest.mark.parametrize("name", ["a.parquet", "a.jsonl.gz"])
def test_a_failed_download_can_be_retried_and_shows_no_signature(hub: FakeHub, name: str) -> None:
    hub.commit({name: FORMATS[name][0]})
    hub.is_cdn_down = True
    (row,) = read("hf://org/rows")
    assert row.problem == "cannot be read: the Hub returned 410."
    assert row.unread


def test_a_private_dataset_asks_for_a_token(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_wrong")
    assert "HF_TOKEN on every node" in stopped_by("hf://org/rows")
