"""A bad day in the cloud costs only time: under each fault, each command ends with its undisturbed result.

Faults of the bucket are injected in the S3 server, so they reach Ray's workers too. A lasting fault begins at the
command's worst moment, and ends only after the command has given up. Then the same command runs again.
"""

import csv
import hashlib
import io
import itertools
import json
import os
import random
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import flask
import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from raylm.cli.entry import main
from raylm.cluster.connection import connect_to_ray
from raylm.storage.paths import parse_path
from tests.integration.window_support import format_rows, write_mix
from tests.support.bad_day import DAY_VARIABLE, Day, join_day
from tests.support.uploads import upload

ROOT = Path(__file__).parents[2]
OUTAGE_S = 120
NEWER_KEY = "newer-driver"
DISCONNECT = "disconnect"
STATUSES = {"SlowDown": 503, "ExpiredToken": 400, DISCONNECT: 500}
SETTINGS = (
    "s3://data/in/base max_seq_len=64 global_batch_size=4 training.precision=fp32 training.check_gradients=false "
    "metrics.report_to=[] resume=auto"
)
NUM_WIDE_ROWS = 20
WIDE_ROWS = "data=s3://data/in/wide.jsonl precision=fp32"
"""A file that takes several requests to read."""
TRAIN = f"train {SETTINGS} learning_rate=0.01 checkpoint.interval_steps=2"


def read_losses(run: str) -> list[tuple[int, str, float]]:
    lines = map(json.loads, parse_path(f"{run}/metrics.jsonl").read_text().splitlines())
    losses = [(line["step"], name, line[name]) for line in lines for name in line.keys() & {"train/loss", "eval/loss"}]
    assert losses
    return sorted(losses)


def read_model(folder: str) -> dict[str, str]:
    names = ("model.safetensors", "config.json", "tokenizer.json")
    return {name: hashlib.sha256(parse_path(f"{folder}/{name}").read_bytes()).hexdigest() for name in names}


def read_run(run: str) -> object:
    return read_losses(run), read_model(f"{run}/export")


def read_sweep(sweep: str) -> object:
    ranking = list(csv.DictReader(io.StringIO(parse_path(f"{sweep}/results.csv").read_text())))
    assert [(row["trial"], row["state"]) for row in ranking] == [("1", "finished"), ("0", "finished")]
    return ranking, read_losses(f"{sweep}/trials/0000"), read_run(f"{sweep}/trials/0001")


def read_lines(output: str) -> object:
    lines = [json.loads(line) for line in parse_path(f"{output}.jsonl").read_text().splitlines()]
    assert len(lines) == NUM_WIDE_ROWS
    return lines


def read_evaluation(output: str) -> object:
    folder = parse_path(output)
    files = [file for model in folder.glob("*") if model.is_dir() for file in model.glob("*.jsonl")]
    assert files
    return {file.name: file.read_text() for file in files}


@dataclass(frozen=True)
class Work:
    """A row of the table.

    Attributes:
        command: With `{root}` for the folder or URI that it writes to. Its result is in `{root}/out`.
        moment: Patterns of files that it writes in this order. A lasting fault begins with the last one.
        other_moments: For the faults that need their own, by name.
        skips: The faults that don't apply to it, by name.
    """

    command: str
    read: Callable[[str], object]
    moment: tuple[str, ...]
    other_moments: dict[str, tuple[str, ...]] = field(default_factory=dict)
    needs_ray: bool = False
    skips: tuple[str, ...] = ("lost_input",)


