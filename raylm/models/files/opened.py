"""A model's files as one value, whether they're in a folder, in a bucket or on the Hub.

Opening a model costs nothing. The value checks, lists and parses its files once, when they're first needed, and can be
sent to other nodes with what it has found. Only `fetch` writes to a node's disk.

Each `open_model` sees the files as they are now, so a server or a notebook notices when they're replaced. A run must
not, so it holds its inputs (`hold_models`), and its workers get them with their job.
"""

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any, BinaryIO, cast

from raylm.cluster.ray_jobs import suggest_upload
from raylm.errors import ModelError
from raylm.models.files.download import (
    DOWNLOADED,
    MODEL_CONFIGS,
    ONLY_PICKLE,
    digest_versions,
    download_objects,
    drop_documents,
    open_model_uri,
)
from raylm.models.files.folder import check_folder, has_score_head, list_model_files, list_weight_files, read_json
from raylm.models.files.hub_snapshot import (
    SUBFOLDER,
    fetch_snapshot,
    has_only_pickles,
    is_hub_id,
    list_snapshot,
)
from raylm.storage import hub_client
from raylm.storage.filesystem import get_scheme
from raylm.storage.paths import AnyPath, parse_path, read_file_size
from raylm.storage.range_reader import RangeReader
from raylm.storage.urls import HUB_TIMEOUT_S, to_local_path
from raylm.utils.threads import map_in_threads

_HELD: ContextVar[dict[str, "ModelFiles"] | None] = ContextVar("held_models", default=None)


@dataclass(frozen=True, slots=True)
class HubFile:
    """A Hub model's file that hasn't been downloaded."""

    repository: str
    commit: str
    name: str

    def __str__(self) -> str:
        return f"{self.repository}/{self.name}"

    def open(self, mode: str) -> BinaryIO:
        """Opens the file for ranged reads."""
        read = partial(hub_client.read_range, self.repository, "model", self.commit, self.name)
        return cast(BinaryIO, RangeReader(read, sys.maxsize))  # asking for its size would take another request


