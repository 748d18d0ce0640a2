"""Finds a Hub model's snapshot in this node's cache, and downloads what it lacks.

Transformers and vLLM get the folder, because with an ID they ask the Hub for every file that a model might have. The
commit's cached listing tells which files exist, so a complete snapshot needs no request. Only `resolve_commit` checks
whether a branch has moved. A command calls it once, and passes on the ID and the commit.

If the Hub is unavailable, cached files will do. Anything else that a caller needs is downloaded, or it's an error.
"""

import json
import os
import re
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Literal

from raylm.cluster.ray_jobs import suggest_upload
from raylm.errors import ModelError
from raylm.models.files.licenses import LICENSE_FILES
from raylm.storage import hub_client
from raylm.utils.formatting import format_command

Need = Literal["settings", "safetensors", "any weights"]
"""What a caller can't do without. Files other than weights are always downloaded if possible."""

INDEX_FILE = "model.safetensors.index.json"
SUBFOLDER = re.compile(r"additional_chat_templates|\d_\w+|\w*Pooling")
"""The subfolders that belong to a model. Others hold checkpoints or more copies of the weights."""
_HUB_ID = re.compile(r"(?!runs/)\w[\w.-]*(/[\w.-]+)?")
TOKENIZER_FILES = ("*tokenizer*", "*vocab*", "*.model", "*.tiktoken", "*.spm", "*.codes")
_SETTINGS = ("*.json", "*.jinja", "*merges.txt", "*.py", *TOKENIZER_FILES, *LICENSE_FILES)
_WEIGHTS = (".safetensors", ".bin", ".pt")
_ESSENTIAL = (
    "*config.json",
    "tokenizer.json",
    "added_tokens.json",
    "special_tokens_map.json",
    "chat_template.*",
    "modules.json",
    "raylm_export.json",
    "*/*",
)
"""Settings that would silently be replaced by defaults. Others may be missing from a cache that Transformers filled."""
_NUM_THREADS = 8


def is_hub_id(model: str) -> bool:
    """Returns whether a model's name is a Hub ID rather than a path or URI."""
    return bool(_HUB_ID.fullmatch(model)) and not os.path.exists(model)


def is_snapshot(folder: Path) -> bool:
    """Returns whether a folder is a model's commit in the Hub cache."""
    return folder.parent.name == "snapshots" and folder.parent.parent.name.startswith("models--")


def resolve_commit(model: str, revision: str | None = None) -> str | None:
    """Returns a Hub model's current or last known commit, or raises ModelError. Returns `revision` for other models."""
    try:
        return hub_client.resolve_revision(model, "model", revision) if is_hub_id(model) else revision
    except ConnectionError as error:
        if commit := hub_client.find_cached_commit(model, "model", revision):  # a cached private model needs no login
            return commit
        raise _explain_failure(model, revision, error) from None


def find_downloaded_commit(model: str, revision: str | None = None) -> str | None:
    """Returns a Hub model's last known commit. Returns `revision` if there is none, and for other models."""
    commit = hub_client.find_cached_commit(model, "model", revision) if is_hub_id(model) else None
    return commit or revision


def fetch_snapshot(model: str, revision: str | None, need: Need) -> Path:
    """Returns a Hub model's snapshot. Raises ModelError if what's needed is neither cached nor downloadable."""
    try:
        commit = hub_client.find_cached_commit(model, "model", revision)
        commit = commit or hub_client.resolve_revision(model, "model", revision)
        folder = hub_client.locate_repository(model, "model") / "snapshots" / commit
        _complete(model, folder, need)
    except ConnectionError as error:
        raise _explain_failure(model, revision, error) from None
    return folder


def has_only_pickles(names: Collection[str]) -> bool:
    """Returns whether a model with these files has weights, but none in safetensors. Ignores subfolders."""
    suffixes = {Path(name).suffix for name in names if "/" not in name}
    return ".safetensors" not in suffixes and not suffixes.isdisjoint(_WEIGHTS)


def list_snapshot(model: str, folder: Path) -> Collection[str]:
    """Returns the files in a snapshot's commit, or the cached files if the cache has no listing."""
    return hub_client.find_cached_listing(model, "model", folder.name) or [file.name for file in folder.glob("*")]


def is_complete_snapshot(model: str, folder: Path, need: Need) -> bool:
    """Returns whether a snapshot is known to have everything that `fetch_snapshot` would download."""
    names = hub_client.find_cached_listing(model, "model", folder.name)
    return bool(names) and not _list_missing(folder, [*_select_settings(names), *_select_weights(names, folder, need)])