WORKS = {
    "run": Work(
        f"{TRAIN} data=s3://data/in/rows.jsonl max_steps=4 output={{root}}/out",
        read_run,
        moment=("*step-00000004*.safetensors",),
    ),
    "export": Work(
        "export s3://data/in/run --output {root}/out",
        read_model,
        moment=("*out*.safetensors",),
        other_moments={
            "full_disk": ("*/tokenizer_config.json",),  # the weights aren't written by Python
            "second_driver": ("*/out/*/?*",),  # its first file, so the newer driver finds no trace of it
        },
    ),
    "stream": Work(
        f"{TRAIN} data=[s3://data/in/large.jsonl,s3://data/in/small.jsonl.gz] max_steps=7 global_batch_size=14 "
        "data.piece_bytes=512 data.window_bytes=2400 data.cache={root}/cache output={root}/out",
        read_run,
        moment=("*/attempts.jsonl", "*/cache/tokens/?*"),  # the feeder's first piece
        needs_ray=True,
        skips=(),
    ),
    "sweep": Work(
        f"sweep {SETTINGS} data=s3://data/in/rows.jsonl data.eval=s3://data/in/eval.jsonl max_steps=2 "
        "learning_rate=[1e-5,1e-2] max_concurrent_trials=1 output={root}/out",
        read_sweep,
        moment=("*/trials/0001/*step-00000002*.safetensors",),  # the winner's checkpoint
        needs_ray=True,
    ),
    "generate": Work(
        f"generate s3://data/in/base {WIDE_ROWS} max_tokens=4 temperature=0 batch_size=1 output={{root}}/out.jsonl",
        read_lines,
        moment=("*out.jsonl",),
        other_moments={"lost_input": ("*/run.json",), "full_disk": ("*/.out.jsonl.partial",)},
        skips=("second_driver",),
    ),
    "score": Work(
        f"score s3://data/in/reward {WIDE_ROWS} batch_size=1 output={{root}}/out.jsonl",
        read_lines,
        moment=("*out.jsonl",),
        other_moments={"lost_input": ("*/run.json",), "full_disk": ("*/.out.jsonl.partial",)},
        skips=("second_driver",),
    ),
    "evaluate": Work(
        f"evaluate s3://data/in/base {WIDE_ROWS} max_tokens=4 output={{root}}/out",
        read_evaluation,
        moment=("*out/*/*.jsonl*",),
        other_moments={"lost_input": ()},
        skips=("second_driver",),
    ),
}


@dataclass
class Cell:
    """One command on its bad day."""

    work: Work
    moment: tuple[str, ...]
    day: Day
    bucket: Any
    folder: Path
    capsys: pytest.CaptureFixture[str]
    root: str = "s3://data/job"

    @property
    def words(self) -> list[str]:
        return self.work.command.format(root=self.root).split()

    def succeed(self) -> None:
        assert main(self.words) == 0, self.capsys.readouterr().err

    def fail(self, reason: str) -> None:
        code = main(self.words)
        log = self.capsys.readouterr().err
        assert code == 2, log
        assert re.search(f"^error: .*(?:{reason})", log, re.M), log

    def read_result(self) -> object:
        return self.work.read(f"{self.root}/out")

    def has_reached(self) -> bool:
        """Returns whether the server's current request comes at or after the moment."""
        return self.day.reach(self.moment, flask.request.path if flask.request.method == "PUT" else "")


@contextmanager
def inject(fault: Callable[[], str | None]) -> Iterator[list[str]]:
    """Answers requests with the error that `fault` returns, if any. Yields the paths of those that failed."""
    failed = []

    def respond(app: flask.Flask) -> None:
        if code := fault():
            failed.append(flask.request.path)
            with suppress(OSError):  # the client may have given up
                flask.request.get_data()
                if code == DISCONNECT:
                    flask.request.environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
            body = f"<?xml version='1.0'?><Error><Code>{code}</Code><Message>injected</Message></Error>"
            flask.abort(flask.Response(body, STATUSES[code]))

    with flask.request_started.connected_to(respond):
        yield failed


def busy(cell: Cell) -> None:
    """503s on a tenth of requests."""
    draws = random.Random(0)
    with inject(lambda: "SlowDown" if draws.random() < 0.1 else None) as failed:
        cell.succeed()
    assert len(failed) >= 5


