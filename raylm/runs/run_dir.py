"""Creates, locks and overwrites the run directory, which holds all of a run's files.

A `.raylm-run` file marks the directory, because other programs also write files like `config.yaml`. raylm only deletes
its own files, and only in marked folders. The training process locks the marker.

Startup has two stages so that a failed check changes nothing: `open_run_dir` locks the directory, and `begin_run`
replaces the earlier run once all checks pass. In between, files go to the `raylm-start` folder.
"""

import fnmatch
import hashlib
import json
import re
import secrets
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import asdict, dataclass, replace
from pathlib import Path, PurePath
from typing import Any

from raylm.cluster.ray_jobs import check_shared_folder, exclude_from_uploads, make_job_paths_relative
from raylm.config.base import Mark
from raylm.config.data import EvalSourceConfig, SourceConfig
from raylm.config.load import RUN_MARKER, load_config, to_yaml
from raylm.config.names import list_marked
from raylm.config.train import TrainConfig
from raylm.data.snapshots.folders import SNAPSHOTS_FOLDER, SnapshotFolder, find_digest
from raylm.errors import RunDirError
from raylm.models.files.download import MODEL_CONFIGS
from raylm.models.files.folder import derive_model_name, list_model_files
from raylm.runs.attempts import ATTEMPTS_FILE, read_attempts
from raylm.runs.checkpoints.layout import list_checkpoint_folders
from raylm.runs.control import STOP_FILE
from raylm.runs.events import EVENTS_FILE
from raylm.runs.metrics import METRICS_FILE
from raylm.runs.ownership import cancel_uploads
from raylm.runs.parents import PARENT_FOLDERS, use_links, use_originals
from raylm.runs.settings import add_defaults
from raylm.storage.cache import CACHE_FOLDER
from raylm.storage.files import get_user_cache, write_atomically
from raylm.storage.filesystem import format_path, get_scheme, join_url, make_comparable
from raylm.storage.locks import is_locked, lock_file
from raylm.storage.paths import AnyPath, delete_path, to_location, write_file
from raylm.storage.remote_path import RemotePath
from raylm.storage.urls import hide_secrets
from raylm.stored.changes import FORMAT
from raylm.stored.edits import find_key

CONFIG_FILE = "config.yaml"
SUMMARY_FILE = "data.json"
EVAL_SUMMARY_FILE = "data-eval.json"
"""Files with row counts for the training and validation sets."""
HELD_OUT_FILE = "held-out.jsonl"
"""File with the rows held out by `data.eval_ratio`, for `raylm evaluate`."""
FAILURE_FILE = "failure.txt"
ALIVE_FILE = "alive.txt"
REJECTED_FILE = "rejected.jsonl"
REJECTED_EVAL_FILE = "rejected-eval.jsonl"
PIECES_FILE = "pieces.json"
"""File with the pieces of the training data (training/resume/fingerprint.py)."""
COUNTS_FILE = "counts.json"
"""File with each window's number of examples, so that a resumed run needn't read them all again."""
TRACES_FOLDER = "profiler-traces"
MARKER = RUN_MARKER
_MAX_WORD_LENGTH = 40
_GENERIC_STEMS = ("train", "data", "dataset")
_DELETING = ".raylm-deleting"
"""File that exists while a run is deleted. After a kill, the next start deletes the rest."""


