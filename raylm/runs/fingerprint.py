"""Detects changes to whatever a setting points to: a model, user code, a dataset file or any other file.

Content can change while its name stays the same, so runs, stored results, replica versions and model cards compare
`fingerprint_content` results, never paths or URLs. tests/runs/test_fingerprint.py covers each such setting.
"""

import hashlib
import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from raylm.config.base import flatten
from raylm.config.rollout import RewardConfig
from raylm.config.train import TrainConfig
from raylm.config.trainer import LoraConfig
from raylm.data.detection.resolve import SourceFile
from raylm.models.files.folder import digest_file, list_code_files, list_model_files, read_json
from raylm.models.files.generation_config import GENERATION_FILE
from raylm.models.files.hub_snapshot import INDEX_FILE, find_downloaded_commit, is_hub_id, resolve_commit
from raylm.models.files.opened import BucketFiles, fetch_adapter, open_model
from raylm.models.files.weight_sample import sample_weights
from raylm.models.lora.files import adopt_adapter_settings
from raylm.storage.locations import parse_location
from raylm.storage.urls import hide_secrets
from raylm.user_code.code_files import find_code_files
from raylm.user_code.imports import is_object_name
from raylm.utils.keys import compute_key
from raylm.utils.threads import map_in_threads

UNKNOWN = ""
"""Fingerprint of content whose changes cannot be detected. Finished results that depend on it are never reused."""
_OTHER_MODEL_FILES = ("tekken.json", "params.json", "pytorch_model*.bin", "modules.json", "[0-9]_*/*", "*Pooling/*")
"""Files that engines read and no export writes: Mistral's and PyTorch's formats, and modules of embedding models."""
_ENGINE_CODE = re.compile(r"middleware|logits_processors|.*_cls|.*_plugin")
"""Arguments of vLLM that name code: a file, or `module.name`."""


@dataclass(frozen=True, slots=True)
class Model:
    """A model or adapter: a folder or its URI, a Hub ID, or the URL of a server.

    Attributes:
        weights: How much of them counts. `all` reads the files once (`digest_file`). `sample` reads one row of each
            tensor and does not depend on the sharding, so that a run can resume with any copy of its base model.
    """

    path: str
    revision: str | None = None
    weights: Literal["all", "sample", "none"] = "all"


@dataclass(frozen=True, slots=True)
class Code:
    """Functions or classes (`file.py:name`, `package.module:name`). The user's modules that
    they import count too. The name of a Python object contains its fingerprint (user_code/identity.py)."""

    names: Sequence[str]


@dataclass(frozen=True, slots=True)
class File:
    """A local file, read in full. It must not contain a secret, which could be guessed from its digest."""

    path: str


def fingerprint_content(content: Model | Code | File | SourceFile) -> str:
    """Returns a string that depends on the content but not on its location. Never runs user code.

    Returns UNKNOWN for a server, and for a web file without an ETag or a date. The fingerprint of a dataset file
    includes its modification time, because only its beginning and end are read.

    Raises:
        ModelError: A model cannot be read.
        DataError: A dataset cannot be read.
        OSError: Another file cannot be read.
    """
    if isinstance(content, Model):
        return _fingerprint_model_source(content)
    if isinstance(content, Code):
        return _fingerprint_code(content.names)
    if isinstance(content, File):
        return digest_file(Path(content.path).expanduser())
    return parse_location(content.path).read_version()


def fingerprint_template(setting: str) -> str | None:
    """Returns the fingerprint of a `template` setting that names a YAML file, and None for any other template."""
    path = os.path.expanduser(setting)
    return fingerprint_content(File(path)) if path.endswith((".yaml", ".yml")) and os.path.isfile(path) else None


def fingerprint_engine_files(engine: Mapping[str, Any]) -> dict[str, str]:
    """Returns a fingerprint for each vLLM argument that names code, a local file or a model folder.

    vLLM has hundreds of arguments, so files and folders are recognized by the value and not by the key.
    """
    fingerprints = {}
    for key, value in flatten(engine).items():
        items = value if isinstance(value, list) else [value]
        texts = [os.path.expanduser(item) for item in items if isinstance(item, str)]
        for position, text in enumerate(texts):
            if _ENGINE_CODE.fullmatch(key):
                is_dotted = ":" not in text and not text.endswith(".py")
                name = ":".join(text.rsplit(".", 1)) if is_dotted else text
                fingerprints[f"{key}.{position}"] = fingerprint_content(Code([name]))
            elif os.path.isfile(text):
                fingerprints[f"{key}.{position}"] = fingerprint_content(File(text))
            elif os.path.isdir(text):
                fingerprints[f"{key}.{position}"] = _digest_model_files(Path(text))
    return fingerprints


