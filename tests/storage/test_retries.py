"""Faults of object storage cost only time, and mistakes are reported without waiting."""

import itertools
import json
import logging
import random
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import flask
import pytest
import torch

import raylm
from raylm.data.files.readers import read_rows
from raylm.data.streaming.window_reader import WindowReader
from raylm.errors import RunDirError, StorageError
from raylm.runs.checkpoints.layout import CheckpointMeta, find_checkpoint, find_newest_step, read_meta
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.metrics import read_metrics
from raylm.runs.outputs import parse_output
from raylm.storage import filesystem, retries
from raylm.storage.paths import parse_path
from raylm.storage.remote_path import RemotePath
from raylm.storage.retries import check_before_writes, fail_fast
from tests.data.remote_support import FORMATS, put
from tests.data.support import open_windows
from tests.support.in_process import train
from tests.support.stages import configure_sft
from tests.support.uploads import upload

pytestmark = pytest.mark.usefixtures("bucket")
on_google = pytest.mark.parametrize("store", ["gs"], indirect=True)

Fault = Callable[[int], str | None]
"""Returns the error for a request's number, if it fails."""
STATUSES = {"SlowDown": 503, "ExpiredToken": 400, "AccessDenied": 403}
FAULTS: dict[str, Fault] = {
    "503 on a tenth": lambda number: "SlowDown" if random.Random(number).random() < 0.1 else None,
    "outages": lambda number: "disconnect" if number % 30 >= 22 else None,
    "expired credentials": lambda number: "ExpiredToken" if number % 30 >= 22 else None,
}


@pytest.fixture(autouse=True)
def own_clients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Arrow doesn't retry, so raylm sees every fault. A changed environment gets new clients."""
    monkeypatch.setattr(filesystem, "_ATTEMPTS", 1)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))


@contextmanager
def inject(fault: Fault) -> Iterator[list[str]]:
    """Makes the S3 server fail within the block, and yields the URLs of the failed requests."""
    numbers = itertools.count()
    failed = []

    def respond(app: flask.Flask) -> None:
        if code := fault(next(numbers)):
            failed.append(flask.request.url)
            flask.request.get_data()
            if code == "disconnect":
                flask.request.environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
            body = f"<?xml version='1.0'?><Error><Code>{code}</Code><Message>injected</Message></Error>"
            flask.abort(flask.Response(body, STATUSES.get(code, 500)))

    with flask.request_started.connected_to(respond):
        yield failed


def run_and_export(model: Path, folder: Path, uri: str) -> object:
    settings = configure_sft(model, folder / "run") | {"model.path": "s3://data/base", "run.output": f"{uri}/run"}
    train(settings, ["export.enabled=false"])
    train(settings, ["training.max_steps=3", "training.resume=auto"])
    raylm.export(f"{uri}/run", output=f"{uri}/again")
    losses = [line["train/loss"] for line in read_metrics(parse_path(f"{uri}/run")) if "train/loss" in line]
    assert losses
    return losses, [parse_path(f"{uri}/{name}/model.safetensors").read_bytes() for name in ("run/export", "again")]


def stream_dataset(model: Path, folder: Path, uri: str) -> object:
    table, _ = WindowReader(open_windows(model, folder, "s3://data/in"), "test").read(0)
    assert len(table.lengths) == 80
    return table.lengths.tolist()


@pytest.mark.parametrize("work", [pytest.param(run_and_export, marks=pytest.mark.slow), stream_dataset])
def test_work_ends_as_it_would_undisturbed(
    work: Callable[[Path, Path, str], object], bucket: Any, tiny_model_dir: Path, tmp_path: Path
) -> None:
    upload(tiny_model_dir, "s3://data/base")
    for number, name in enumerate(("a.jsonl", "a.jsonl.gz", "a.csv", "a.parquet")):
        put(bucket, f"in/{number}{name}", FORMATS[name][0])
    expected = work(tiny_model_dir, tmp_path, "s3://data/undisturbed")
    for number, (name, fault) in enumerate(FAULTS.items()):
        folder = tmp_path / str(number)
        folder.mkdir()
        with pytest.MonkeyPatch.context() as patch, inject(fault) as failed:
            patch.setenv("HF_HOME", str(folder / "cache"))
            assert work(tiny_model_dir, folder, f"s3://data/{number}") == expected, name
        assert failed, name


@pytest.mark.parametrize(
    ("code", "has_answered", "waits"),
    [
        ("SlowDown", False, True),
        ("disconnect", False, False),
        ("disconnect", True, True),
        ("AccessDenied", False, False),
        ("AccessDenied", True, True),
    ],
)
def test_only_faults_that_may_pass_are_waited_for_and_only_once(
    code: str, has_answered: bool, waits: bool, caplog: pytest.LogCaptureFixture
) -> None:
    file = RemotePath.from_url("s3://data/a")
    if has_answered:
        file.write_bytes(b"a")
    for is_expected in (waits, False):
        caplog.clear()
        with caplog.at_level(logging.WARNING), inject(lambda _: code), pytest.raises(StorageError):
            file.read_bytes()
        assert ("Retrying" in caplog.text) == is_expected


def test_a_read_only_bucket_is_not_waited_for() -> None:
    file = RemotePath.from_url("s3://data/a")
    assert not file.is_file()
    with (
        inject(lambda _: None if flask.request.method in ("GET", "HEAD") else "AccessDenied") as failed,
        pytest.raises(StorageError, match="cannot be written"),
    ):
        file.write_bytes(b"a")
    assert len(failed) == 1 + retries._QUICK_RETRIES