class _Path:
    """A file or folder in the run directory."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, run: "RunDir", _: type) -> Path:
        return run.path / self.name


@dataclass(frozen=True, slots=True)
class RunDir:
    """Paths in a run directory."""

    path: Path
    token: str = ""
    """A new random string for each process that opens the run directory."""
    uri: str | None = None
    """The run's URI if it's in object storage. `path` is then each node's working copy (runs/storage.py)."""

    @property
    def store(self) -> AnyPath:
        """Where the run is kept: its URI, or else its folder."""
        return RemotePath.from_url(self.uri) if self.uri else self.path

    @property
    def checkpoints(self) -> AnyPath:
        """Folder of checkpoints."""
        return self.store / _CHECKPOINTS

    def read_saved_step(self) -> int | None:
        """Returns the step of the last checkpoint that was written, or None."""
        return int(self.saved_step.read_text()) if self.saved_step.is_file() else None

    start = _Path("raylm-start")
    """Folder for the events and rejected rows of a run that has not begun."""
    export = _Path("export")
    """Folder of the exported model."""
    adapter = _Path("adapter")
    """Folder of the exported LoRA adapter."""
    reference = _Path("reference")
    """Folder with log-probabilities of the reference model."""
    saved_step = _Path("saved_step.txt")
    """File with the step of the last checkpoint that was written. It stays if the user deletes the checkpoints."""
    rows = _Path("rows")
    """Folder with the rows of each step and their losses (runs/row_log.py)."""
    windows = _Path("windows")
    """Folder with the counts, rejected rows and digests of the windows that were read during training."""
    rollouts = _Path("rollouts")
    """Folder with the rollouts of online training, one file per step (rollouts/records.py)."""
    evaluation = _Path("raylm-evaluation.json")
    """File with the verdicts and a few answers from `raylm evaluate` (reports/run_evaluation.py)."""
    ray = _Path("ray")
    """Folder with the files of Ray Train."""
    failure = _Path(FAILURE_FILE)
    """File with the error that ended the run."""
    ranks = _Path("ranks")
    """Folder with the empty files that say how far the latest attempt has come."""

    @property
    def stepped(self) -> Path:
        """Empty file that exists once the latest attempt has completed a step."""
        return self.ranks / "stepped"

    @property
    def attempt_marker(self) -> Path:
        """Empty file that proves to workers on other nodes that they see this run directory, and not an older folder
        with the same path."""
        return self.ranks / f"attempt-{self.token}"

    @property
    def scratch(self) -> Path:
        """Folder for copies of rows that aren't cached. It exists only while the run is training."""
        return self.path / "copied-rows"

    @property
    def snapshots(self) -> SnapshotFolder:
        """Folder with the snapshots of Python objects (training/snapshots.py) and small files (kept_rows.py)."""
        return SnapshotFolder(self.store / SNAPSHOTS_FOLDER)

    def find_snapshots(self, config: TrainConfig) -> TrainConfig:
        """Returns the stored settings with the current paths to the run's dataset snapshots and its parent's links."""

        def locate(source: SourceConfig) -> SourceConfig:
            if not find_digest(source.path):
                return source
            path = self.snapshots.locate(source.path).resolve()
            return source.replace({"path": to_location(path)}) if path.is_dir() else source

        config = use_links(config, self.path)
        sources = {f"data.{name}": tuple(map(locate, getattr(config.data, name))) for name in ("train", "eval")}
        return config.replace(sources)

    def read_settings(self) -> TrainConfig:
        """Returns every value that the latest attempt used, or config.yaml's settings if there's no attempt yet.

        Raises:
            ConfigError: The settings are missing or invalid.
            RunDirError: The run is damaged, or in an unsupported format.
        """
        if attempts := read_attempts(self.store):
            return self.find_snapshots(attempts[-1].load_config())
        return self.find_snapshots(load_config(TrainConfig, self.path / CONFIG_FILE, is_stored=True))

    def read_evaluation_settings(self) -> TrainConfig:
        """Like `read_settings`, with any held-out rows as `data.eval`."""
        config = self.read_settings()
        held_out = self.store / HELD_OUT_FILE
        if config.data.eval or not held_out.is_file():
            return config
        formats = {source.format for source in config.data.train}
        keeps_format = config.objective.is_online and len(formats) == 1  # prompts are saved in their own layout
        source = EvalSourceConfig(path=to_location(held_out), format=formats.pop() if keeps_format else "auto")
        if config.objective.is_online:  # it never uses images, but keeps their columns for the rewards
            source = source.replace({"columns": {"images": ()}})
        return config.replace({"data.eval": (source,), "data.encoding": None})  # that file is UTF-8

    placement_group = _Path("placement_group")
    """File with the id of the workers' placement group, if raylm must remove the group itself."""
    stuck = _Path("stuck.txt")
    """File that names the stuck rank."""
    alive = _Path(ALIVE_FILE)
    """File with the Unix time at which a run in object storage was last known to be running, or 0."""


