"""Finds the splits of a dataset folder, whether it's local, in object storage or on the Hugging Face Hub.

The file name patterns and the README's `configs` are interpreted with `datasets`, but applied to raylm's own listing.
That way, all three places work alike, and object storage needs no second client. Importing `datasets` takes about a
second, which single files and patterns never pay.
"""

import json
import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import yaml

from raylm.data.files.listing import README, Listing
from raylm.data.files.readers import TEXT_SUFFIXES
from raylm.errors import DataError, first_line, suggest_name
from raylm.storage.filesystem import as_os_error, get_suffix
from raylm.storage.locations import match_names, parse_location

SAVED_STATE = "state.json"
"""Lists the files of a dataset written by `datasets.save_to_disk`."""
_SAVED_SPLITS = "dataset_dict.json"
_FRONT_MATTER = re.compile(r"\s*---\s*\n(.*?)\n---", re.DOTALL)
_CONFIG_KEYS = frozenset(("data_files", "data_dir", "default", "description", "version", "features"))
"""Supported keys of a README config. The others, such as `filters` and `sep`, change how `datasets` reads a file."""
_PREFERRED_TYPES = (".parquet", ".arrow", ".json", ".csv")
_JSON_TYPES = {".jsonl": ".json", ".ndjson": ".json"}


@dataclass(frozen=True, slots=True)
class FolderLayout:
    """How a folder's files are divided. Names are relative to the folder.

    Attributes:
        splits: The files of each split; empty if the folder has no splits.
        others: Data files that belong to no split.
        unread: Files that are left out because the data has another file type.
        is_inferred: Whether the splits come from file names, rather than from a README or `save_to_disk`.
    """

    splits: dict[str, list[str]]
    others: Sequence[str] = ()
    unread: Sequence[str] = ()
    is_inferred: bool = False

    @property
    def names(self) -> list[str]:
        """All data files, sorted."""
        return sorted(set(self.others).union(*self.splits.values()))


def read_layout(folder: Listing, config: str | None) -> FolderLayout:
    """Returns the splits of a folder, or of one config in its README.

    Raises:
        DataError: The README or saved dataset metadata can't be read, or `config` doesn't select an existing config.
    """
    try:
        with as_os_error():
            return _read_layout(folder, config)
    except (OSError, ValueError, KeyError, TypeError, yaml.YAMLError) as error:
        problem = f"its {README}, {_SAVED_SPLITS} or {SAVED_STATE} cannot be read: {first_line(error).rstrip('.')}."
        raise DataError(folder.where, problem, "Fix that, or set the path to a file or a pattern.") from None


def guess_split(name: str) -> str:
    """Returns the split that a person would read from a path: the last one it mentions, or else `train`."""
    splits = _map_keywords()
    return next((splits[word] for word in reversed(re.findall("[a-z]+", name.lower())) if word in splits), "train")


def find_clear_splits(names: Sequence[str]) -> dict[str, str]:
    """Returns the split of each file that was named for one on purpose, in upper or lower case.

    Either the file or its folder has no other name, as in `Test.csv` and `train/faq.csv`, or two files differ only in
    their splits, as `faq_train.csv` and `faq_test.csv` do.
    """
    splits = _map_keywords()
    keyword = "|".join(splits)
    clear = {}
    twins = defaultdict[str, list[str]](list)
    for name in names:
        stem = name.lower().rpartition(get_suffix(name))[0]
        if exact := re.search(rf"(?:^|/)({keyword})(?:[-_. ]*\d[^/]*)?(?:/|$)", stem):
            clear[name] = splits[exact[1]]
        else:
            twins[re.sub(f"(?<![a-z])({keyword})(?![a-z])", "*", stem)].append(name)
    for group in twins.values():
        if len(set(map(guess_split, group))) > 1:
            clear |= {name: guess_split(name) for name in group}
    return clear


def _list_keywords() -> dict[str, list[str]]:
    from datasets.data_files import SPLIT_KEYWORDS

    return {str(split): words for split, words in SPLIT_KEYWORDS.items()}


def _map_keywords() -> dict[str, str]:
    return {word: split for split, words in _list_keywords().items() for word in words}


def _read_layout(folder: Listing, config: str | None) -> FolderLayout:
    is_saved = SAVED_STATE in folder.paths or _SAVED_SPLITS in folder.paths
    settings = None if is_saved else _read_config(folder, config)
    if config and config != "default" and settings is None:
        raise DataError(folder.where, f"has no configs, so config={config} would have no effect.", "Remove `config`.")
    if SAVED_STATE in folder.paths:
        return FolderLayout({}, _list_saved_files(folder, ""))
    if _SAVED_SPLITS in folder.paths:
        splits = json.loads(_read_text(folder, _SAVED_SPLITS))["splits"]
        return FolderLayout({split: _list_saved_files(folder, f"{split}/") for split in splits})
    from datasets.data_files import FILES_TO_IGNORE, sanitize_patterns

    settings = settings or {}
    data_dir = settings.get("data_dir") or ""
    names = [name for name in folder.paths if posixpath.basename(name) not in FILES_TO_IGNORE]
    if settings.get("data_files"):
        patterns = sanitize_patterns(settings["data_files"])
        return FolderLayout({split: _expand(patterns[split], data_dir, names) for split in patterns})
    all_names = _expand(["**"], data_dir, names)
    has_rows = any(get_suffix(name) not in TEXT_SUFFIXES for name in all_names)  # which Markdown files then describe
    names = [name for name in all_names if not (has_rows and get_suffix(name) == ".md")]
    # Markdown pages are named after topics, such as `training.md` and `testing.md`.
    has_train = any("train" in name.removesuffix(".md").split("/") for name in names)
    candidates = [name for name in names if has_train or get_suffix(name) != ".md"]
    inferred = _infer_splits(candidates, data_dir)
    if not folder.is_on_hub:
        inferred = _follow_clear_names(inferred, candidates)
    splits = {split: _keep_main_type(files) for split, files in inferred.items()}
    if not splits and folder.is_on_hub:
        names = _keep_main_type(names)
    assigned = {name for files in splits.values() for name in files}
    others = [name for name in names if name not in assigned]
    return FolderLayout(splits, others, sorted(set(all_names) - set(names)), is_inferred=True)


