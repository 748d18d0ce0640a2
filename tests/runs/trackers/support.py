"""Writes the metrics of runs without training, for tests of trackers."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.runs.opening import begin_run, open_run_dir
from raylm.runs.run_dir import RunDir
from raylm.training.supervisor import RunSupervisor
from tests.support.history import write_metrics
from tests.support.waiting import wait_until

SECRET = "0123456789abcdef0123planted-secret-4567abc"


def make_run(run_dir: Path, *overrides: str) -> TrainConfig:
    base = {
        "training.method": "full",
        "model": {"path": "some/model"},
        "data": {"train": "d.json"},
        "run": {"output": str(run_dir)},
    }
    config = load_config(TrainConfig, base, overrides)
    with open_run_dir(config) as run:
        begin_run(config, run)
        return config


def take_steps(run_dir: Path, start: int, end: int, *, evaluate_at: int = 0) -> None:
    RunSupervisor(RunDir(run_dir)).begin_group(start, attempt=0)
    for step in range(start + 1, end + 1):
        write_metrics(run_dir, step, {"train/loss": 1 / step, "train/tokens": 100 * step})
        if step == evaluate_at:
            write_metrics(run_dir, step, {"eval/loss": 2 / step})


def recorded(run_dir: Path, tracker: str) -> dict[str, Any]:
    return dict(json.loads((run_dir / "tracking" / f"{tracker}.json").read_text()))


def wait_for(condition: Callable[[], Any]) -> None:
    """Waits for a condition that raises an error as long as a file, a key or a server does not exist."""

    def is_true() -> bool:
        with suppress(OSError, KeyError):
            return bool(condition())
        return False

    wait_until(is_true, "the tracker has the expected state", interval_s=0.02)


def start_mlflow_server(folder: Path, port: int) -> subprocess.Popen[bytes]:
    database = ["--backend-store-uri", f"sqlite:///{folder / 'server.db'}"]
    command = [sys.executable, "-m", "mlflow", "server", *database, "--port", str(port), "--workers", "1"]
    server = subprocess.Popen(
        command,
        cwd=folder,
        env={**os.environ, "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false"},
        stdout=(folder / "server.log").open("ab"),
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )

    def is_listening() -> bool:
        assert server.poll() is None, (folder / "server.log").read_text()
        with socket.create_connection(("127.0.0.1", port), timeout=1):
            return True

    wait_for(is_listening)
    return server


def kill_server(server: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(server.pid, signal.SIGKILL)
    server.wait()


def wandb_records(run_dir: Path) -> list[Any]:
    """Returns the records of all sessions of a run. W&B's service may write the last ones after the session was
    closed."""
    found: list[list[Any]] = []

    def are_complete() -> bool:
        found[:] = map(_records_of, sorted((run_dir / "wandb").glob("offline-run-*/run-*.wandb")))
        return all(records and records[-1].WhichOneof("record_type") == "exit" for records in found)

    wait_for(are_complete)
    return [record for records in found for record in records]


def _records_of(path: Path) -> list[Any]:
    """Returns the complete records of a W&B log. As in LevelDB, it consists of blocks of 32 KiB, and each record has a
    header of 7 bytes."""
    from wandb.proto import wandb_internal_pb2 as protocol

    records = []
    log = path.read_bytes()
    place = 7
    whole = b""
    while place + 7 <= len(log):
        if 32768 - place % 32768 < 7:
            place += 32768 - place % 32768
            continue
        length = int.from_bytes(log[place + 4 : place + 6], "little")
        kind = log[place + 6]
        if place + 7 + length > len(log):
            break
        whole = (b"" if kind in (1, 2) else whole) + log[place + 7 : place + 7 + length]
        place += 7 + length
        if kind in (1, 4):
            record = protocol.Record()
            record.ParseFromString(whole)
            records.append(record)
    return records
