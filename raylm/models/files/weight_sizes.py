"""Measures a model's weight files without downloading them."""

from functools import partial
from pathlib import Path

from raylm.models.files.download import fetch_model, open_model_uri
from raylm.models.files.folder import read_json
from raylm.models.files.hub_snapshot import INDEX_FILE
from raylm.storage.filesystem import get_scheme
from raylm.storage.hub_client import ask_for_commit
from raylm.storage.urls import HUB_TIMEOUT_S
from raylm.utils.threads import map_in_threads


def read_weight_sizes(model: str, revision: str | None = None) -> dict[Path, int]:
    """Returns the size of each weight file, by the path where this node has it or would download it.

    Leaves out other copies of the weights, such as Mistral's consolidated file. Passes on the Hub's errors, which have
    no common class.
    """
    from huggingface_hub import get_hf_file_metadata, hf_hub_url

    folder = Path(fetch_model(model, revision, weights=False))
    names = name_weight_files(folder)
    if get_scheme(model):
        source = open_model_uri(model)
        return {folder / name: (source / name).read_size() for name in names}
    if folder == Path(model) or all((folder / name).is_file() for name in names):
        return {folder / name: (folder / name).stat().st_size for name in names}
    ask_for_commit(model, "model", folder.name, is_needed=False)  # fails at once during an outage
    urls = [hf_hub_url(model, name, revision=folder.name) for name in names]  # a mirror's file list may have no sizes
    files = map_in_threads(partial(get_hf_file_metadata, timeout=HUB_TIMEOUT_S), urls)
    return {folder.parents[1] / f"blobs/{file.etag}": file.size or 0 for file in files}  # commits share blobs


def name_weight_files(folder: Path) -> list[str]:
    """Returns the names of a model's weight files, given a folder with at least its small files."""
    has_one_file = (folder / "model.safetensors").is_file()
    names = set() if has_one_file else set(read_json(folder / INDEX_FILE).get("weight_map", {}).values())
    return sorted(names) or ["model.safetensors"]
