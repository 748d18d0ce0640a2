"""Writes models and adapters to folders that Transformers and vLLM can load.

`check_savable` catches unsavable files before a run starts.
"""

import copy
import json
import logging
import shutil
import tempfile
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from raylm.cluster.ray_jobs import check_outlasts_job
from raylm.config.shared import ModelConfig
from raylm.errors import ModelError, first_line
from raylm.exporting.shards import iterate_unique_tensors, write_model
from raylm.models.files.generation_config import DEFAULT_SAMPLING, has_sampling, list_eos_token_ids
from raylm.models.files.hub_snapshot import is_complete_snapshot, is_hub_id
from raylm.models.files.licenses import copy_licenses, is_own_file
from raylm.models.files.opened import open_model
from raylm.models.files.writing import get_loaded_commit, write_model_folder
from raylm.models.load import read_stored_dtype
from raylm.models.lora.base_model import BASE_FILE, sample_base
from raylm.models.template_defaults import remove_default_system
from raylm.models.tokenizer import load_tokenizer
from raylm.models.vision import PROCESSOR_FILES, accepts_images
from raylm.runs.outputs import check_uploads, is_occupied
from raylm.storage.paths import AnyPath
from raylm.utils.dtypes import DTYPES

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import GenerationConfig, PreTrainedModel, PreTrainedTokenizerBase

logger = logging.getLogger(__name__)

_VOCABULARY_FILES = ("*.model", "*.tiktoken", "vocab.*", "merges.txt", "added_tokens.json")
"""Transformers doesn't write these, but programs such as llama.cpp's converter read them. Mistral's tekken.json and
tokenizer.model.v3 are left out, because loaders that pick them ignore the trained chat template."""


def export_model(
    model: "PreTrainedModel",
    tokenizer: "PreTrainedTokenizerBase",
    target: Path,
    *,
    dtype: torch.dtype,
    end_tokens: Sequence[str],
    weights: Iterable[tuple[str, torch.Tensor]] | None = None,
) -> None:
    """Writes a model with its tokenizer and generation settings.

    If the base model has no sampling settings, the export gets DEFAULT_SAMPLING.

    Args:
        end_tokens: Special tokens that end assistant turns in training. Generation stops at these and the base model's.
        weights: Used instead of the model's own; see `write_model`.

    Raises:
        ModelError: A weight becomes infinite in `dtype`.
    """
    _set_for_inference(model, tokenizer, end_tokens)
    with write_model_folder(target, model.config) as scratch:
        write_model(model, iterate_unique_tensors(model) if weights is None else weights, scratch, dtype)
        tokenizer.save_pretrained(scratch)
        copy_base_files(model, scratch, tokenizer)


def _set_for_inference(
    model: "PreTrainedModel", tokenizer: "PreTrainedTokenizerBase", end_tokens: Sequence[str]
) -> None:
    """Sets the configuration and the generation settings of an export. For the arguments, see export_model."""
    model.config.use_cache = True
    if model.can_generate():
        model.generation_config = _make_generation_config(model, tokenizer, end_tokens)
    else:  # a reward model: Transformers needs this id to find the last token of a padded sequence
        model.config.pad_token_id = _choose_reward_pad_token_id(tokenizer)


def export_adapter(
    peft_model: "PeftModel", tokenizer: "PreTrainedTokenizerBase", target: Path, end_tokens: Sequence[str] = ()
) -> None:
    """Writes a PEFT adapter with the tokenizer and generation settings that `export_model` would write.

    A base model from the Hub is pinned to its commit.
    """
    model = peft_model.get_base_model()
    peft_model.active_peft_config.revision = get_loaded_commit(model.config)
    base = sample_base(model.name_or_path, get_loaded_commit(model.config))
    with write_model_folder(target, model.config) as scratch:
        # New tokens are part of the adapter. By default, PEFT would look up the base model on the Hub.
        peft_model.save_pretrained(scratch, safe_serialization=True, save_embedding_layers=False)
        (scratch / "README.md").unlink()  # an empty model card
        tokenizer.save_pretrained(scratch)
        copy_base_files(model, scratch, tokenizer)
        (scratch / BASE_FILE).write_text(json.dumps(base.weights))  # PEFT warns about extra keys in its own config
        if model.can_generate():
            _make_generation_config(model, tokenizer, end_tokens).save_pretrained(scratch)


