"""Serves models."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raylm.config.load import Overrides
    from raylm.config.serving import ServeConfig
    from raylm.data.sources.records import DeletedRecords
    from raylm.serving.deploy import Deployment
    from raylm.serving.server import Endpoint
    from raylm.serving.verify import Verification


def serve(
    model: str | Path | Mapping[str, Any] | ServeConfig, overrides: Overrides = ()
) -> AbstractContextManager[Endpoint]:
    """Serves a model with an OpenAI-compatible API: `with raylm.serve(model) as endpoint:`. `endpoint.url` is its URL.

    model: a model folder or hub id, a YAML file with a ServeConfig, a mapping or a ServeConfig. The server stops at the
    end of the block. Raises RaylmError.
    """
    from raylm.config.serving import load_serve_config

    resolved = load_serve_config(model, overrides)
    from raylm.serving.server import run_server

    return run_server(resolved)


def deploy(model: str | Path | Mapping[str, Any] | ServeConfig, overrides: Overrides = ()) -> Deployment:
    """Deploys a model on a running cluster, where it stays. Replaces a deployed version without losing requests.

    model: see `serve`. Returns when the new version responds. Raises RaylmError; the previous version then keeps
    running.
    """
    from raylm.config.serving import load_serve_config

    resolved = load_serve_config(model, overrides)
    from raylm.serving.deploy import deploy_app

    return deploy_app(resolved)


def verify(url: str, model: str | Path, api_key: str | None = None) -> Verification:
    """Says whether a server runs a trained model, with its tokenizer and chat template (docs/serving.md).

    url: URL of a server of raylm or vLLM, also with `#NAME` for one of its models. model: run directory, or folder of
    an exported model or adapter. The `verdict` of the result is `yes`, `no` or `cannot tell`, and only
    the first result is true. Raises RaylmError if the server does not respond, refuses the key or has no model NAME.
    """
    from raylm.serving.verify import verify_server

    return verify_server(url, Path(model).expanduser(), api_key)


def delete_records(folder: str | Path, key: str) -> DeletedRecords:
    """Deletes the recorded chats and feedback of one API key, as `raylm data delete` does (docs/feedback.md).

    folder: `record` of a server, which can keep running. key: name of the key. Raises DataError if the folder has no
    records of the key, or cannot be rewritten.
    """
    from raylm.data.sources.records import delete_records as delete_from_files

    return delete_from_files(Path(folder).expanduser(), key)
