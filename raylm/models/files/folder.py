"""Lists, checks, reads and copies the files in a model's folder."""

import contextlib
import fnmatch
import hashlib
import json
import logging
import math
import os
import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

from raylm.errors import ModelError, RunDirError
from raylm.models.files.download import MODEL_CONFIGS, ONLY_PICKLE
from raylm.models.files.hub_snapshot import INDEX_FILE
from raylm.models.files.licenses import copy_licenses, list_copied_licenses
from raylm.models.files.missing_files import explain_missing_config, refuse_broken_links
from raylm.storage.files import LFS_POINTER, LFS_START, get_user_cache, is_lfs_pointer, write_atomically
from raylm.storage.filesystem import format_path, get_scheme
from raylm.storage.locks import is_locked, lock_file
from raylm.storage.paths import AnyPath, PathT, parse_path
from raylm.utils.activity import track

logger = logging.getLogger(__name__)

_LARGE_BYTES = 32 * 2**20
LOCAL_MODULE = re.compile(r'"(\w+)\.\w+"')
"""Finds the modules in an `auto_map`'s JSON. It skips REPOSITORY--module.Class, whose file is elsewhere."""
_SIGNATURE = "\n<!-- written by raylm: "
_MODEL_FILES = (
    "*.safetensors",
    "*.safetensors.index.json",
    "*config.json",
    "raylm_export.json",
    "base_weights.json",
    "added_tokens.json",
    "*chat_template*",
    "merges.txt",
    "special_tokens_map.json",
    "*.tiktoken",
    "tokenizer*",
    "*.model",
    "vocab.*",
)


def convert_once(name: str, convert: Callable[[Path], None]) -> Path:
    """Returns the folder `name` of the user's cache. Waits while another process converts the same model.

    Args:
        convert: Called with the folder if it does not exist. Must write into a `work_folder`, and rename the result.
    """
    cache = get_user_cache()
    target = cache / name
    for work in cache.glob(".*.[0-9]*"):  # for all models: a killed conversion may never be retried
        if not is_locked(cache / "locks" / work.stem.removeprefix(".")):
            shutil.rmtree(work, ignore_errors=True)
    if not target.is_dir():
        with lock_file(cache / "locks" / name, wait_s=math.inf):
            if not target.is_dir():
                convert(target)
    return target


def derive_model_name(path: str) -> str:
    """Returns the last part of a path or Hub ID. The exported model of a run or sweep has the name of its
    directory: `runs/sft/export` becomes sft."""
    if get_scheme(path):
        path = format_path(path)
    folder = re.sub(r"(?<=[^/])(/best)?(/export)?$", "", str(Path(path).expanduser().absolute()))
    return Path(folder).name


def has_score_head(architectures: Sequence[str] | None) -> bool:
    """Returns whether `architectures` of a model's config.json names a reward model or another classifier."""
    return any(name.endswith("ForSequenceClassification") for name in architectures or ())


def is_embedding_model(folder: Path) -> bool:
    """Returns whether a local folder has the files of sentence-transformers, or a class without an output layer."""
    if (folder / "modules.json").is_file():
        return True
    names = read_json(folder / "config.json").get("architectures") or ()
    if not (configs := {name.removesuffix("Model") + "Config" for name in names if name.endswith("Model")}):
        return False
    from transformers.models.auto.auto_mappings import CONFIG_MAPPING_NAMES  # the table of models would import PyTorch

    return not configs.isdisjoint(CONFIG_MAPPING_NAMES.values())


def list_weight_files(folder: Path) -> list[Path]:
    """Returns the files of a model folder that Transformers reads. Others can have the same weights in another form."""
    if (folder / "model.safetensors").is_file():
        return [folder / "model.safetensors"]
    names = read_json(folder / INDEX_FILE).get("weight_map", {}).values()
    return [folder / name for name in sorted(set(names))]


def list_model_files(folder: PathT) -> list[PathT]:
    """Returns the files in a model or adapter folder that an export writes. Other files, such as an edited license
    or a conversion to another format, belong to the user."""
    files = [path for path in folder.glob("*") if any(fnmatch.fnmatch(path.name, pattern) for pattern in _MODEL_FILES)]
    card = folder / "README.md"
    if card.is_file() and card.read_text() == sign_card(card.read_text().rpartition(_SIGNATURE)[0]):
        files.append(card)
    return cast("list[PathT]", files) + list_copied_licenses(folder)


def sign_card(card: str) -> str:
    """Adds a digest to a model card, so that a card the user has edited isn't overwritten."""
    return f"{card}{_SIGNATURE}{hashlib.sha256(card.encode()).hexdigest()[:16]} -->\n"


def list_code_files(folder: Path) -> set[Path]:
    """Returns the Python files with the classes of a model and its tokenizer, and those that they import."""
    classes = json.dumps([read_json(file).get("auto_map") for file in folder.glob("*config.json")])
    modules = LOCAL_MODULE.findall(classes)
    files = set[Path]()
    while modules:
        path = folder / f"{modules.pop()}.py"
        if path.is_file() and path not in files:
            files.add(path)
            modules += re.findall(r"^\s*from\s+\.(\w+)", path.read_text(encoding="utf-8"), re.MULTILINE)
    return files


def list_small_files(folder: Path) -> list[Path]:
    """Returns the files of a model other than its weights: configuration, tokenizer, chat templates and code."""
    paths = [path for path in (*list_model_files(folder), *list_code_files(folder)) if ".safetensors" not in path.name]
    return [file for path in paths for file in (path, *path.rglob("*")) if file.is_file()]


