"""Fingerprints the user code and reward models named in a run's settings (runs/fingerprint.py)."""

from pathlib import Path

from raylm.config.base import Mark
from raylm.config.names import read_marked
from raylm.config.train import TrainConfig
from raylm.runs.fingerprint import Code, digest_rewards, fingerprint_content
from raylm.user_code.code_files import find_code_files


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