def outage(cell: Cell) -> None:
    """Two minutes without a connection, at the worst moment and after every 40 answers."""
    lock = threading.Lock()
    is_down = False
    was_reached = False
    num_answers = 0
    num_outages = 0

    def disconnect() -> str | None:
        nonlocal is_down, was_reached, num_answers, num_outages
        with lock:
            if is_down and cell.day.read_clock_s() >= OUTAGE_S:
                is_down = False
                num_outages += 1
            is_reached = cell.has_reached()
            if not is_down and (num_answers == 40 or is_reached != was_reached):
                cell.day.restart_clock()
                is_down = True
                num_answers = 0
            was_reached = is_reached
            num_answers += not is_down
            return DISCONNECT if is_down else None

    with inject(disconnect):
        cell.succeed()
    assert was_reached
    assert num_outages >= 2


def expired_credentials(cell: Cell) -> None:
    with inject(lambda: "ExpiredToken" if cell.has_reached() else None) as failed:
        cell.fail("ExpiredToken|status 400")
    assert failed
    cell.succeed()


def lost_input(cell: Cell) -> None:
    """The rows' bucket stays busy for longer than raylm waits, but answers the request for a file's start."""

    def refuse() -> str | None:
        is_later_part = re.match("bytes=[1-9]", flask.request.headers.get("Range", ""))
        is_rows = flask.request.path.startswith("/data/in/") and ".jsonl" in flask.request.path
        return "SlowDown" if cell.has_reached() and is_rows and is_later_part else None

    with inject(refuse):
        cell.fail("cannot be read: .*(?:SLOW_DOWN|SERVICE_UNAVAILABLE)")
    cell.succeed()