_MODEL_FOLDERS = ("export", "adapter")
_CHECKPOINTS = "checkpoints"
_RESULTS = (*_MODEL_FOLDERS, _CHECKPOINTS, METRICS_FILE)
"""Results of a run. A run without them took no step, so a new run may replace it without `run.overwrite`."""
_NAMES = (
    _CHECKPOINTS,
    *(value.name for value in vars(RunDir).values() if isinstance(value, _Path)),
    *PARENT_FOLDERS.values(),
    ATTEMPTS_FILE,
    CONFIG_FILE,
    COUNTS_FILE,
    EVAL_SUMMARY_FILE,
    EVENTS_FILE,
    HELD_OUT_FILE,
    METRICS_FILE,
    PIECES_FILE,
    REJECTED_EVAL_FILE,
    REJECTED_FILE,
    SNAPSHOTS_FOLDER,
    SUMMARY_FILE,
    TRACES_FOLDER,
    "hosts",
    "mlflow-artifacts",
    "mlflow.db",
    "report.html",
    "stop",
    "tensorboard",
    "tracking",
    "wandb",
)
"""All files and folders that raylm writes into a run directory. Others belong to the user and are never deleted."""
_NEEDED_BY_START = ("ranks", "raylm-start", SNAPSHOTS_FOLDER)
_WEIGHTS = (*_MODEL_FOLDERS, *PARENT_FOLDERS.values(), _CHECKPOINTS)
_NOT_HISTORY = (*_NEEDED_BY_START, *_WEIGHTS, "ray", "placement_group", STOP_FILE, TRACES_FOLDER)
HISTORY_NAMES = tuple(name for name in _NAMES if name not in _NOT_HISTORY)
"""The small files and folders that record what a run has done."""


def delete_run(path: AnyPath, *, keep: Iterable[str] = ()) -> None:
    """Deletes everything raylm wrote to a run directory. The user's files are kept, even next to exported models and
    checkpoints.

    Args:
        keep: Additional file names to keep.
    """
    (path / _DELETING).write_bytes(b"")
    present = {entry.name for entry in path.glob("*")}
    for name in _NAMES:
        if name in keep:
            continue
        if name in present:
            _delete_entry(path / name)
        _delete(path / partial for partial in fnmatch.filter(present, f".{name}.*[0-9]"))  # left by a killed process
    delete_path(path / _DELETING)


def clear_working_copy(run: RunDir) -> None:
    """Deletes raylm's files in the local folder, except for what the starting attempt needs."""
    delete_run(run.path, keep=_NEEDED_BY_START)


def delete_model(folder: AnyPath) -> None:
    """Deletes an exported model or adapter. Its configuration goes first, so the rest can't be loaded."""
    cancel_uploads(folder)
    _delete(sorted(list_model_files(folder), key=lambda path: path.name not in MODEL_CONFIGS))


def _delete_entry(entry: AnyPath) -> None:
    if entry.name == _CHECKPOINTS:
        _delete([*list_checkpoint_folders(entry), *entry.glob(".step-*")])
    elif entry.name in _MODEL_FOLDERS and entry.is_dir():
        delete_model(entry)
    elif entry.name == SNAPSHOTS_FOLDER:
        SnapshotFolder(entry).delete_snapshots()
    else:
        delete_path(entry)
    if entry.is_dir() and not entry.is_symlink() and not any(entry.glob("*")):  # a link can lead to a larger disk
        delete_path(entry)


def _delete(paths: Iterable[AnyPath]) -> None:
    for path in paths:
        delete_path(path)


def name_output(config: TrainConfig) -> str:
    """Returns `output`, or for `auto` a relative path named after the model and the first dataset."""
    if config.run.output != "auto":
        return config.run.output
    source = config.data.train[0]
    words = [derive_model_name(config.model.path)]
    if source.stem in _GENERIC_STEMS:
        words.append(PurePath(format_path(source.path)).parent.name)
    if not source.path.startswith("<"):  # the placeholder for a Python object
        words.append(source.stem)
    text = " ".join(word[:_MAX_WORD_LENGTH] for word in words)
    name = "-".join(re.findall(r"[\w.]+", text.lower())).strip(".") or "run"
    return name if config.run.storage_path else f"runs/{name}"


def is_unused(run: RunDir) -> bool:
    """Returns whether a folder is missing, empty, or left over from a start that failed before its first step."""
    if run.store.is_file() or is_locked(run.path / MARKER):
        return False
    names = {entry.name for entry in run.store.glob("*")}
    return not names or (MARKER in names and names.isdisjoint(_RESULTS))


