"""Finds or downloads the folder that `raylm export` converts or uploads."""

from collections.abc import Callable
from pathlib import Path

from raylm.config.shared import ModelConfig
from raylm.models.files.folder import ModelLocation, locate_model, resolve_local_model
from raylm.models.resolved import ResolvedModel


def resolve_dequantized_folder(model: ResolvedModel, check: Callable[[ModelConfig], None]) -> Path:
    """Returns the result of `resolve_source_folder`, or its bf16 form if it `is_converted`.

    Args:
        check: Raises ModelError if the caller cannot use such a model. It is called before the download and the
            conversion.
    """
    from raylm.models.files.weight_files import is_converted, resolve_weights_folder

    location = locate_model(model.require_weights())
    config = ModelConfig(path=location.path)
    if not is_converted(config):
        return _fetch_folder(location)
    check(config)
    return Path(resolve_weights_folder(config))


def resolve_source_folder(model: ResolvedModel) -> Path:
    """Returns a model's local folder. Downloads it from the Hub or from object storage.

    Raises:
        RaylmError: The model can't be found or downloaded, or it's an adapter.
    """
    return _fetch_folder(locate_model(model.require_weights()))


def _fetch_folder(location: ModelLocation) -> Path:
    if location.kind != "hub":
        return Path(resolve_local_model(location.path))
    from raylm.models.files.weight_files import download_model

    return download_model(location.path)
