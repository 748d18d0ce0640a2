"""Safely writes a new model folder, which keeps the settings of the model that it was made from."""

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.models.files.folder import LOCAL_MODULE, check_weight_files, list_model_files, read_json
from raylm.models.files.hub_snapshot import find_downloaded_commit
from raylm.models.files.legacy_keys import add_config_keys, add_tokenizer_keys
from raylm.models.files.licenses import list_licenses
from raylm.models.files.opened import open_model
from raylm.storage.locks import work_folder
from raylm.storage.paths import list_names

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_COMMIT = "_commit_hash"
"""Attribute of a Transformers configuration. Transformers does not set it, and never writes it to config.json."""


def record_origin(hf_config: "PreTrainedConfig", path: str, revision: str | None) -> None:
    """Records a loaded config's origin, which exports copy extra files from and adapters name as their base. It's never
    a quantized model's bf16 copy, which exists only on this machine."""
    hf_config.name_or_path = open_model(path).location
    setattr(hf_config, _COMMIT, find_downloaded_commit(path, revision))


def get_loaded_commit(hf_config: "PreTrainedConfig") -> str | None:
    """Returns the commit that `record_origin` has recorded for a Hub model."""
    return getattr(hf_config, _COMMIT, None)


@contextmanager
def hide_deepspeed() -> Iterator[None]:
    """Prevents Transformers from importing DeepSpeed when it saves a model. The import takes more than a second, and
    logs a warning on machines without a GPU."""
    sys.modules.setdefault("deepspeed", None)  # type: ignore[arg-type]  # importlib.util.find_spec then finds none
    try:
        yield
    finally:
        if sys.modules.get("deepspeed") is None:
            sys.modules.pop("deepspeed", None)


@contextmanager
def write_model_folder(target: Path, hf_config: "PreTrainedConfig | None" = None) -> Iterator[Path]:
    """Yields a temporary folder, which replaces `target` when the block ends without an error. Files that the user has
    added to `target` are kept. If a process was killed while it replaced `target`, the next call restores it.

    Args:
        hf_config: The configuration of the model that the block writes or adapts. The files keep its base's keys.
    """

    def keep_files(work: Path) -> None:
        replaced = work / "replaced"
        if not replaced.exists():
            return
        if not target.exists():
            replaced.rename(target)
            return
        for path in set(replaced.iterdir()) - set(list_model_files(replaced)):
            if not (target / path.name).exists() or path in list_licenses(replaced):
                path.rename(target / path.name)

    with work_folder(target, keep_files) as work:
        scratch = work / "new"
        with hide_deepspeed():
            yield scratch
        check_weight_files(scratch, list_names(scratch))
        _finish_configs(scratch, hf_config)
        config_file = scratch / "config.json"
        mode = config_file.stat().st_mode if config_file.is_file() else 0o644
        for file in scratch.rglob("*.safetensors"):  # created for their owner only
            file.chmod(mode)
        if target.exists():
            target.rename(work / "replaced")
        scratch.rename(target)


def _finish_configs(folder: Path, hf_config: "PreTrainedConfig | None") -> None:
    """Adds the keys that Transformers 4 reads (models/files/legacy_keys.py), and drops classes without a file."""
    config = read_json(folder / "config.json")
    tokenizer_config = read_json(folder / "tokenizer_config.json")
    base = {}
    base_tokenizer = {}
    if hf_config is not None and hf_config.name_or_path:
        source = open_model(hf_config.name_or_path, get_loaded_commit(hf_config))
        base = source.read_json("config.json")
        base_tokenizer = source.read_json("tokenizer_config.json")
    if config:
        add_config_keys(config, base, hf_config)
    if tokenizer_config:
        add_tokenizer_keys(tokenizer_config, base_tokenizer, folder / "tokenizer.json")
    for name, content in (("config.json", config), ("tokenizer_config.json", tokenizer_config)):
        if content:
            _drop_missing_classes(content, folder)
            (folder / name).write_text(json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def _drop_missing_classes(config: dict[str, Any], folder: Path) -> None:
    """A built-in class saves its base's `auto_map` without the code, so loading with `trust_remote_code` would fail."""
    classes = config.get("auto_map")
    if not isinstance(classes, dict):
        return
    for role, names in list(classes.items()):
        modules = LOCAL_MODULE.findall(json.dumps(names))  # a tokenizer lists its slow class, then its fast one
        if modules and not (folder / f"{modules[-1]}.py").is_file():
            del classes[role]
    if not classes:
        del config["auto_map"]