def locate_run(config: TrainConfig) -> RunDir:
    """Returns the run directory, with an absolute path. It needn't exist.

    Raises:
        RunDirError: `output` is outside the bucket's `run.storage_path`. Or it's relative, in a Ray job without
            `run.storage_path`, because the working directory of a job is temporary.
    """
    output = name_output(config)
    path = Path(output).expanduser()
    storage = config.run.storage_path
    if storage and get_scheme(storage):
        base = locate_working_copies(storage)
        path = base / path
        if not path.is_relative_to(base):
            problem = f"{config.run.output} is not relative to {format_path(storage)}."
            raise RunDirError("output", problem, "Set output to a name, such as run-1.")
        return RunDir(path, uri=join_url(storage, path.relative_to(base).as_posix()))
    if path.is_absolute():
        return RunDir(path)
    if storage:
        base = Path(storage).expanduser()
        if not base.is_absolute():
            raise RunDirError("run.storage_path", f"{storage} is not absolute.", "Use an absolute path.")
        return RunDir(base / path)
    check_shared_folder(output, "Use an absolute path, or set storage_path.")
    return RunDir(Path.cwd() / path)


def locate_working_copies(storage: str) -> Path:
    """Returns the driver's folder for working copies of the runs below a URI. Each host has its own, because in a
    shared cache, a dead host's lock would block the job that takes over."""
    return get_user_cache("runs") / hashlib.sha256(f"{socket.gethostname()} {storage}".encode()).hexdigest()[:8]


def check_run_dir(config: TrainConfig) -> RunDir:
    """Checks that a run may use its run directory, and returns it. Changes no files.

    Raises:
        RunDirError: The folder was not created by raylm, has results of another run, or has a file that this run reads
            and would delete.
    """
    run = locate_run(config)
    path = run.store
    if path.is_file():
        raise RunDirError(str(path), "is a file.", "Choose another output.")
    names = {entry.name for entry in path.glob("*") if not entry.name.startswith(CACHE_FOLDER)}
    if not names:
        return run
    if MARKER not in names:
        raise RunDirError(
            str(path),
            "is not empty and not a raylm run directory.",
            "Choose another output.",
        )
    if _DELETING in names:
        return run
    if config.training.resume:
        check_run_format(path)
        return run
    if not config.run.overwrite and names.intersection(_RESULTS):
        raise RunDirError(
            str(path),
            "contains another run.",
            "Choose another output, continue it with resume=auto, or replace it with overwrite=true.",
        )
    _check_inputs(config, path)
    return run


def check_run_format(run_dir: AnyPath) -> None:
    """Raises FormatError if this release can't read the run."""
    read_attempts(run_dir)  # which checks the format of each


def _check_inputs(config: TrainConfig, run_dir: AnyPath) -> None:
    """Raises RunDirError if the start of the run would delete its base model, adapter or data."""
    sources = [*config.data.train, *config.data.eval]
    inputs: list[str | None] = [config.model.path, config.data.template]
    inputs += [source.path for source in sources]
    inputs.append(config.lora.adapter)
    root = make_comparable(str(run_dir))
    for name in filter(None, inputs):
        path = make_comparable(name)
        if path.is_relative_to(root):
            first = next(iter(path.relative_to(root).parts), "rollouts")
            if first != SNAPSHOTS_FOLDER and fnmatch.filter(_NAMES, first):  # `begin_run` keeps the ones that it reads
                raise RunDirError(
                    str(run_dir),
                    f"contains {format_path(name)}, which this run reads and would delete.",
                    "Choose another output, or move the file.",
                )


def describe_existing_result(run: RunDir) -> str | None:
    """Describes evidence that a run once had a checkpoint, such as an exported model, or returns None."""
    results = {"export/config.json": "an exported model", "adapter/adapter_config.json": "an exported adapter"}
    if run.saved_step.is_file():
        results[run.saved_step.name] = f"trained to at least step {run.saved_step.read_text()}"
    return next((text for name, text in results.items() if (run.store / name).is_file()), None)