def copy_base_files(model: "PreTrainedModel", folder: Path, tokenizer: "PreTrainedTokenizerBase | None") -> None:
    """Copies the base model's license and image processor, and its vocabulary files if they match `tokenizer`."""
    if not model.name_or_path:
        return
    base = model.name_or_path
    commit = get_loaded_commit(model.config)
    source = open_model(base, commit).fetch()
    if is_hub_id(base) and not is_complete_snapshot(base, source, "settings"):
        logger.warning("%s: copying only its cached license and vocabulary files", base)
    if accepts_images(model.config):
        for file in filter(Path.is_file, (source / name for name in PROCESSOR_FILES)):
            shutil.copyfile(file, folder / file.name)
    copy_licenses(source, folder)
    files = [file for pattern in _VOCABULARY_FILES for file in source.glob(pattern) if is_own_file(file)]
    if tokenizer is None or not files:
        return
    with suppress(ModelError):  # merging uses the adapter's tokenizer, so the base's doesn't have to load
        original = tokenizer if tokenizer.name_or_path == base else load_tokenizer(base, revision=commit)
        if tokenizer is original or tokenizer.get_vocab() == original.get_vocab():
            for file in files:
                shutil.copyfile(file, folder / file.name)


def check_savable(name: str, *writers: Callable[[Path], tuple[str, ...] | None]) -> None:
    """Raises ModelError if a configuration or tokenizer can be loaded but not saved.

    Args:
        name: The model, for the message.
        writers: The `save_pretrained` methods to test.
    """
    with tempfile.TemporaryDirectory() as folder:
        for write in writers:
            try:
                write(Path(folder))
            except Exception as error:  # each class writes its own files
                problem = f"its files can be loaded but not saved: {first_line(error)}"
                raise ModelError(name, problem, "Fix the file in the model's folder.") from None


def resolve_export_dtype(name: str, config: ModelConfig, *, scores: bool = False) -> torch.dtype:
    """Resolves `export.dtype`. `auto` means the base model's dtype, or fp32 for a reward model (`scores=True`)."""
    if name != "auto":
        return DTYPES[name]
    if scores:  # rounding to bf16 would change scores noticeably
        return torch.float32
    return read_stored_dtype(config)


def encode_sample_chat(tokenizer: "PreTrainedTokenizerBase") -> list[int]:
    """Returns the token IDs of a short question and its answer, in the model's chat template if it has one."""
    question = "What is the capital of France?"
    answer = "The capital of France is Paris."
    if not tokenizer.chat_template:
        return tokenizer(f"{question}\n{answer}")["input_ids"]
    chat: list[dict[str, object]] = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    template = remove_default_system(tokenizer.get_chat_template())  # a long prompt's logits would take gigabytes
    if question not in tokenizer.apply_chat_template(chat[:1], chat_template=template, tokenize=False):
        for message in chat:  # SmolVLM and LLaVA drop content that isn't a list of parts
            message["content"] = [{"type": "text", "text": message["content"]}]
    return tokenizer.apply_chat_template(chat, chat_template=template, return_dict=False)


def _choose_reward_pad_token_id(tokenizer: "PreTrainedTokenizerBase") -> int | None:
    """Returns the id of the padding token, or None if conversations end with it. In that case, Transformers would use
    the score of an earlier token. Without the id, it raises an error for padded sequences."""
    last = encode_sample_chat(tokenizer)[-1] if tokenizer.chat_template else tokenizer.eos_token_id
    return None if last == tokenizer.pad_token_id else tokenizer.pad_token_id


def _make_generation_config(
    model: "PreTrainedModel", tokenizer: "PreTrainedTokenizerBase", end_tokens: Sequence[str]
) -> "GenerationConfig":
    generation_config = copy.deepcopy(model.generation_config)
    if not has_sampling(generation_config.to_dict()):
        generation_config.update(**DEFAULT_SAMPLING)
    ids: list[int] = [tokenizer.convert_tokens_to_ids(token) for token in end_tokens]
    ids += list_eos_token_ids(model.generation_config.eos_token_id)
    ids += list_eos_token_ids(getattr(model.config.get_text_config(), "eos_token_id", None))
    generation_config.eos_token_id = list(dict.fromkeys(ids))
    return generation_config


def check_output_folder(target: AnyPath) -> None:
    """Raises ModelError if a folder or URI isn't empty, and RunDirError if it would be deleted with a Ray job or its
    bucket can't be written."""
    check_outlasts_job(str(target), "output")
    if is_occupied(target):
        raise ModelError(str(target), "exists and is not an empty folder.", "Delete it, or choose another output.")
    check_uploads(target)
