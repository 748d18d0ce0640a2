"""The fingerprint of a run: a digest of each input, keyed by the setting that names it.

Each attempt stores the fingerprint, so inputs may move but not change (`Attempt.compare`). The user's code and reward
models may change, and have their own digests (`digest_code`). A list of the data's pieces lets a failed resume say
which rows changed.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import zip_longest
from pathlib import Path

from raylm.config.base import Mark
from raylm.config.names import read_marked
from raylm.config.train import TrainConfig
from raylm.data.streaming.window_reader import WindowedDataset
from raylm.errors import StorageError
from raylm.models.files.generation_config import GENERATION_FILE
from raylm.models.files.opened import open_model
from raylm.runs.fingerprint import (
    Code,
    Model,
    digest_rewards,
    fingerprint_adapter,
    fingerprint_content,
    fingerprint_engine_files,
    fingerprint_export_inputs,
)
from raylm.runs.run_dir import PIECES_FILE, RunDir
from raylm.storage.files import write_atomically
from raylm.storage.paths import AnyPath
from raylm.stored.reader import Stored
from raylm.user_code.code_files import find_code_files
from raylm.utils.keys import compute_key


@dataclass(frozen=True, slots=True)
class _PieceList:
    piece_bytes: int
    pieces: list[list[str]]


_PIECES = Stored("pieces", _PieceList)


def fingerprint_inputs(config: TrainConfig) -> dict[str, str]:
    """Returns the digests of all inputs except the data, which takes longer to read."""
    fingerprint = fingerprint_export_inputs(config, with_weights=True)
    objective = config.objective
    if adapter := fingerprint_adapter(config.lora.adapter):
        fingerprint["lora.adapter"] = adapter
    if objective.teacher:
        teacher = Model(objective.teacher, objective.teacher_revision, "sample")
        fingerprint["objective.teacher"] = fingerprint_content(teacher)
    if config.rollout and objective.is_online:
        generation = open_model(config.model.path, config.model.revision).read_json(GENERATION_FILE)
        # Rollouts ignore the file's sampling settings, and only agents' requests get its length limit.
        max_tokens = generation.get("max_new_tokens") if config.rollout.is_multi_turn else None
        fingerprint[f"model.path ({GENERATION_FILE})"] = compute_key(generation.get("eos_token_id"), max_tokens)
        for key, digest in fingerprint_engine_files(config.rollout.engine).items():
            fingerprint[f"rollout.engine.{key.removesuffix('.0')}"] = digest
    return fingerprint


def digest_code(config: TrainConfig) -> dict[str, str]:
    """Returns a digest for each setting that names code or a reward model. Moving the files doesn't change it."""
    digests = {setting: fingerprint_content(Code(names)) for setting, names in read_marked(config, Mark.CODE).items()}
    if config.rollout and config.rollout.rewards:
        digests["rollout.rewards"] = digest_rewards(config.rollout.rewards)
    return digests


def list_code_files(config: TrainConfig) -> list[Path]:
    """Returns the code files that the settings name by path. Ray ships modules with the job's folder."""
    names = [name for names in read_marked(config, Mark.CODE).values() for name in names]
    return [file for name in names if Path(name).is_absolute() for file in find_code_files(name)]


def write_piece_list(run: RunDir, dataset: WindowedDataset) -> None:
    """Writes the position and the digest of each piece of the training data."""
    content = _PieceList(dataset.base.config.max_piece_bytes, _describe_pieces(dataset))
    write_atomically(run.path / PIECES_FILE, json.dumps(asdict(content)))


def describe_changed_piece(earlier_run: AnyPath, dataset: WindowedDataset) -> str:
    """Describes the first data piece that differs from an earlier run. Empty if nothing differs or there's no list to
    compare with.

    Args:
        earlier_run: The earlier run's directory or URI.
    """
    with suppress(OSError, ValueError, StorageError):
        content = _PIECES.read(earlier_run / PIECES_FILE)
        if content.piece_bytes == dataset.base.config.max_piece_bytes:
            return _describe_first_difference(content.pieces, _describe_pieces(dataset))
    return ""


def _describe_first_difference(earlier: list[list[str]], current: list[list[str]]) -> str:
    for before, now in zip_longest(earlier, current):
        if now is None:
            return f"Rows {before[0]} are missing."
        if before is None:
            return f"Rows {now[0]} are new."
        if before[1] != now[1]:
            is_same_file = Path(before[0].rpartition(":")[0]).name == Path(now[0].rpartition(":")[0]).name
            if is_same_file:
                return f"The first change is in {now[0]}."
            return f"Rows {now[0]} replaced {before[0]}."
    return ""


def _describe_pieces(dataset: WindowedDataset) -> list[list[str]]:
    """Returns the position and the digest of each piece."""
    files = dataset.base.files
    return [[piece.describe(files[piece.file].path), piece.digest] for piece in dataset.pieces]