def _explain_failure(model: str, revision: str | None, error: ConnectionError) -> ModelError:
    if isinstance(error, hub_client.GatedError):
        return ModelError(model, f"cannot be loaded: {error}.")
    option = [] if revision in (None, find_downloaded_commit(model)) else ["--revision", str(revision)]
    command = format_command(["hf", "download", model, *option])
    remedy = (
        f"Check the folder or Hub ID (ORG/NAME). If this node is offline, run `{command}` on one "
        "that's online, with the same HF_HOME. If only other nodes load the weights, you can leave them out "
        "(docs/troubleshooting.md#the-model-wont-download)."
    )
    return ModelError(model, f"cannot be loaded: {error}.", f"{remedy} {suggest_upload(model)}".strip())


def _complete(model: str, folder: Path, need: Need) -> None:
    """Downloads the missing files. Raises ConnectionError only if the snapshot is unusable without them."""
    if is_complete_snapshot(model, folder, need):
        return
    try:
        with hub_client.as_connection_error(model, "model"):
            hub_client.ask_for_commit(model, "model", folder.name, is_needed=not _is_usable(model, folder, need))
        names = hub_client.list_commit(model, "model", folder.name)
        _download(model, folder, _select_settings(names), is_quiet=True)  # with the index, which names the shards
        _download(model, folder, _select_weights(names, folder, need), is_quiet=False)
        _link_unchanged_weights(model, folder, names)
    except ConnectionError:
        if not _is_usable(model, folder, need):
            raise
        if not hub_client.find_cached_listing(model, "model", folder.name):
            hub_client.log_once(f"using the cached files of {model}, but can't check whether any are missing")


def _link_unchanged_weights(model: str, folder: Path, names: Collection[str]) -> None:
    """Adds the weights that are cached for another commit, so that the model still works offline after an update."""
    from huggingface_hub import hf_hub_download

    with hub_client.as_connection_error(model, "model"):
        for name in _list_missing(folder, _select_weights(names, folder, "any weights")):
            is_known = any((snapshot / name).exists() for snapshot in folder.parent.iterdir())
            if is_known and hf_hub_download(model, name, revision=folder.name, dry_run=True).is_cached:
                hf_hub_download(model, name, revision=folder.name)


def _is_usable(model: str, folder: Path, need: Need) -> bool:
    """Without a listing, assumes that the model has a config and a vocabulary."""
    listing = hub_client.find_cached_listing(model, "model", folder.name)
    names = listing or [*list_snapshot(model, folder), "config.json"]
    weights = _select_weights(names, folder, need)
    if _list_missing(folder, [*weights, *(name for name in _select_settings(names) if _matches(name, _ESSENTIAL))]):
        return False
    if need != "settings":
        return bool(weights)
    vocabularies = [name for name in names if _matches(name, TOKENIZER_FILES) and not name.endswith("_config.json")]
    return any((folder / name).exists() for name in vocabularies) if vocabularies else bool(listing)


def _select_settings(names: Collection[str]) -> list[str]:
    own = [name for name in names if "/" not in name or SUBFOLDER.fullmatch(os.path.dirname(name))]
    return [name for name in own if _matches(name, _SETTINGS) and not name.endswith(_WEIGHTS)]


def _select_weights(names: Collection[str], folder: Path, need: Need) -> list[str]:
    """Leaves out second copies, such as Mistral's consolidated file."""
    if need == "settings":
        return []
    heads = [name for name in names if name.endswith(_WEIGHTS) and SUBFOLDER.fullmatch(os.path.dirname(name))]
    if "model.safetensors" in names:
        return ["model.safetensors", *heads]
    if INDEX_FILE in names or any(fnmatchcase(name, "model-*-of-*.safetensors") for name in names):
        shards = set[str]()
        with suppress(OSError, ValueError, KeyError):  # it isn't downloaded yet, or loading reports it
            shards = set(json.loads((folder / INDEX_FILE).read_bytes())["weight_map"].values())
        return [INDEX_FILE, *sorted(shards), *heads]
    suffixes = _WEIGHTS if need == "any weights" and has_only_pickles(names) else (".safetensors",)
    return [name for name in names if "/" not in name and name.endswith(suffixes)] + heads


def _download(model: str, folder: Path, names: list[str], *, is_quiet: bool) -> None:
    from huggingface_hub import hf_hub_download
    from huggingface_hub.utils.tqdm import disable_progress_bars

    downloads = [partial(hf_hub_download, model, name, revision=folder.name) for name in _list_missing(folder, names)]
    bars = disable_progress_bars() if is_quiet else nullcontext()
    with hub_client.as_connection_error(model, "model"), bars, ThreadPoolExecutor(_NUM_THREADS) as pool:
        list(pool.map(hub_client.retry_request, downloads))


def _list_missing(folder: Path, names: list[str]) -> list[str]:
    return [name for name in names if not (folder / name).exists()]


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)