def test_a_caller_can_decline_to_wait() -> None:
    with inject(lambda _: "SlowDown") as failed, fail_fast(), pytest.raises(StorageError):
        RemotePath.from_url("s3://data/a").is_file()
    assert len(failed) == 1 + retries._QUICK_RETRIES


def test_a_write_is_checked_before_each_try() -> None:
    file = RemotePath.from_url("s3://data/a")

    def check() -> None:
        if failed:
            raise RunDirError("run", "was taken over.")

    with (
        inject(lambda number: None if number else "SlowDown") as failed,
        check_before_writes(check),
        pytest.raises(RunDirError, match="taken over"),
    ):
        file.write_bytes(b"a")
    assert not file.is_file()


def test_a_read_does_not_continue_in_another_version() -> None:
    file = RemotePath.from_url("s3://data/a")
    file.write_bytes(b"old")
    with file.open_reader() as stream:
        assert stream.read(1) == b"o"
        file.write_bytes(b"new")
        with inject(lambda number: None if number else "AccessDenied"), pytest.raises(OSError, match="was replaced"):
            stream.read()


@pytest.mark.parametrize("name", FORMATS)
def test_no_failed_request_looks_like_damaged_content(bucket: Any, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "RETRY_DELAYS_S", ())
    put(bucket, name, FORMATS[name][0])
    for first_failure in itertools.count():
        with inject(lambda number, first=first_failure: "SlowDown" if number >= first else None) as failed:
            *_, last = read_rows(f"s3://data/{name}")
        assert last.unread == bool(failed), last.problem
        if not failed:
            break
    assert first_failure >= 2


@pytest.mark.parametrize(
    ("name", "header", "row"), [("a.csv", "text\n", "{}\n"), ("a.jsonl", "", '{{"text": "{}"}}\n')]
)
def test_text_is_read_in_large_requests(bucket: Any, name: str, header: str, row: str) -> None:
    put(bucket, name, (header + row.format("word " * 20_000) * 400).encode())  # 40 MB
    requests = []
    with inject(requests.append):
        assert sum(bool(row.text) for row in read_rows(f"s3://data/{name}")) == 400
    assert len(requests) <= 10


def test_a_large_upload_may_take_long_to_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    def delay(number: int) -> None:
        if flask.request.method == "POST" and "uploadId" in flask.request.args:
            time.sleep(3)

    monkeypatch.setattr(filesystem, "_RESPONSE_S", 1)
    monkeypatch.setattr(retries, "RETRY_DELAYS_S", ())
    with inject(delay):
        RemotePath.from_url("s3://data/a").write_bytes(bytes(11 * 2**20))


def test_a_copy_may_take_long_and_is_repeated_unless_its_source_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    copies = []

    def fail_then_delay(number: int) -> str | None:
        if "x-amz-copy-source" in flask.request.headers:
            copies.append(number)
            if len(copies) == 1:
                return "SlowDown"
            if len(copies) == 2:
                time.sleep(3)
        return None

    monkeypatch.setattr(filesystem, "_RESPONSE_S", 1)
    folder = RemotePath.from_url("s3://data/folder")
    (folder / "a").write_bytes(b"a")
    with inject(fail_then_delay):
        (folder / "a").copy_to(folder / "b")
        with pytest.raises(FileNotFoundError):
            (folder / "absent").copy_to(folder / "b")
    assert len(copies) == 3
    assert (folder / "b").read_bytes() == b"a"


def test_the_bucket_can_be_in_the_host_name(s3_server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """curl resolves every name under localhost to this machine."""
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3_server.replace("127.0.0.1", "localhost"))
    with inject(lambda _: None if flask.request.host.startswith("data.") else "AccessDenied"):
        file = parse_output("s3://data/a?force_virtual_addressing=true")
        file.write_bytes(b"a")
        assert file.read_bytes() == b"a"


@on_google
def test_a_refused_read_does_not_hide_a_checkpoint(store: RemotePath, gcs_emulator: str) -> None:
    (store / "step-00000005/checkpoint.json").write_bytes(json.dumps({"files": {}}).encode())
    assert find_newest_step(store) == 5
    urlopen(f"http://{gcs_emulator}/refuse").close()
    with pytest.raises(StorageError, match="cannot be read"):
        find_newest_step(store)
    urlopen(f"http://{gcs_emulator}/wipe?keep-buckets=true").close()


@on_google
@pytest.mark.integration
def test_a_lora_checkpoint_of_an_8b_model_takes_few_requests(store: RemotePath, gcs_emulator: str) -> None:
    """Llama 3.1 8B at rank 16, with Adam's moments: 1,344 tensors of 480 MiB."""
    widths = [4096] * 9 + [1024] * 2 + [14336] * 3
    zeros = torch.zeros(14336 * 16)
    ranges = {str(key): TensorRange(zeros[: width * 16], 0, (width, 16)) for key, width in enumerate(widths * 32 * 3)}
    writer = CheckpointWriter(store, asynchronous=False)
    urlopen(f"http://{gcs_emulator}/requests").close()
    writer.save(ranges, CheckpointMeta(1))
    with urlopen(f"http://{gcs_emulator}/requests") as response:
        assert 8 < int(response.read()) <= 25
    assert len(read_meta(find_checkpoint(store, "last")).shapes) == 1344
