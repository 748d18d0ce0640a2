"""Finds or downloads the folder that `raylm export` converts or uploads."""

from collections.abc import Callable
from pathlib import Path

from raylm.config.shared import ModelConfig
from raylm.models.files.folder import locate_model, resolve_local_model
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.resolved import ResolvedModel


def resolve_dequantized_folder(model: ResolvedModel, check: Callable[[ModelConfig], None]) -> Path:
    """Returns the result of `resolve_source_folder`, or its bf16 form if it `is_converted`.

    Args:
        check: Raises ModelError if the caller cannot use such a model. It is called before the download and the
            conversion.
    """
    from raylm.models.files.weight_files import is_converted, resolve_weights_folder

    location = locate_model(model.require_weights())
    config = ModelConfig(path=location, revision=resolve_commit(location))
    if not is_converted(config):
        return Path(resolve_local_model(config.path, config.revision))
    check(config)
    return Path(resolve_weights_folder(config))


def resolve_source_folder(model: ResolvedModel) -> Path:
    """Returns a model's local folder. Downloads it from the Hub or from object storage.

    Raises:
        RaylmError: The model can't be found or downloaded, or it's an adapter.
    """
    path = locate_model(model.require_weights())
    return Path(resolve_local_model(path, resolve_commit(path)))
