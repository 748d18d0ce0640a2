"""The Python API for merging, converting, uploading and extending models."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.sdk.calls import api_function
from raylm.sdk.keywords import DEFAULT, Data, Model, Source, drop_defaults

if TYPE_CHECKING:
    from raylm.config.load import Overrides
    from raylm.config.vocabulary import VocabularyConfig
    from raylm.exporting.gguf_export import GgufResult
    from raylm.exporting.merge import MergeResult
    from raylm.exporting.vocabulary.extend import VocabularyResult


@api_function
def merge_adapter(
    adapter: str | Path, output: str | Path, *, base: Model | None = None, dtype: str = "auto"
) -> MergeResult:
    """Merges an adapter into its base model and writes the result to a folder.

    If the adapter was trained with new tokens that the base lacks, they are added.

    Args:
        adapter: Folder or URI of a PEFT adapter.
        output: Folder or URI for the merged model.
        base: The base model. Default: from the adapter's configuration.
        dtype: See `export.dtype`.

    Returns:
        The folder, and how much of the adapter's change it keeps.

    Raises:
        RaylmError: The adapter doesn't match the base model, or `output` cannot be written.

    Example:
        raylm.merge_adapter("runs/mine/adapter", "merged")
    """
    from raylm.exporting.merge import check_merge, run_merge
    from raylm.runs.outputs import parse_output
    from raylm.training.exports import run_conversion

    target = parse_output(output)
    check_merge(target, dtype)
    return run_conversion(partial(run_merge, dtype=dtype), target, location=adapter, base=base)


@api_function
def export_gguf(model: Model, file: str | Path, type: str = "auto") -> GgufResult:
    """Writes a model to a GGUF file, for llama.cpp, Ollama and LM Studio (docs/exports.md).

    Ollama's Modelfile goes beside it: `mine.Modelfile` for `mine.gguf`.

    Args:
        model: Run directory, folder, URI or Hub ID.
        file: The file or URI to write.
        type: `f32`, `f16`, `bf16`, `q8_0` or `q4_0`. `auto` is bf16, or the export's type if bf16 would lose updates.

    Returns:
        The file, its type, its size and its Modelfile.

    Raises:
        RaylmError: The architecture is not supported, or the file cannot be written.

    Example:
        raylm.export_gguf("runs/mine", "mine.gguf", "q8_0")
    """
    from raylm.exporting.gguf_export import run_gguf_export
    from raylm.exporting.gguf_writer import check_gguf_target
    from raylm.runs.outputs import parse_output
    from raylm.training.exports import run_conversion

    target = parse_output(file)
    check_gguf_target(target, type)
    return run_conversion(partial(run_gguf_export, gguf_type=type), target, model=model)


@api_function
def push_to_hub(model: Model, repository: str) -> str:
    """Uploads a model to the Hugging Face Hub.

    A new repository is private. In an existing one, a new commit replaces the weights.

    Args:
        model: Run directory or folder.
        repository: Repository name, such as `my-org/my-model`.

    Returns:
        The model's URL.

    Raises:
        RaylmError: There is no such model, or the Hub rejects the upload.

    Example:
        print(raylm.push_to_hub("runs/mine", "my-org/my-model"))
    """
    from raylm.exporting.hub import upload_model

    return upload_model(os.fspath(model), repository)


@api_function
def extend_vocabulary(
    config: Source | VocabularyConfig = None,
    overrides: Overrides = (),
    *,
    model: Model = DEFAULT,
    output: str | Path = DEFAULT,
    tokens: str | Sequence[str] = DEFAULT,
    special: str | Sequence[str] = DEFAULT,
    corpus: Data = DEFAULT,
    size: int | None = DEFAULT,
    **settings: Any,
) -> VocabularyResult:
    """Adds tokens to a tokenizer and to its model, and writes both to a folder (docs/exports.md).

    The tokens are listed in the configuration, or learned from a corpus.

    Args:
        config: A model, as with `model`. Or settings: a YAML file, a mapping or a `VocabularyConfig`.
        overrides: More settings, as in `train`.
        model: Hub ID, folder, URI or run.
        output: A new folder or URI for the extended model.
        tokens: Strings that become one token each.
        special: Control tokens, such as `<|act|>`. They're hidden in answers, so use `tokens` for visible tags.
        corpus: Datasets to learn tokens from, as in `train`.
        size: Number of tokens to learn from `corpus`.
        settings: Any other setting (docs/configuration.md#raylm-vocab-extend).

    Returns:
        The folder, and how many tokens were added.

    Raises:
        RaylmError: The corpus or the model cannot be read, or `output` cannot be written.

    Example:
        raylm.extend_vocabulary("openai-community/gpt2", tokens=["raylm"], output="extended")
    """
    from raylm.config.vocabulary import VocabularyConfig
    from raylm.data.snapshots.folders import snapshot_temporarily
    from raylm.data.snapshots.objects import load_with_objects

    keywords = drop_defaults(
        model=model, output=output, tokens=tokens, special=special, corpus=corpus, size=size, **settings
    )
    loaded = load_with_objects(VocabularyConfig, config, overrides, keywords)
    from raylm.exporting.vocabulary.extend import check_extension, run_extension

    loaded.check_without_rows(check_extension)
    with snapshot_temporarily(loaded) as saved:
        return run_extension(saved)