@dataclass(frozen=True)
class ModelFiles:
    """A model, adapter or tokenizer in a folder. The subclasses are for the other places."""

    location: str
    """An absolute path, a URI or a Hub ID."""
    revision: str | None = None
    """A Hub model's commit, branch or tag."""

    @property
    def version(self) -> str:
        """A text that changes when the files are replaced. It reads none of them, and doesn't ask the Hub."""
        stats = {file: file.stat() for file in sorted(list_model_files(Path(self.location)))}
        return repr([(file.name, stat.st_ino, stat.st_size, stat.st_ctime_ns) for file, stat in stats.items()])

    @cached_property
    def config(self) -> Mapping[str, Any]:
        """The content of config.json. Empty if there is none."""
        return self.read_json("config.json")

    @property
    def text_config(self) -> Mapping[str, Any]:
        """The part of `config` that describes the language model."""
        return self.config.get("text_config") or self.config

    @property
    def has_vision_tower(self) -> bool:
        """Whether the model accepts images."""
        return self.config.get("vision_config") is not None

    @property
    def has_score_head(self) -> bool:
        """Whether it's a reward model or another classifier."""
        return has_score_head(self.config.get("architectures"))

    @property
    def stored_dtype(self) -> str | None:
        """The dtype that `config` names, such as `bfloat16`."""
        parts = (self.config, self.text_config)
        return next((part[key] for part in parts for key in ("dtype", "torch_dtype") if part.get(key)), None)

    @property
    def hidden_size(self) -> int | None:
        """The width of the text decoder, or None if `config` doesn't say."""
        sizes = (self.text_config.get(key) for key in ("hidden_size", "n_embd", "n_embed", "d_model"))
        return next((size for size in sizes if isinstance(size, int)), None)

    @cached_property
    def weight_names(self) -> list[str]:
        """The names of `list_weight_files`, even before they're downloaded."""
        folder = self.fetch()
        return [os.path.relpath(file, folder) for file in list_weight_files(folder)] or ["model.safetensors"]

    def check(self, *, needs_weights: bool = True) -> None:
        """Raises ModelError if there's no complete model or adapter. Downloads nothing, and doesn't ask the Hub.

        Args:
            needs_weights: False also accepts a folder with only the configuration and the tokenizer.
        """
        if not self._has_weights and needs_weights:
            where = str(parse_path(self.location))
            raise ModelError(where, "has no weights (*.safetensors).", "Copy the complete model folder.")

    def fetch(self, *, weights: bool = False) -> Path:
        """Returns a folder on this node with the small files and, if asked, the weights.

        Raises:
            ModelError: They can't be downloaded.
            StorageError: The storage is unreachable or rejects a request.
        """
        return Path(self.location)

    def read_json(self, name: str) -> dict[str, Any]:
        """Returns the content of one of the JSON files. Empty if it doesn't exist."""
        return read_json(self.fetch() / name)

    def locate_weights(self) -> list[AnyPath | HubFile]:
        """Returns where to read parts of `weight_names` without a download. Raises ConnectionError for the Hub."""
        return list(map(self._locate, self.weight_names))

    def list_safetensors(self) -> list[AnyPath]:
        """Returns every weight file, including other forms of the weights, but only a Hub model's downloaded ones."""
        return sorted(self.fetch().glob("*.safetensors"), key=str)

    def read_weight_sizes(self) -> dict[Path, int]:
        """Returns the sizes of `weight_names`, by the path where this node has them or would download them. Passes on
        the Hub's errors, which have no common class."""
        folder = self.fetch()
        return {folder / name: read_file_size(self._locate(name)) for name in self.weight_names}

    def _locate(self, name: str) -> AnyPath:
        return self.fetch() / name

    @cached_property
    def _has_weights(self) -> bool:
        path = self.location
        local = to_local_path(path)
        if local.is_dir():
            return check_folder(local)
        if local.is_file():
            raise ModelError(path, "is a file, not a folder.", "Use a Hub ID or a model folder.")
        is_run = path.startswith("runs/") and path.count("/") == 1
        remedy = "Run `raylm runs` to list your runs." if is_run else "Use a Hub ID or a model folder."
        raise ModelError(path, "there is no such file or folder.", suggest_upload(path) or remedy)


class BucketFiles(ModelFiles):
    """A model in object storage, as it was when its objects were first listed."""

    _needs_documents = True

    @classmethod
    def reopen(cls, location: str, versions: dict[str, str]) -> "BucketFiles":
        """Returns a model that has passed its check, as it was when it had these `versions`. Makes no request.

        It doesn't fetch documents such as the model card, which may have been edited since.
        """
        model = cls(location)
        vars(model).update(versions=versions, _has_weights=True, _needs_documents=False)
        return model

    @property
    def version(self) -> str:
        return digest_versions(drop_documents(self.versions))

    def fetch(self, *, weights: bool = False) -> Path:
        source = open_model_uri(self.location)
        return download_objects(source, self.versions, weights=weights, documents=self._needs_documents)

    def list_safetensors(self) -> list[AnyPath]:
        names = sorted(name for name in self.versions if name.endswith(".safetensors") and "/" not in name)
        return list(map(self._locate, names))

    def _locate(self, name: str) -> AnyPath:
        copy = self.fetch() / name
        return copy if copy.is_file() else open_model_uri(self.location) / name

    @cached_property
    def versions(self) -> dict[str, str]:
        """Each object's name -> a text that changes when it's replaced."""
        versions = open_model_uri(self.location).list_versions(DOWNLOADED, SUBFOLDER)
        if versions.keys().isdisjoint(MODEL_CONFIGS) or not any(name.endswith(".safetensors") for name in versions):
            self.check(needs_weights=False)  # it explains what's missing
        return versions

    @cached_property
    def _has_weights(self) -> bool:
        return check_folder(open_model_uri(self.location))