@contextmanager
def open_run_dir(config: TrainConfig, *, wait_s: float = 0.0) -> Iterator[RunDir]:
    """Creates or reopens the run directory and locks it until the block ends. An earlier run stays as it is.

    Args:
        wait_s: Seconds to wait for another process that holds the lock.

    Raises:
        RunDirError: The directory cannot be written, is in use, or fails `check_run_dir`.
    """
    run = replace(check_run_dir(config), token=secrets.token_hex(8))
    with lock_file(run.path / MARKER, wait_s=wait_s) as lock:
        check_run_dir(config)  # again, because another process may have used it before the lock
        exclude_from_uploads(run.path)
        store = run.store
        if not (store / MARKER).is_file():
            (store / MARKER).write_bytes(b"")
        if (store / _DELETING).is_file():
            delete_run(store, keep=[SNAPSHOTS_FOLDER])
        _delete([run.start, *run.ranks.glob("attempt-*")])
        run.start.mkdir()
        run.ranks.mkdir(exist_ok=True)
        run.attempt_marker.touch()
        try:
            yield run
        finally:
            delete_path(run.attempt_marker)
            lock.truncate(0)


def begin_run(config: TrainConfig, run: RunDir) -> None:
    """Deletes the earlier run, unless this one resumes it, and removes an old request to stop. Writes config.yaml.
    Called after all checks."""
    if not config.training.resume:
        for place in {run.store, run.path}:
            delete_run(place, keep=_NEEDED_BY_START)
    if not read_attempts(run.path):  # no earlier attempt needs a snapshot
        _delete_unread_snapshots(config, run)
    run.snapshots.delete_kept_rows()  # each attempt keeps its own
    outdated = [run.path / name for name in (STOP_FILE, REJECTED_FILE)]  # each attempt lists these rows
    for file in (run.failure, run.stuck, run.stepped, *outdated):
        file.unlink(missing_ok=True)
    for file in run.start.iterdir():
        with (run.path / file.name).open("ab" if file.name == EVENTS_FILE else "wb") as target:
            target.write(file.read_bytes())
    _delete([run.start])
    write_atomically(run.path / CONFIG_FILE, to_yaml(dump_stored_settings(config)))


def _delete_unread_snapshots(config: TrainConfig, run: RunDir) -> None:
    """Deletes the snapshots of objects that this run does not read. Keeps all if it reads their folder or a pattern."""
    paths = [source.path for source in (*config.data.train, *config.data.eval)]
    folder = str(make_comparable(str(run.snapshots.path)))
    if not any(str(make_comparable(path)).startswith(folder) for path in paths if not find_digest(path)):
        run.snapshots.delete_snapshots(unless_named_in=" ".join(paths))


def dump_used_settings(config: TrainConfig) -> dict[str, Any]:
    """Returns `Attempt.settings`."""
    return add_defaults(dump_stored_settings(config), config)


def record_locations(run: RunDir, config: TrainConfig) -> None:
    """Records where a finished run's inputs are now, if they've moved. The caller has checked their content."""
    *earlier, last = read_attempts(run.store)
    settings = deepcopy(last.settings)
    current = dump_stored_settings(config)
    for key in list_marked(TrainConfig, Mark.MODEL | Mark.PATH | Mark.YAML | Mark.DATASET):
        for (old, name), (new, _) in zip(find_key(settings, key), find_key(current, key), strict=False):
            if "/" in str(old[name]) and "/" in str(new[name]):  # not a preset or `auto`
                old[name] = new[name]
    if settings != last.settings:
        attempts = [*earlier, replace(last, settings=settings, format=FORMAT)]
        for place in {run.store, run.path}:
            write_file(place / ATTEMPTS_FILE, "".join(f"{json.dumps(asdict(one))}\n" for one in attempts).encode())


def dump_stored_settings(config: TrainConfig) -> dict[str, Any]:
    """Returns config.yaml's settings, without secrets, the job's temporary folder or one-off switches. If the switches
    were kept, training from the run's config.yaml would overwrite its results."""
    config = use_originals(config, Path(config.run.output))
    settings: dict[str, Any] = make_job_paths_relative(hide_secrets(config.model_dump(mode="json")))
    if config.run.storage_path and get_scheme(config.run.storage_path):  # the working copy's path varies by machine
        settings["run"]["output"] = config.run.output.removeprefix(f"{locate_working_copies(config.run.storage_path)}/")
    settings["run"]["overwrite"] = False
    settings["training"]["resume"] = None
    return settings
