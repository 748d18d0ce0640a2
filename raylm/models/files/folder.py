"""Resolves `model.path` to a folder that Transformers and vLLM can load, and safely writes new model folders."""

import contextlib
import fnmatch
import hashlib
import json
import logging
import math
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from raylm.cluster.ray_jobs import suggest_upload
from raylm.errors import ModelError, RunDirError
from raylm.models.files.download import MODEL_CONFIGS, ONLY_PICKLE, fetch_model, open_model_uri
from raylm.models.files.hub_snapshot import INDEX_FILE, find_downloaded_commit, is_hub_id
from raylm.models.files.legacy_keys import add_config_keys, add_tokenizer_keys
from raylm.models.files.licenses import copy_licenses, list_copied_licenses, list_licenses
from raylm.models.files.missing_files import explain_missing_config, refuse_broken_links
from raylm.storage.files import LFS_POINTER, LFS_START, get_user_cache, is_lfs_pointer, write_atomically
from raylm.storage.filesystem import format_path, get_scheme
from raylm.storage.locks import is_locked, lock_file, work_folder
from raylm.storage.paths import AnyPath, PathT, parse_path
from raylm.storage.urls import to_local_path
from raylm.utils.activity import track

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

logger = logging.getLogger(__name__)

_RUNS = "runs/"
"""Folder of runs in the default of `output`."""
_COMMIT = "_commit_hash"
"""Attribute of a Transformers configuration. Transformers does not set it, and never writes it to config.json."""
_LARGE_BYTES = 32 * 2**20
_LOCAL_MODULE = re.compile(r'"(\w+)\.\w+"')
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


def locate_model(path: str, *, needs_weights: bool = True) -> str:
    """Returns `model.path` as a Hub ID, a URI, or a folder's absolute path, without loading the model.

    Args:
        needs_weights: False also accepts a folder with only the configuration and the tokenizer.

    Raises:
        ModelError: The path does not exist, or the folder has no configuration or no complete weights.
    """
    if get_scheme(path):
        remote = open_model_uri(path)
        _check_folder(remote, needs_weights=needs_weights)
        return remote.url
    local = to_local_path(path)
    if local.is_dir():
        _check_folder(local, needs_weights=needs_weights)
        return str(local.resolve())
    if local.is_file():
        raise ModelError(path, "is a file, not a folder.", "Use a Hub ID or a model folder.")
    if path.startswith((".", "/", "~")) or path.count("/") > 1:
        remedy = suggest_upload(path) or "Use a Hub ID or a model folder."
        raise ModelError(path, "there is no such file or folder.", remedy)
    if path.startswith(_RUNS):  # without this check, the Hub would be asked, which takes long
        remedy = suggest_upload(path) or "Run `raylm runs` to list your runs."
        raise ModelError(path, "there is no such file or folder.", remedy)
    return path


def resolve_model_folder(path: str, *, needs_weights: bool = True) -> str:
    """Returns a Hub ID or a URI (see download.py) unchanged, and otherwise a local folder.

    Args:
        needs_weights: See `locate_model`.
    """
    if get_scheme(path) and not needs_weights:  # saves requests: `fetch_model` checks the small files
        return open_model_uri(path).url
    return locate_model(path, needs_weights=needs_weights)


def resolve_local_model(path: str, revision: str | None = None) -> str:
    """Returns a folder that Transformers and vLLM can load on this node. Downloads the weights if necessary."""
    folder = fetch_model(path, revision, weights=True)
    return folder if is_hub_id(path) else resolve_model_folder(folder)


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


def record_origin(hf_config: "PreTrainedConfig", path: str, revision: str | None) -> None:
    """Records a loaded config's origin, which exports copy extra files from and adapters name as their base. It's never
    a quantized model's bf16 copy, which exists only on this machine."""
    hf_config.name_or_path = resolve_model_folder(path, needs_weights=False)
    setattr(hf_config, _COMMIT, find_downloaded_commit(path, revision))


def get_loaded_commit(hf_config: "PreTrainedConfig") -> str | None:
    """Returns the commit that `record_origin` has recorded for a Hub model."""
    return getattr(hf_config, _COMMIT, None)