class HubFiles(ModelFiles):
    """A model on the Hub. Its commit's listing is cached on disk (hub_snapshot.py)."""

    @property
    def version(self) -> str:
        return self.revision or "main"

    def check(self, *, needs_weights: bool = True) -> None:
        pass

    def fetch(self, *, weights: bool = False) -> Path:
        folder = fetch_snapshot(self.location, self.revision, "safetensors" if weights else "settings")
        if weights and has_only_pickles(list_snapshot(self.location, folder)):
            raise ModelError(self.location, *ONLY_PICKLE)
        return folder

    def locate_weights(self) -> list[AnyPath | HubFile]:
        folder = self.fetch()
        if all((folder / name).is_file() for name in self.weight_names):
            return [folder / name for name in self.weight_names]
        with hub_client.as_connection_error(self.location, "model"):
            hub_client.ask_for_commit(self.location, "model", folder.name, is_needed=True)  # fails quickly if offline
        return [HubFile(self.location, folder.name, name) for name in self.weight_names]

    def read_weight_sizes(self) -> dict[Path, int]:
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        folder = self.fetch()
        if all((folder / name).is_file() for name in self.weight_names):
            return {folder / name: (folder / name).stat().st_size for name in self.weight_names}
        hub_client.ask_for_commit(self.location, "model", folder.name, is_needed=False)  # fails at once in an outage
        urls = [hf_hub_url(self.location, name, revision=folder.name) for name in self.weight_names]
        # A mirror's file list may have no sizes.
        files = map_in_threads(partial(get_hf_file_metadata, timeout=HUB_TIMEOUT_S), urls)
        return {folder.parents[1] / f"blobs/{file.etag}": file.size or 0 for file in files}  # commits share blobs


def open_model(path: str, revision: str | None = None) -> ModelFiles:
    """Returns the files at a folder, URI or Hub ID. Raises ModelError if models can't be loaded from such a URI."""
    if is_hub_id(path):
        return HubFiles(path, revision)
    if get_scheme(path):
        model: ModelFiles = BucketFiles(open_model_uri(path).url)
    elif to_local_path(path).is_dir():
        model = ModelFiles(str(to_local_path(path).resolve()))
    else:  # even if it's held, since this node may lack the folder
        return ModelFiles(path)
    return (_HELD.get() or {}).get(model.location, model)


def locate_model(path: str, *, needs_weights: bool = True) -> str:
    """Returns a model's `location`, once it has passed its `check`. Commands call it on what they're given."""
    model = open_model(path)
    model.check(needs_weights=needs_weights)
    return model.location


def resolve_local_model(path: str, revision: str | None = None) -> str:
    """Returns a folder that Transformers and vLLM can load on this node. Downloads the weights if necessary."""
    folder = str(open_model(path, revision).fetch(weights=True))
    return folder if is_hub_id(path) else locate_model(folder)


def fetch_adapter(adapter: str) -> Path:
    """Returns the local folder of an adapter, given its folder or URI."""
    return open_model(adapter).fetch(weights=True) if get_scheme(adapter) else Path(adapter).expanduser()


@contextmanager
def hold_models(models: Iterable[ModelFiles] = ()) -> Iterator[None]:
    """Within the block, `open_model` returns these values, and any from `hold_model`, instead of new ones."""
    token = _HELD.set({model.location: model for model in models})
    try:
        yield
    finally:
        _HELD.reset(token)


def hold_model(path: str) -> None:
    """Adds a model to the enclosing `hold_models`, if there is one. The block must not replace its files."""
    if (held := _HELD.get()) is not None:
        model = open_model(path)
        held[model.location] = model


def list_held_models() -> tuple[ModelFiles, ...]:
    """Returns what another process passes to `hold_models` in order to use the same files."""
    return tuple((_HELD.get() or {}).values())
