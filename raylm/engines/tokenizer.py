"""Gives vLLM the tokenizer that training uses.

vLLM's processes each load the tokenizer from a folder, so one that needs repair is saved in the user's cache first.
"""

import hashlib
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.models.files.folder import convert_once
from raylm.models.tokenizer import check_spaces
from raylm.models.tokenizer_repair import repair_tokenizer
from raylm.storage.locks import work_folder

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerFast


def make_tokenizer_options(folder: str, engine: Mapping[str, Any]) -> dict[str, str]:
    """Returns vLLM's `tokenizer` argument for this node, or nothing if its default is right.

    Args:
        folder: As returned by `find_tokenizer_folder`.
        engine: The options under vLLM's names.

    Raises:
        ModelError: The tokenizer loses spaces.
    """
    unchanged = {"tokenizer": folder} if engine.get("tokenizer") else {}
    if engine.get("skip_tokenizer_init") or not Path(folder, "tokenizer.json").is_file():
        return unchanged

    from transformers import AutoTokenizer

    try:
        tokenizer = AutoTokenizer.from_pretrained(folder, trust_remote_code=bool(engine.get("trust_remote_code")))
    except Exception:  # vLLM has its own classes for some models, and otherwise fails with the same error
        return unchanged
    repaired = repair_tokenizer(tokenizer, Path(folder))
    check_spaces(repaired or tokenizer, folder)
    return {"tokenizer": str(_save_in_cache(repaired, Path(folder)))} if repaired else unchanged


def _save_in_cache(tokenizer: "PreTrainedTokenizerFast", source: Path) -> Path:
    """Saves a tokenizer in a folder that's named after its content, and returns the folder."""
    from transformers import LlamaConfig

    from raylm.models.vision import PROCESSOR_FILES  # imports PyTorch

    with tempfile.TemporaryDirectory() as scratch:
        tokenizer.save_pretrained(scratch)
        # vLLM logs errors without a config.json. The model's own won't do, because types such as qwen2 force a class.
        LlamaConfig().save_pretrained(scratch)
        for name in (*PROCESSOR_FILES, "chat_template.json"):  # vLLM prefers the processor's chat template
            if (source / name).is_file():
                shutil.copyfile(source / name, Path(scratch, name))
        files = sorted(filter(Path.is_file, Path(scratch).rglob("*")))
        digest = hashlib.sha256(b"".join(file.name.encode() + file.read_bytes() for file in files))

        def copy_files(target: Path) -> None:
            with work_folder(target) as work:
                shutil.copytree(scratch, work / "tokenizer").rename(target)

        return convert_once(f"tokenizer-{digest.hexdigest()[:16]}", copy_files)
