"""Finds the user's code that a run executes, and computes digests of it. Runs none of this code.

The code of a setting is the file that it names, and the user's files that this one imports, directly or not. Imports
are read from the syntax tree. So a change of a data file, or of a module that is imported by a computed name, is not
noticed.
"""

import ast
import hashlib
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from raylm.addresses import hide_arguments, hide_secrets
from raylm.config.rollout import RewardSection
from raylm.config.tree import TrainConfig
from raylm.models.folder import exported_model, model_content
from raylm.training.user_code import is_user_file

_SCRIPTS = (".py", ".sh", ".js", ".mjs", ".ts", ".rb")
"""Endings of the arguments of a command that are code. Other files can be its output, which changes in every run."""


def digest_code(config: TrainConfig) -> dict[str, str]:
    """Returns a digest for each setting that names code or a reward model. It does not depend on the folder of the
    files, so they may move."""
    digests = {setting: _digest(names) for setting, names in _names_by_setting(config).items()}
    if config.rollout and config.rollout.rewards:
        digests["rollout.rewards"] = digest_rewards(config.rollout.rewards)
    return digests


def digest_rewards(sources: Sequence[RewardSection]) -> str:
    """Returns a digest of the code of reward functions and the content of reward models."""
    functions = [source.path for source in sources if source.is_function]
    code = _digest(functions) if functions else ""
    models = [
        model_content(exported_model(source.path), source.revision) for source in sources if not source.is_function
    ]
    return _digest([code, *models]) if models else code


def list_code_files(config: TrainConfig) -> list[Path]:
    """Returns the files that the settings of a run name by their path. Ray sends modules with a job's folder."""
    names = [name for names in _names_by_setting(config).values() for name in names]
    return [file for name in names if Path(name).is_absolute() for file in _find_files(name)]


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


def _digest(names: Sequence[str]) -> str:
    """Returns a digest of some texts, and of the files that they name, without their folders."""
    digest = hashlib.sha256()
    for name in names:
        files = _find_files(name)
        digest.update(b"".join(file.read_bytes() for file in files))
        digest.update(str(Path(name).name if files else hide_secrets(name)).encode() + b"\0")
    return digest.hexdigest()[:16]


def _find_files(name: str) -> list[Path]:
    """Returns the files of `file.py:name`, `package.module:name`, a script or a module. Empty for other names."""
    location = name.rpartition(":")[0] or name
    if location.endswith(_SCRIPTS):
        first = Path(location)
        folders = [first.parent, *_search_folders()]
    else:
        folders = _search_folders()
        is_module = all(part.isidentifier() for part in location.split("."))
        stems = [folder.joinpath(*location.split(".")) for folder in folders] if is_module else []
        candidates = (file for stem in stems for file in (stem / "__init__.py", stem.with_suffix(".py")))
        first = next((file for file in candidates if file.is_file()), Path())
    if not first.is_file():
        return []
    files = [first.resolve()]
    for file in files:  # the list grows
        files += [imported for imported in dict.fromkeys(_imported_files(file, folders)) if imported not in files]
    return files


def _search_folders() -> list[Path]:
    """Returns the folders from which Python imports modules of the user."""
    return [Path(folder) for folder in dict.fromkeys([".", *sys.path]) if is_user_file(str(Path(folder).resolve()))]


def _imported_files(file: Path, folders: list[Path]) -> Iterator[Path]:
    """Yields the files of the user that a Python file imports. folders: in which absolute imports are searched."""
    try:
        tree = ast.parse(file.read_bytes())
    except (SyntaxError, ValueError):  # another language; an error in Python is reported when the file is loaded
        return
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        package = getattr(node, "module", None)
        level = getattr(node, "level", 0)
        searched = file.parents[level - 1 : level] if level else folders
        for alias in node.names:
            module = f"{package}.{alias.name}" if package else alias.name
            candidates = (_module_files(folder, module) for folder in searched)
            yield from next(filter(None, candidates), [])


def _module_files(folder: Path, module: str) -> list[Path]:
    """Returns the files of the user in a folder that run when a module is imported: those of its packages, and its own.
    The last parts of `module` may be names in a module."""
    files = []
    for part in module.split("."):
        folder /= part
        files += [file.resolve() for file in (folder / "__init__.py", folder.with_suffix(".py")) if file.is_file()]
    return [file for file in files if is_user_file(str(file))]
