"""The Python API for serving models and the web UI."""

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
    """Serves a model with an OpenAI-compatible API inside a `with` block (docs/serving.md).

    Args:
        model: A run directory, model folder or Hub ID. Or the whole configuration: a YAML file, a mapping or a
            `ServeConfig`.
        overrides: Server settings to override, as in `train`.

    Returns:
        A context manager that yields the endpoint once it's ready.

    Raises:
        ConfigError: A setting is unknown or invalid.
        ModelError: The model cannot be loaded.
        MissingVllmError: vLLM is not installed.
        ClusterError: The cluster cannot be reached, or has no room for the replicas.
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
    """Deploys a model to a running cluster and leaves it up. Upgrades an existing deployment without dropping requests.

    Args:
        model: Same as `serve`.
        overrides: Server settings to override, as in `train`.

    Returns:
        The application, once the new version is ready.

    Raises:
        ClusterError: There is no running cluster.
        RaylmError: Same as `serve`. The previous version then keeps running.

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
    """Runs the web UI and its API inside a `with` block (docs/ui.md).

    Args:
        folder: The runs folder. Or the whole configuration: a YAML file, a mapping or a `UiConfig`.
        overrides: Web UI settings to override, as in `train`.

    Returns:
        A context manager that yields the endpoint once it's ready. Training runs continue after it exits.

    Raises:
        ConfigError: A setting is unknown or invalid, or the folder or the token cannot be used.
        ClusterError: The cluster cannot be reached.
        ServingError: The web UI cannot start, for example because its port is in use.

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
    """Checks that a server has the weights, tokenizer and chat template you trained (docs/serving.md).

    Args:
        url: URL of a raylm or vLLM server. Append `#NAME` to pick one of its models.
        model: Run directory, or folder of an exported model or adapter.
        api_key: The server's API key, if it needs one.

    Returns:
        The verdict: `yes`, `no` or `cannot tell`. The result is truthy only for `yes`.

    Raises:
        ServingError: The server does not respond, rejects the key or has no model NAME.

    Example:
        assert raylm.verify("http://127.0.0.1:8000", "runs/mine")
    """
    from raylm.serving.verify import verify_server
    from raylm.utils.remote_path import parse_path

    return verify_server(url, parse_path(model), api_key)