def fingerprint_model(path: str, revision: str | None = None, *, with_weights: bool = True) -> str:
    """Returns a fingerprint that changes with the content of a model, but not with its folder or its sharding.

    Reads configuration and tokenizer and, with_weights, one row of each weight and one expert of each layer. Names the
    downloaded commit of a Hub model.
    """
    model = open_model(path)
    model.check()
    if is_hub_id(path):
        return f"{path} model.revision={find_downloaded_commit(path, revision)}" if with_weights else path
    folder = model.fetch()
    config = read_json(folder / "config.json")
    config = {key: value for key, value in config.items() if key not in ("_name_or_path", "transformers_version")}
    digest = hashlib.sha256(json.dumps(config, sort_keys=True).encode())
    skipped = ("config.json", INDEX_FILE, GENERATION_FILE, "raylm_export.json")
    for file in sorted(list_model_files(folder)):
        if file.suffix in (".json", ".jinja", ".model") and file.name not in skipped:
            digest.update(file.name.encode() + file.read_bytes())
    if with_weights:
        for name, row in sample_weights(model).items():
            digest.update(name.encode() + row.data)
    return digest.hexdigest()[:16]


def fingerprint_adapter(adapter: str | None) -> str | None:
    """Returns a digest of the weights in `lora.adapter`, or None if it isn't set."""
    return adapter and fingerprint_content(File(f"{fetch_adapter(adapter)}/adapter_model.safetensors"))[:16]


def fingerprint_export_inputs(config: TrainConfig, *, with_weights: bool) -> dict[str, str]:
    """Returns digests of the inputs that end up in an export. Set `with_weights` if it includes any base weights."""
    model = config.model
    fingerprint = {"model.path (config or tokenizer)": fingerprint_content(Model(model.path, model.revision, "none"))}
    if with_weights:
        fingerprint["model.path"] = fingerprint_content(Model(model.path, model.revision, "sample"))
    fingerprint["data.template"] = fingerprint_template(config.data.template) or config.data.template
    if adapter := config.lora.adapter:
        settings = adopt_adapter_settings(LoraConfig(adapter=adapter))
        fingerprint["lora.adapter (config)"] = compute_key(settings.model_dump(exclude={"adapter"}))
    return fingerprint


def _fingerprint_model_source(model: Model) -> str:
    if model.path.startswith(("http://", "https://")):
        return UNKNOWN
    path = model.path
    if model.weights != "all":
        return fingerprint_model(path, model.revision, with_weights=model.weights == "sample")
    files = open_model(path)
    files.check()
    if is_hub_id(path):
        return f"{path}@{resolve_commit(path, model.revision)}"
    return files.version if isinstance(files, BucketFiles) else _digest_model_files(files.fetch())


def _digest_model_files(folder: Path) -> str:
    """Returns a digest of the files that an engine reads from a folder."""
    others = [file for pattern in _OTHER_MODEL_FILES for file in folder.glob(pattern)]
    candidates = {*list_model_files(folder), *list_code_files(folder), *others}
    files = sorted(file for file in candidates if file.is_file() and file.name != "README.md")
    digests = map_in_threads(digest_file, files)
    lines = [f"{file.name} {digest}\n" for file, digest in zip(files, digests, strict=True)]
    return hashlib.sha256("".join(lines).encode()).hexdigest()[:16]


def _fingerprint_code(names: Sequence[str]) -> str:
    digest = hashlib.sha256()
    for name in names:
        files = [] if is_object_name(name) else find_code_files(name)
        digest.update(b"".join(file.read_bytes() for file in files))
        digest.update(str(Path(name).name if files else hide_secrets(name)).encode() + b"\0")
    return digest.hexdigest()[:16]


def digest_rewards(sources: Sequence[RewardConfig]) -> str:
    """Returns a digest of the reward functions' code and the reward models' content."""
    functions = [source.path for source in sources if source.is_function]
    code = fingerprint_content(Code(functions)) if functions else ""
    models = [
        fingerprint_content(Model(source.path, source.revision, "sample"))
        for source in sources
        if not source.is_function
    ]
    return fingerprint_content(Code([code, *models])) if models else code