def cut_upload(cell: Cell) -> None:
    """Half of a file is stored, and the command can't clean up, as if its node were lost."""
    halves: list[tuple[str, bytes]] = []

    def cut() -> str | None:
        if not cell.has_reached():
            return None
        if not halves and flask.request.method == "PUT":
            content = flask.request.get_data()
            halves.append((flask.request.path.removeprefix("/data/"), content[: len(content) // 2]))
        return DISCONNECT

    with inject(cut):
        cell.fail("NETWORK_CONNECTION")
    key, half = halves[0]
    assert half
    cell.bucket.put_object(Key=key, Body=half)
    cell.succeed()


def full_disk(cell: Cell) -> None:
    cell.root = str(cell.folder / "disk")
    Path(cell.root).mkdir()
    cell.day.fill_disk(Path(cell.root), cell.moment)
    cell.fail("No space left on device")
    assert cell.day.has_full_disk
    cell.day.reset()
    cell.succeed()


def second_driver(cell: Cell) -> None:
    """The first driver's requests hang while another machine runs the same command, and arrive afterward."""
    machine = {"HF_HOME": str(cell.folder / "other"), "AWS_ACCESS_KEY_ID": NEWER_KEY}
    environment = {name: value for name, value in os.environ.items() if name != DAY_VARIABLE} | machine
    lock = threading.Lock()
    newer: list[tuple[subprocess.CompletedProcess[str], dict[str, str]]] = []

    def list_results() -> dict[str, str]:
        from moto.s3.models import s3_backends

        (stored,) = (backend["aws"].buckets["data"] for backend in s3_backends.values())
        keys = {name: stored.keys[name] for name in list(stored.keys) if name.startswith("job/out/")}
        return {name: f"{key.etag} {key.last_modified}" for name, key in keys.items() if not name.endswith("/")}

    def hang() -> None:
        is_older = NEWER_KEY not in flask.request.headers.get("Authorization", "")
        if is_older and cell.has_reached():
            with lock:
                if not newer:
                    command = [sys.executable, "-m", "raylm.cli", *cell.words]
                    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
                    newer.append((done, list_results()))

    with inject(hang):
        cell.fail("taken over by a newer job")
    ((done, results),) = newer
    assert done.returncode == 0, done.stderr
    assert list_results().items() >= results.items()


FAULTS = (busy, outage, expired_credentials, lost_input, cut_upload, full_disk, second_driver)


@pytest.fixture(scope="module")
def day_folder(s3_server: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(DAY_VARIABLE, str(tmp_path_factory.mktemp("day")))
        patch.setenv("AWS_ENDPOINT_URL", s3_server)
        patch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
        yield


@pytest.fixture(scope="module")
def own_ray(day_folder: None) -> Iterator[None]:
    """Not the shared cluster, whose workers have neither the bucket's address nor the day's clock."""
    with connect_to_ray(None, num_cpus=4):
        yield


@pytest.fixture(scope="module")
def undisturbed() -> dict[str, object]:
    return {}


@pytest.fixture(scope="module")
def trained_run() -> dict[str, bytes]:
    """The objects of the run to export, since each test gets an empty bucket."""
    return {}


@pytest.fixture
def inputs(work: Work, bucket: Any, trained_run: dict[str, bytes], tiny_model_dir: Path, tmp_path: Path) -> None:
    folder = tmp_path / "in"
    folder.mkdir()
    write_mix(folder, 80)
    (folder / "rows.jsonl").write_text(format_rows(range(16)))
    (folder / "eval.jsonl").write_text(format_rows(range(16, 20)))
    if WIDE_ROWS in work.command:
        rows = (
            {"prompt": f"question {n}", "completion": "yes " * n + "no", "note": "x" * 2**19}
            for n in range(NUM_WIDE_ROWS)
        )
        (folder / "wide.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    if work is WORKS["score"]:
        torch.manual_seed(0)
        model = AutoModelForSequenceClassification.from_pretrained(tiny_model_dir, num_labels=1)
        model.save_pretrained(tmp_path / "reward")
        AutoTokenizer.from_pretrained(tiny_model_dir).save_pretrained(tmp_path / "reward")
        upload(tmp_path / "reward", "s3://data/in/reward")
    upload(folder, "s3://data/in")
    upload(tiny_model_dir, "s3://data/in/base")
    if work is not WORKS["export"]:
        return
    if not trained_run:
        settings = "data=s3://data/in/rows.jsonl max_steps=2 export.enabled=false output=s3://data/in/run"
        assert main(f"{TRAIN} {settings}".split()) == 0
        trained_run |= {file.key: file.get()["Body"].read() for file in bucket.objects.filter(Prefix="in/run/")}
    for key, content in trained_run.items():
        bucket.put_object(Key=key, Body=content)


EVERY_COMMIT = {("run", "outage"), ("run", "cut_upload"), ("export", "busy"), ("generate", "lost_input")}


def list_cells() -> Iterator[object]:
    for (name, work), fault in itertools.product(WORKS.items(), FAULTS):
        suite = pytest.mark.integration if (name, fault.__name__) in EVERY_COMMIT else pytest.mark.slow
        if fault.__name__ not in work.skips:
            yield pytest.param(work, fault, id=f"{name}-{fault.__name__}", marks=suite)


@pytest.mark.usefixtures("day_folder", "inputs")
@pytest.mark.parametrize(("work", "fault"), list(list_cells()))
def test_a_command_ends_as_it_would_undisturbed(
    work: Work,
    fault: Callable[[Cell], None],
    undisturbed: dict[str, object],
    bucket: Any,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    if work.needs_ray:
        request.getfixturevalue("own_ray")
    day = join_day(monkeypatch.setattr)
    day.reset()
    monkeypatch.setenv("HF_HOME", str(tmp_path / "earlier"))
    if work.command not in undisturbed:
        good_day = Cell(work, (), day, bucket, tmp_path, capsys, root=str(tmp_path / "undisturbed"))
        Path(good_day.root).mkdir()
        good_day.succeed()
        undisturbed[work.command] = good_day.read_result()

    monkeypatch.setenv("HF_HOME", str(tmp_path / "home"))  # so that it downloads the model too
    cell = Cell(work, work.other_moments.get(fault.__name__, work.moment), day, bucket, tmp_path, capsys)
    fault(cell)
    assert cell.read_result() == undisturbed[work.command]