def copy_model_files(source: Path, target: Path) -> None:
    """Copies the files of `list_small_files` and the licenses into the folder `target`."""
    for file in list_small_files(source):
        copy = target / file.relative_to(source)
        copy.parent.mkdir(exist_ok=True)  # further chat templates have a folder
        shutil.copyfile(file, copy)
    copy_licenses(source, target)


def read_json(file: AnyPath) -> dict[str, Any]:
    """Reads a JSON file of a model. Returns an empty dictionary if it does not exist.

    Raises:
        ModelError: For invalid JSON.
    """
    if not file.is_file():
        return {}
    try:
        content: dict[str, Any] = json.loads(file.read_bytes().decode())
    except ValueError as error:
        raise ModelError(str(file), f"is not valid JSON: {error}.", "Copy the model folder again.") from None
    return content


def is_adapter(folder: str | AnyPath) -> bool:
    """Returns whether a folder or URI contains a PEFT adapter."""
    return (parse_path(folder) / "adapter_config.json").is_file()


def is_gguf(name: str) -> bool:
    """Returns whether a path or URI names a GGUF file, which may not exist."""
    return format_path(name).endswith(".gguf") and not os.path.isdir(os.path.expanduser(name))


def check_folder(folder: AnyPath) -> bool:
    """Returns whether a model or adapter has weights. Raises ModelError if it lacks a config, or is damaged."""
    names = sorted(file.name for file in folder.glob("*"))
    if not names and not folder.is_dir():
        raise ModelError(str(folder), "there are no objects at this URI.", "Check the bucket and the path.")
    if set(names).isdisjoint(MODEL_CONFIGS):
        raise explain_missing_config(str(folder), folder, names)
    if isinstance(folder, Path):
        # tokenizer.model and similar files are read only if there is no tokenizer.json.
        used = [name for name in names if "tokenizer.json" not in names or name.endswith((".safetensors", ".json"))]
        files = [folder / name for pattern in _MODEL_FILES for name in fnmatch.filter(used, pattern)]
        refuse_broken_links(files)
        refuse_lfs_pointers(files)
    if fnmatch.filter(names, "*.safetensors"):
        if "adapter_config.json" not in names:  # models/lora/files.py checks adapters
            check_weight_files(folder, names)
        if fnmatch.filter(names, "model-*-of-*.safetensors") and {INDEX_FILE, "model.safetensors"}.isdisjoint(names):
            raise ModelError(
                str(folder), f"has sharded weights, but no {INDEX_FILE}.", "Copy the complete model folder."
            )
        return True
    if any(folder.glob("*.bin")) or any(folder.glob("*.pt")):
        raise ModelError(str(folder), *ONLY_PICKLE)
    return False


def refuse_lfs_pointers(files: Sequence[Path]) -> None:
    """Raises ModelError for the first file that is a Git LFS pointer."""
    for file in files:
        with contextlib.suppress(OSError), file.open("rb") as stream:  # the code that needs the file reports OSError
            if is_lfs_pointer(stream.read(len(LFS_START))):
                raise ModelError(str(file), *LFS_POINTER)


def check_weight_files(folder: AnyPath, names: Sequence[str]) -> None:
    """Raises ModelError if a weight file is incomplete or isn't among the folder's `names`, as after a failed copy."""
    from safetensors import SafetensorError, safe_open

    files = [folder / name for name in fnmatch.filter(names, "*.safetensors")]
    listed = read_json(folder / INDEX_FILE).get("weight_map", {}) if INDEX_FILE in names else {}
    missing = sorted({*listed.values()} - {file.name for file in files})
    if missing:
        raise ModelError(str(folder), f"has no {missing[0]}, which its index lists.", "Copy the complete model folder.")
    for file in sorted(file for file in files if isinstance(file, Path)):  # objects are checked after the download
        try:
            with safe_open(file, framework="np"):  # compares the size of the file with its header
                pass
        except SafetensorError as error:
            raise ModelError(str(file), f"is incomplete or damaged: {error}.", "Copy the file again.") from None


def digest_file(file: Path) -> str:
    """Returns a file's SHA-256. Large files' digests are cached by path, size and timestamps, because every process in
    a run needs them and hashing 40 GB takes minutes."""
    stat = file.stat()
    if stat.st_size < _LARGE_BYTES:
        return hashlib.sha256(file.read_bytes()).hexdigest()
    cache_key = f"{file.resolve()}:{stat.st_size}:{stat.st_mtime_ns}:{stat.st_ctime_ns}"  # a copy can keep the mtime
    name = hashlib.sha256(cache_key.encode()).hexdigest()[:24]
    with contextlib.suppress(OSError, RunDirError):
        return (get_user_cache("hashes") / name).read_text()
    if stat.st_size > 2**30:
        logger.info("computing the digest of %s (first use only)", file)
    with file.open("rb") as handle:
        digest = hashlib.file_digest(handle, "sha256").hexdigest()
    with contextlib.suppress(OSError, RunDirError):  # the cache may be read-only
        cache_file = get_user_cache("hashes") / name
        cache_file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(cache_file, digest)
    return digest


@contextmanager
def hide_progress_bars() -> Iterator[None]:
    """Hides Transformers' progress bars within the block, since they would garble the progress line. Progress in
    loading weights is reported to that line instead."""
    from transformers.utils import logging

    def make_bar(factory: Callable[..., object], args: tuple[Any, ...], options: dict[str, Any]) -> object:
        if args and options.get("desc") == "Loading weights":
            args = (track(args[0], "loading weights"), *args[1:])
        return factory(*args, **options)

    previous_hook = logging.set_tqdm_hook(make_bar)
    was_enabled = logging.is_progress_bar_enabled()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_tqdm_hook(previous_hook)
        if was_enabled:
            logging.enable_progress_bar()
