"""Makes new model files from existing ones."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raylm.config.draft import DistillDraftConfig
    from raylm.config.load import Overrides
    from raylm.config.vocabulary import VocabularyConfig
    from raylm.weights.draft_training import DistillResult
    from raylm.weights.gguf_export import GgufResult
    from raylm.weights.merge import MergeResult
    from raylm.weights.quantization.quantize import QuantizeResult
    from raylm.weights.vocabulary.extend import VocabularyResult


def merge_adapter(
    adapter: str | Path, output: str | Path, *, base: str | Path | None = None, dtype: str = "auto"
) -> MergeResult:
    """Merges an adapter into its base model and writes the result to a folder.

    base: the base model. Default: the model that the adapter names. If the adapter was trained with new tokens that the
    base lacks, they are added. dtype: as `export.dtype`. Raises RaylmError.
    """
    from raylm.weights.merge import run_merge

    return run_merge(Path(adapter), Path(output), os.fspath(base) if base else None, dtype)


def quantize(
    model: str | Path, output: str | Path, type: str = "int4", data: str | Path | None = None
) -> QuantizeResult:
    """Quantizes a model for vLLM (docs/serving.md).

    model: run directory, folder or hub id. type: fp8, int8 or int4. data: dataset for the calibration of int4. Default:
    the rollouts or the training data of the run. The loss is measured on the evaluation data of the run, or else on
    `data`. Raises RaylmError, and then leaves no folder.
    """
    from raylm.weights.quantization.quantize import run_quantization

    return run_quantization(
        os.fspath(model), Path(output).expanduser().resolve(), type, os.fspath(data) if data else None
    )


def export_gguf(model: str | Path, file: str | Path, type: str = "auto") -> GgufResult:
    """Writes a model to a GGUF file, for llama.cpp, Ollama and LM Studio (docs/gguf.md).

    model: run directory, folder or hub id. type: f32, f16, bf16, q8_0 or q4_0; auto is bf16, or the type of an export
    whose change bf16 would lose. Raises RaylmError.
    """
    from raylm.weights.gguf_export import run_gguf_export

    return run_gguf_export(os.fspath(model), Path(file).expanduser(), type)


def push_to_hub(model: str | Path, repository: str) -> str:
    """Uploads a model to the Hugging Face hub and returns its URL.

    A new repository is private. In an existing one, a new commit replaces the weights.

    model: run directory or folder. repository: such as `my-org/my-model`. Raises RaylmError.
    """
    from raylm.weights.hub import upload_model

    return upload_model(os.fspath(model), repository)


def extend_vocabulary(
    config: str | Path | Mapping[str, Any] | VocabularyConfig, overrides: Overrides = ()
) -> VocabularyResult:
    """Adds tokens to a tokenizer and to its model, and writes both to a folder. Learns tokens from a corpus if asked
    to.

    config: a YAML file, a mapping or a VocabularyConfig. `corpus` accepts objects, as in `train`. Raises RaylmError.
    """
    from raylm.config.vocabulary import VocabularyConfig
    from raylm.data.sources.copies import copy_temporarily
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(VocabularyConfig, config, overrides)
    from raylm.weights.vocabulary.extend import check_extension, run_extension

    loaded.check_without_rows(check_extension)
    with copy_temporarily(loaded) as copied:
        return run_extension(copied)


def distill_draft(
    config: str | Path | Mapping[str, Any] | DistillDraftConfig, overrides: Overrides = ()
) -> DistillResult:
    """Trains a draft model for speculative decoding on the completions of a model, and measures the speed-up.

    config: a YAML file, a mapping or a DistillDraftConfig. `data` accepts objects, as in `train`. Raises RaylmError.
    """
    from raylm.config.draft import DistillDraftConfig
    from raylm.data.sources.copies import copy_for_results
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(DistillDraftConfig, config, overrides)
    from raylm.weights.draft_training import check_distillation, locate_completions, run_distillation

    loaded.check_without_rows(check_distillation)
    with copy_for_results(loaded, locate_completions(loaded.config)) as copied:
        return run_distillation(copied)
