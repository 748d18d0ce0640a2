"""Downloads models and adapters from object storage into this node's cache.

Each node downloads for itself, and a driver that only runs checks never gets the weights. Each version of the objects
has its own folder, in which a file is either complete or absent. Old versions are kept for engines that still run.
"""

import hashlib
import json
import logging
import math
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path

from raylm.errors import ModelError
from raylm.storage.files import get_user_cache
from raylm.storage.filesystem import ARROW_SCHEMES, format_path, get_scheme
from raylm.storage.hub_client import locate_repository
from raylm.storage.locks import lock_file, work_folder
from raylm.storage.paths import AnyPath, copy_file, parse_path, read_file_version
from raylm.storage.remote_path import RemotePath
from raylm.storage.urls import hide_secrets
from raylm.utils.activity import poll_activity
from raylm.utils.formatting import format_gib

logger = logging.getLogger(__name__)

MODEL_CONFIGS = ("config.json", "adapter_config.json")
"""The files that make a folder a model or an adapter."""
_CONVERT_PICKLES = (
    "import sys, torch, safetensors.torch as st; st.save_file({k: v.contiguous().clone() for f in sys.argv[1:] "
    "for k, v in torch.load(f, 'cpu', weights_only=True).items()}, 'model.safetensors', {'format': 'pt'})"
)
"""Only adds a file. Transformers' `save_pretrained` would rewrite config.json, and needs the model's class."""
ONLY_PICKLE = (
    "contains weights in pickle format only, which can run code when loaded.",
    "For InternLM2, Baichuan-7B, ChatGLM2 and ChatGLM3, use examples/convert_legacy_model.py. For another model that "
    "you trust, get a local copy (from the Hub: hf download ID --local-dir FOLDER), and convert it in that "
    f'folder: PYTHONSAFEPATH=1 python -c "{_CONVERT_PICKLES}" pytorch_model*.bin',
)
"""Problem and remedy of a model without safetensors."""
_LICENSE = r"(?i:[\w-]*LICEN[SC]E|NOTICE|COPYING|USE_POLICY)[\w-]*"
DOWNLOADED = re.compile(r"\w[\w.-]*\.(safetensors|json|jinja|txt|model(\.v\d+)?|tiktoken|py|md)|" + _LICENSE)
"""Only these names are downloaded. That rules out pickles, checkpoints, and keys that lead out of the cache."""
_NUM_THREADS = 8


def download_objects(source: RemotePath, versions: dict[str, str], *, weights: bool, documents: bool = True) -> Path:
    """Returns the local folder for these versions of the objects. Makes no request for files that it already has."""
    name = source.parent.name if source.name == "export" else source.name
    folder = get_user_cache("downloads") / digest_versions({**versions, "": source.url}) / (name.strip(".") or "model")
    files = versions if documents else drop_documents(versions)
    wanted = [file for file in files if weights or not file.endswith(".safetensors")]
    if missing := [file for file in wanted if not (folder / file).is_file()]:
        if weights:
            logger.info("downloading %s to %s", source, folder)
        with _watch_download(str(source), folder.parent), ThreadPoolExecutor(_NUM_THREADS) as pool:
            list(pool.map(partial(_download_file, source, folder), missing, map(versions.get, missing)))
    return folder


def parse_model_path(location: str) -> AnyPath:
    """Returns a model's or adapter's absolute folder, or its place in a bucket. Raises ModelError for other URIs."""
    return open_model_uri(location) if get_scheme(location) else parse_path(location)


def open_model_uri(uri: str) -> RemotePath:
    """Returns the folder at a URI. Raises ModelError if models can't be loaded from such a URI."""
    where = format_path(uri)
    if get_scheme(uri) not in ARROW_SCHEMES:
        remedy = f"Use a folder, a Hub ID such as ORG/NAME, or a URI with one of {', '.join(ARROW_SCHEMES)}."
        raise ModelError(where, f"models can't be loaded from {get_scheme(uri)}:// URIs.", remedy)
    if hide_secrets(uri) != uri:
        problem = "has a password or an unknown option, which would end up in logs and exports."
        raise ModelError(where, problem, "Remove it: credentials come from the environment (docs/data.md).")
    return RemotePath.from_url(uri)


def watch_hub_download(model: str, cache: str | None = None) -> AbstractContextManager[None]:
    """Within the block, reports how much of a Hub model has been downloaded. It watches the cache, because another
    process may be downloading. Reports nothing for a folder or URI."""
    return _watch_download(model, locate_repository(model, "model", cache) / "blobs")


def _watch_download(name: str, folder: Path) -> AbstractContextManager[None]:
    def describe() -> str:
        num_bytes = 0
        for parent, _, files in os.walk(folder):
            for file in files:
                with suppress(OSError):  # a finished file has just been renamed
                    num_bytes += Path(parent, file).stat().st_size
        return f"downloading {name}: {format_gib(num_bytes)} GiB"

    return poll_activity(describe)


def _download_file(source: RemotePath, folder: Path, name: str, version: str) -> None:
    target = folder / name
    with lock_file(folder.parent / ".locks" / name, wait_s=math.inf):
        if target.is_file():
            return
        with work_folder(folder.parent / ".partial" / name) as work:
            try:
                copy_file(source / name, work / "file")
            except OSError as error:
                remedy = "Check the object, and that the disk has room. HF_HOME moves the cache."
                raise ModelError(str(source / name), f"can't be copied to {folder}: {error}.", remedy) from None
            if read_file_version(source / name) != version:
                raise ModelError(str(source), "was replaced while it was in use.", "Try again once it's complete.")
            target.parent.mkdir(parents=True, exist_ok=True)
            (work / "file").rename(target)


def digest_versions(versions: dict[str, str]) -> str:
    """Returns a digest of file names and their versions."""
    return hashlib.sha256(json.dumps(versions, sort_keys=True).encode()).hexdigest()[:16]


def drop_documents(versions: dict[str, str]) -> dict[str, str]:
    """Leaves out files such as the model card, which can be edited without changing the model."""
    return {name: version for name, version in versions.items() if not name.endswith(".md")}
