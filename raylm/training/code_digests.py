"""The settings of a run that name the user's code or a reward model, and their identities (raylm/identity.py)."""

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from raylm.addresses import hide_arguments
from raylm.code_files import find_code_files
from raylm.config.rollout import RewardSection
from raylm.config.tree import TrainConfig
from raylm.identity import Code, Model, identify


def digest_code(config: TrainConfig) -> dict[str, str]:
    """Returns a digest for each setting that names code or a reward model. It does not depend on the folder of the
    files, so they may move."""
    digests = {setting: identify(Code(names)) for setting, names in _names_by_setting(config).items()}
    if config.rollout and config.rollout.rewards:
        digests["rollout.rewards"] = digest_rewards(config.rollout.rewards)
    return digests


def digest_rewards(sources: Sequence[RewardSection], weights: Literal["all", "sample"] = "sample") -> str:
    """Returns a digest of the code of reward functions and the content of reward models. weights: see `Model`."""
    functions = [source.path for source in sources if source.is_function]
    code = identify(Code(functions)) if functions else ""
    models = [identify(Model(source.path, source.revision, weights)) for source in sources if not source.is_function]
    return identify(Code([code, *models])) if models else code


def list_code_files(config: TrainConfig) -> list[Path]:
    """Returns the files that the settings of a run name by their path. Ray sends modules with a job's folder."""
    names = [name for names in _names_by_setting(config).values() for name in names]
    return [file for name in names if Path(name).is_absolute() for file in find_code_files(name)]


def _names_by_setting(config: TrainConfig) -> dict[str, list[str]]:
    """Returns the functions, classes and addresses in each setting that has some, or the words of a command."""
    names = {
        "training.callbacks": list(config.training.callbacks),
        "objective.function": [config.objective.function or ""],
    }
    if rollout := config.rollout:
        environment = rollout.environment or ()
        names["rollout.rewards"] = [source.path for source in rollout.rewards if source.is_function]
        names["rollout.environment"] = [environment] if isinstance(environment, str) else list(environment)
        names["rollout.environment"].append(rollout.action_field or "")
        names["rollout.agent"] = [rollout.agent or ""]
        if rollout.is_command:
            names["rollout.agent"] = shlex.split(hide_arguments(shlex.join(rollout.command)))
    return {setting: values for setting, values in names.items() if any(values)}