def _follow_clear_names(splits: dict[str, list[str]], names: Sequence[str]) -> dict[str, list[str]]:
    """Corrects `datasets`, which trains on `Test.csv` and `training_data/test.csv`."""
    current = {name: split for split, files in splits.items() for name in files}
    clear = find_clear_splits(names)
    is_sharded = any(re.search(r"-\d{5}-of-\d{5}", name) for name in current)
    is_divided = "train" in clear.values() and len(set(clear.values())) > 1
    placed = {(name, split) for split, files in splits.items() for name in files if name in clear}
    if is_sharded or not is_divided or placed == set(clear.items()):
        return splits
    assigned = current | clear
    corrected = {split: [name for name in names if assigned.get(name) == split] for split in _list_keywords()}
    return {split: files for split, files in corrected.items() if files}


def _read_config(folder: Listing, name: str | None) -> dict[str, Any] | None:
    """Returns the README's config with this name, or its default config. Returns None if it declares none."""
    from datasets.utils.metadata import MetadataConfigs

    header = _FRONT_MATTER.match(_read_text(folder, README)) if README in folder.paths else None
    card = yaml.safe_load(header[1]) if header else None
    configs = MetadataConfigs.from_dataset_card_data(card) if isinstance(card, dict) else None
    if not configs:
        return None
    by_name = {str(key): dict(settings) for key, settings in configs.items()}  # YAML reads `2024` as a number
    name = name or str(configs.get_default_config_name() or "")
    if name not in by_name:
        problem = f"has no config {name!r}." if name else "has several configs, so it needs `config`."
        raise DataError(folder.where, problem, suggest_name(name, by_name))
    if unsupported := sorted(by_name[name].keys() - _CONFIG_KEYS):
        problem = f"its {README} sets the loader option `{unsupported[0]}`, which raylm doesn't apply."
        remedy = "Load it with datasets.load_dataset, call save_to_disk, and use that folder."
        raise DataError(folder.where, problem, remedy)
    return by_name[name]


def _infer_splits(names: Sequence[str], data_dir: str) -> dict[str, list[str]]:
    """Returns the splits named by shards (`data/SPLIT-00000-of-00002.*`), else by subfolders, else by file names."""
    from datasets import data_files

    shard_pattern = data_files.SPLIT_PATTERN_SHARDED
    shards = _expand([shard_pattern.format(split="*")], data_dir, names)
    shard_splits = [re.split(r"-\d{5}-of-", posixpath.basename(name))[0] for name in shards]
    ordered = [*map(str, data_files.DEFAULT_SPLITS), *shard_splits]
    for patterns in (
        {split: [shard_pattern.format(split=split)] for split in ordered},
        data_files.DEFAULT_PATTERNS_SPLIT_IN_DIR_NAME,
        data_files.DEFAULT_PATTERNS_SPLIT_IN_FILENAME,
    ):
        matches = {str(split): _expand(patterns[split], data_dir, names) for split in patterns}
        if any(matches.values()):
            return {split: files for split, files in matches.items() if files}
    return {}


def _expand(patterns: Sequence[str], data_dir: str, names: Sequence[str]) -> list[str]:
    """Returns the names that match any pattern. A literal name is kept even if it's missing, so it gets reported."""
    matches: list[str] = []
    for pattern in patterns:
        path = posixpath.normpath(posixpath.join(data_dir, pattern))
        matches += match_names(path, names) if re.search(r"[*?\[]", path) else [path]
    return list(dict.fromkeys(matches))


def _keep_main_type(names: list[str]) -> list[str]:
    """Keeps the most common file type, as `datasets` does. Repositories often hold the same rows in two formats."""
    types = {name: _JSON_TYPES.get(get_suffix(name), get_suffix(name)) for name in names}
    counts = Counter(types.values())
    main_type = max([*_PREFERRED_TYPES, *counts], key=lambda suffix: counts[suffix])
    return [name for name in names if types[name] == main_type]


def _list_saved_files(folder: Listing, prefix: str) -> list[str]:
    state = json.loads(_read_text(folder, prefix + SAVED_STATE))
    return [prefix + entry["filename"] for entry in state["_data_files"]]


def _read_text(folder: Listing, name: str) -> str:
    with parse_location(folder.locate(name)).open() as file:
        return bytes(file.read()).decode("utf-8-sig", errors="replace")
