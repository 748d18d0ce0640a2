"""Where a run's directory is, and which files it holds. See opening.py for how it begins."""

import hashlib
import re
import socket
from dataclasses import dataclass
from pathlib import Path, PurePath

from raylm.cluster.ray_jobs import check_shared_folder
from raylm.config.data import EvalSourceConfig, SourceConfig
from raylm.config.load import RUN_MARKER, load_config
from raylm.config.train import TrainConfig
from raylm.data.snapshots.folders import SNAPSHOTS_FOLDER, SnapshotFolder, find_digest
from raylm.errors import RunDirError
from raylm.models.files.folder import derive_model_name
from raylm.runs.attempts import ATTEMPTS_FILE, read_attempts
from raylm.runs.control import STOP_FILE
from raylm.runs.events import EVENTS_FILE
from raylm.runs.metrics import METRICS_FILE
from raylm.runs.parents import PARENT_FOLDERS, use_links
from raylm.storage.files import get_user_cache
from raylm.storage.filesystem import format_path, join_url
from raylm.storage.paths import AnyPath, to_location
from raylm.storage.remote_path import RemotePath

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
OTHER_TOOLS_FILE = "other-tools"
"""Exists once a later window has a row that doesn't offer `Attempt.tools`."""
TRACES_FOLDER = "profiler-traces"
MARKER = RUN_MARKER
_MAX_WORD_LENGTH = 40
_GENERIC_STEMS = ("train", "data", "dataset")
DELETING_FILE = ".raylm-deleting"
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
        return self.store / CHECKPOINTS_FOLDER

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


MODEL_FOLDERS = ("export", "adapter")
CHECKPOINTS_FOLDER = "checkpoints"
RESULTS = (*MODEL_FOLDERS, CHECKPOINTS_FOLDER, METRICS_FILE)
"""Results of a run. A run without them took no step, so a new run may replace it without `run.overwrite`."""
OWN_NAMES = (
    CHECKPOINTS_FOLDER,
    *(value.name for value in vars(RunDir).values() if isinstance(value, _Path)),
    *PARENT_FOLDERS.values(),
    ATTEMPTS_FILE,
    CONFIG_FILE,
    COUNTS_FILE,
    EVAL_SUMMARY_FILE,
    EVENTS_FILE,
    HELD_OUT_FILE,
    METRICS_FILE,
    OTHER_TOOLS_FILE,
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
NEEDED_BY_START = ("ranks", "raylm-start", SNAPSHOTS_FOLDER)
_WEIGHTS = (*MODEL_FOLDERS, *PARENT_FOLDERS.values(), CHECKPOINTS_FOLDER)
_NOT_HISTORY = (*NEEDED_BY_START, *_WEIGHTS, "ray", "placement_group", STOP_FILE, TRACES_FOLDER)
HISTORY_NAMES = tuple(name for name in OWN_NAMES if name not in _NOT_HISTORY)
"""The small files and folders that record what a run has done."""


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


def locate_run(config: TrainConfig) -> RunDir:
    """Returns the run directory, with an absolute path. It needn't exist.

    Raises:
        RunDirError: `output` is outside the bucket's `run.storage_path`. Or it's relative, in a Ray job without
            `run.storage_path`, because the working directory of a job is temporary.
    """
    output = name_output(config)
    path = Path(output).expanduser()
    if storage := config.run.storage_uri:
        base = locate_working_copies(storage)
        path = base / path
        if not path.is_relative_to(base):
            problem = f"{config.run.output} is not relative to {format_path(storage)}."
            raise RunDirError("output", problem, "Set output to a name, such as run-1.")
        return RunDir(path, uri=join_url(storage, path.relative_to(base).as_posix()))
    if path.is_absolute():
        return RunDir(path)
    if storage := config.run.storage_path:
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
