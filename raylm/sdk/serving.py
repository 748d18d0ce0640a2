"""Serves models, and the page of `raylm ui`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.utils.display import shows_log

if TYPE_CHECKING:
    from raylm.config.load import Overrides
    from raylm.config.serving import ServeConfig
    from raylm.config.ui import UiConfig
    from raylm.serving.deploy import Deployment
    from raylm.serving.server import Endpoint
    from raylm.serving.verify import Verification
    from raylm.ui.server.run import UiEndpoint


@shows_log
def serve(
    model: str | Path | Mapping[str, Any] | ServeConfig, overrides: Overrides = ()
) -> AbstractContextManager[Endpoint]:
    """Serves a model with an OpenAI-compatible API until the end of a `with` block (docs/serving.md).

    Args:
        model: A run directory, model folder or hub id. Or the whole configuration: a YAML file, a mapping or a
            `ServeConfig`.
        overrides: Settings of the server, as in `train`.

    Returns:
        A context manager that yields the endpoint when it responds.

    Raises:
        ConfigError: A setting is unknown or invalid.
        ModelError: The model cannot be loaded.
        MissingVllmError: vLLM is not installed.
        ClusterError: The cluster cannot be reached, or has no space for the replicas.
        ServingError: The server cannot start, for example because its port is in use.

    Example:
        with raylm.serve("runs/mine", {"port": 8080}) as endpoint:
            client = openai.OpenAI(base_url=f"{endpoint.url}/v1", api_key="unused")
            print(client.models.list())
    """
    from raylm.config.serving import load_serve_config

    resolved = load_serve_config(model, overrides)
    from raylm.serving.server import run_server

    return run_server(resolved)


@shows_log
def deploy(model: str | Path | Mapping[str, Any] | ServeConfig, overrides: Overrides = ()) -> Deployment:
    """Deploys a model on a running cluster, where it stays. Replaces a deployed version without losing requests.

    Args:
        model: As for `serve`.
        overrides: Settings of the server, as in `train`.

    Returns:
        The application, when the new version responds.

    Raises:
        ClusterError: There is no running cluster.
        RaylmError: As for `serve`. The previous version then keeps running.

    Example:
        print(raylm.deploy("/shared/runs/mine", {"cluster_address": "auto"}).url)
    """
    from raylm.config.serving import load_serve_config

    resolved = load_serve_config(model, overrides)
    from raylm.serving.deploy import deploy_app

    return deploy_app(resolved)


@shows_log
def serve_ui(
    folder: str | Path | Mapping[str, Any] | UiConfig = "runs", overrides: Overrides = ()
) -> AbstractContextManager[UiEndpoint]:
    """Serves the page and the API of `raylm ui` until the end of a `with` block (docs/ui.md).

    Args:
        folder: The folder with the runs. Or the whole configuration: a YAML file, a mapping or a `UiConfig`.
        overrides: Settings of the page, as in `train`.

    Returns:
        A context manager that yields the endpoint when it responds. Runs continue after its end.

    Raises:
        ConfigError: A setting is unknown or invalid, or the folder or the token cannot be used.
        ClusterError: The cluster cannot be reached.
        ServingError: The page cannot start, for example because its port is in use.

    Example:
        with raylm.serve_ui("runs") as page:
            client = openai.OpenAI(base_url=f"{page.url}/v1", api_key=page.token)
            print(client.fine_tuning.jobs.list())
    """
    from raylm.config.ui import load_ui_config

    resolved = load_ui_config(folder, overrides)
    from raylm.ui.server.run import run_ui

    return run_ui(resolved)


def verify(url: str, model: str | Path, api_key: str | None = None) -> Verification:
    """Checks whether a server runs a trained model, with its tokenizer and chat template (docs/serving.md).

    Args:
        url: URL of a server of raylm or vLLM, also with `#NAME` for one of its models.
        model: Run directory, or folder of an exported model or adapter.
        api_key: The key of the server, if it needs one.

    Returns:
        The verdict: `yes`, `no` or `cannot tell`. The result is true only for `yes`.

    Raises:
        ServingError: The server does not respond, refuses the key or has no model NAME.

    Example:
        assert raylm.verify("http://127.0.0.1:8000", "runs/mine")
    """
    from raylm.serving.verify import verify_server
    from raylm.utils.remote_path import parse_path

    return verify_server(url, parse_path(model), api_key)
