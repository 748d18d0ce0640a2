"""`/v1/files`, and attempts to leave the folder with names and ids of files."""

import io
from pathlib import Path

import openai
import pytest

from raylm.errors import DataError
from raylm.ui.fine_tuning.uploads import UploadStore
from raylm.ui.new_run.first_rows import read_upload_start
from tests.support.workbooks import build_workbook
from tests.ui.api import open_api


def test_the_openai_client_uploads_lists_reads_and_deletes(tmp_path: Path) -> None:
    with open_api(tmp_path) as api:
        files = api.client.files
        ids = [api.upload("a,b\n1,2\n", "Tickets 2026.csv"), api.upload("{}\n")]
        ids.append(files.create(file=io.BytesIO(b"{}"), purpose="fine-tune").id)  # a stream has no file type
        first = files.wait_for_processing(ids[0])
        assert (first.filename, first.bytes, first.status) == ("Tickets 2026.csv", 8, "processed")
        assert files.content(ids[0]).text == "a,b\n1,2\n"
        assert [file.id for file in files.list(limit=2)] == ids[::-1]
        assert [file.id for file in files.list(limit=1, order="asc")] == ids
        assert not files.list(purpose="batch").data
        assert files.delete(ids[0]).deleted
        with pytest.raises(openai.NotFoundError):
            files.retrieve(ids[0])
        assert not list(tmp_path.rglob("*.csv"))


def test_the_name_of_a_file_is_never_a_path_a_pattern_or_a_variable(tmp_path: Path) -> None:
    with open_api(tmp_path / "runs") as api:
        for name in ("../../../../x.csv", "/tmp/x.csv", "$HOME.csv", "~root.csv", "*[a].CSV", "a.gz.csv", "x" * 999):
            assert api.client.files.retrieve(api.upload("a\n", name)).filename == name
    stored = sorted(path.name for path in tmp_path.glob("runs/.raylm-ui/files/file-*/*"))
    assert stored == ["HOME.csv", "a.csv", "a_gz.csv", "root.csv", "x.csv", "x.csv", "x" * 60 + ".jsonl"]


def test_a_workbook_is_accepted_unless_it_unpacks_past_the_limit(tmp_path: Path) -> None:
    store = UploadStore(tmp_path)
    content = build_workbook({"FAQ": [["question", "answer"], ["Why? " * 5000, 7]]})
    start = read_upload_start(store.locate(store.add("a.xlsx", io.BytesIO(content), max_mib=1)))
    assert [column.key for column in start.columns] == ["prompt", "response"]
    for refused in (content, b"a,b"):
        with pytest.raises(DataError):
            store.add("a.xlsx", io.BytesIO(refused), max_mib=2 * len(content) / 2**20)


def test_a_tiny_workbook_cannot_exhaust_the_memory(tmp_path: Path) -> None:
    content = build_workbook({"FAQ": [["a"] * 1000, *[[]] * 50_000, ["b"]]})  # 1.6 GB of empty cells
    with pytest.raises(DataError) as refusal:
        UploadStore(tmp_path).add("a.xlsx", io.BytesIO(content), max_mib=512)
    assert refusal.value.where == "a.xlsx"
    assert not list(tmp_path.iterdir())


def test_other_files_are_refused_and_not_stored(tmp_path: Path) -> None:
    with open_api(tmp_path, max_upload_mib=1) as api:
        for name in ("a.parquet", "a.jsonl.gz", "a.py", "a.yaml", "a.$HOME"):
            with pytest.raises(openai.BadRequestError, match="unsupported file type"):
                api.upload("a\n", name)
        with pytest.raises(openai.BadRequestError, match="is empty"):
            api.upload("")
        with pytest.raises(openai.BadRequestError, match="larger than max_upload_mib=1"):
            api.upload("a" * (2**20 + 1))
        with pytest.raises(openai.BadRequestError, match="purpose"):
            api.client.files.create(file=b"{}", purpose="batch")
        with pytest.raises(openai.BadRequestError, match=r"expires_after.* does not support"):
            api.client.files.create(
                file=b"{}", purpose="fine-tune", expires_after={"anchor": "created_at", "seconds": 9}
            )
        assert not list(tmp_path.iterdir())
        api.upload("a" * 2**20)


def test_ids_and_links_do_not_lead_out_of_the_folder(tmp_path: Path) -> None:
    secret = tmp_path / "secret.jsonl"
    secret.write_text("secret")
    with open_api(tmp_path / "runs") as api:
        file_id = api.upload("{}\n")
        for name in (f"..%2Ffiles%2F{file_id}", "%2E%2E", "%00", "*", f"{file_id}%0A"):
            for route in (f"files/{name}", f"files/{name}/content", f"fine_tuning/jobs/{name}/events"):
                assert api.http.get(f"/v1/{route}").status_code == 404
        (stored,) = api.folder.rglob("rows.jsonl")
        stored.unlink()
        stored.symlink_to(secret)
        assert api.http.get(f"/v1/files/{file_id}/content").status_code == 404
        assert api.http.get(f"/views/new/rows?file={file_id}").status_code == 404


def test_a_name_that_is_not_unicode_leaves_a_file_that_can_be_listed(tmp_path: Path) -> None:
    store = UploadStore(tmp_path)
    store.add("a\ud800.csv", io.BytesIO(b"a,b\n"), max_mib=1)
    assert [upload.filename for upload in store.read_all()] == ["a?.csv"]


def test_only_the_owner_can_read_an_upload(tmp_path: Path) -> None:
    store = UploadStore(tmp_path)
    path = store.locate(store.add("a.csv", io.BytesIO(b"a\n"), max_mib=1))
    assert path.stat().st_mode & 0o777 == 0o600
    assert path.parent.stat().st_mode & 0o777 == 0o700
    assert path.read_bytes() == b"a\n"