def has_score_head(architectures: Sequence[str] | None) -> bool:
    """Returns whether `architectures` of a model's config.json names a reward model or another classifier."""
    return any(name.endswith("ForSequenceClassification") for name in architectures or ())


def is_embedding_model(folder: str) -> bool:
    """Returns whether a local folder has the files of sentence-transformers, or a class without an output layer."""
    if Path(folder, "modules.json").is_file():
        return True
    names = read_config_json(folder).get("architectures") or ()
    if not (configs := {name.removesuffix("Model") + "Config" for name in names if name.endswith("Model")}):
        return False
    from transformers.models.auto.auto_mappings import CONFIG_MAPPING_NAMES  # the table of models would import PyTorch

    return not configs.isdisjoint(CONFIG_MAPPING_NAMES.values())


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
    modules = _LOCAL_MODULE.findall(classes)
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


def read_config_json(model: str, revision: str | None = None) -> dict[str, Any]:
    """Returns the content of config.json of a folder or Hub model; empty if there is none."""
    return read_json(Path(fetch_model(model, revision, weights=False)) / "config.json")


def has_vision_tower(path: str | None, revision: str | None = None) -> bool:
    """Returns whether a model accepts images. None stands for an unknown model, such as a server's, which might."""
    if path is None:
        return True
    return read_config_json(resolve_model_folder(path, needs_weights=False), revision).get("vision_config") is not None


def read_hidden_size(path: str, revision: str | None = None) -> int | None:
    """Returns the width of a model's text decoder, or None if its config.json doesn't say."""
    config = read_config_json(resolve_model_folder(path, needs_weights=False), revision)
    config = config.get("text_config") or config
    sizes = (config.get(key) for key in ("hidden_size", "n_embd", "n_embed", "d_model"))
    return next((size for size in sizes if isinstance(size, int)), None)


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


def _check_folder(folder: AnyPath, *, needs_weights: bool) -> None:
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
            check_weight_files(folder)
        if fnmatch.filter(names, "model-*-of-*.safetensors") and {INDEX_FILE, "model.safetensors"}.isdisjoint(names):
            raise ModelError(
                str(folder), f"has sharded weights, but no {INDEX_FILE}.", "Copy the complete model folder."
            )
        return
    if any(folder.glob("*.bin")) or any(folder.glob("*.pt")):
        raise ModelError(str(folder), *ONLY_PICKLE)
    if needs_weights:
        raise ModelError(str(folder), "has no weights (*.safetensors).", "Copy the complete model folder.")


def refuse_lfs_pointers(files: Sequence[Path]) -> None:
    """Raises ModelError for the first file that is a Git LFS pointer."""
    for file in files:
        with contextlib.suppress(OSError), file.open("rb") as stream:  # the code that needs the file reports OSError
            if is_lfs_pointer(stream.read(len(LFS_START))):
                raise ModelError(str(file), *LFS_POINTER)


def check_weight_files(folder: AnyPath) -> None:
    """Raises ModelError if a file of weights is missing or incomplete, for example after an interrupted copy."""
    from safetensors import SafetensorError, safe_open

    files: list[AnyPath] = list(folder.glob("*.safetensors"))
    listed = read_json(folder / INDEX_FILE).get("weight_map", {})
    missing = sorted({*listed.values()} - {file.name for file in files})
    if missing:
        raise ModelError(str(folder), f"has no {missing[0]}, which its index lists.", "Copy the complete model folder.")
    for file in sorted(file for file in files if isinstance(file, Path)):  # objects are checked after the download
        try:
            with safe_open(file, framework="np"):  # compares the size of the file with its header
                pass
        except SafetensorError as error:
            raise ModelError(str(file), f"is incomplete or damaged: {error}.", "Copy the file again.") from None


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
        check_weight_files(scratch)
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
        source = Path(fetch_model(hf_config.name_or_path, get_loaded_commit(hf_config), weights=False))
        base = read_json(source / "config.json")
        base_tokenizer = read_json(source / "tokenizer_config.json")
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
        modules = _LOCAL_MODULE.findall(json.dumps(names))  # a tokenizer lists its slow class, then its fast one
        if modules and not (folder / f"{modules[-1]}.py").is_file():
            del classes[role]
    if not classes:
        del config["auto_map"]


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
