"""The Python API for serving models and the web UI."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from raylm.sdk.calls import api_function, shows_log
from raylm.sdk.keywords import DEFAULT, Model, Source, drop_defaults

if TYPE_CHECKING:
    from raylm.config.load import Overrides
    from raylm.config.serving import ServeConfig
    from raylm.config.ui import UiConfig
    from raylm.serving.deploy import Deployment
    from raylm.serving.server import Endpoint
    from raylm.ui.server.run import UiEndpoint


@api_function
def serve(
    config: Source | ServeConfig = None,
    overrides: Overrides = (),
    *,
    model: Model = DEFAULT,
    name: str | None = DEFAULT,
    adapter: str | Path | None = DEFAULT,
    host: str = DEFAULT,
    port: int = DEFAULT,
    api_key_file: str | Path | None = DEFAULT,
    max_model_len: int | None = DEFAULT,
    dtype: Literal["auto", "bfloat16", "float16", "float32"] = DEFAULT,
    num_replicas: int | tuple[int, int] = DEFAULT,
    speculation: str | Mapping[str, Any] | None = DEFAULT,
    engine: Mapping[str, Any] = DEFAULT,
    **settings: Any,
) -> AbstractContextManager[Endpoint]:
    """Serves a model with an OpenAI-compatible API inside a `with` block (docs/serving.md).

    Args:
        config: A model, as with `model`. Or settings: a YAML file, a mapping or a `ServeConfig`.
        overrides: More settings, as in `train`.
        model: Hub ID, folder, URI or run.
        name: Model name for clients. Default: the folder's or run's name.
        adapter: Folder of a LoRA adapter to serve with the model.
        host: Address to listen on. Default: 127.0.0.1.
        port: Port to listen on. Default: 8000.
        api_key_file: File with the API key. Default: VLLM_API_KEY, if set.
        max_model_len: Context length in tokens. Default: the model's, or as much as fits.
        dtype: The engine's data type.
        num_replicas: Number of engines, or `(min, max)` to autoscale.
        speculation: Speculative decoding, such as `suffix` (docs/speculative-decoding.md).
        engine: vLLM options, such as `{"tensor_parallel_size": 2}`.
        settings: Any other setting (docs/configuration.md#raylm-serve).

    Returns:
        A context manager that yields the endpoint once it's ready.

    Raises:
        ConfigError: A setting is unknown or invalid.
        ModelError: The model cannot be loaded.
        MissingVllmError: vLLM is not installed.
        ClusterError: The cluster cannot be reached, or has no room for the replicas.
        ServingError: The server cannot start, for example because its port is in use.

    Example:
        with raylm.serve("runs/mine", port=8080) as endpoint:
            client = openai.OpenAI(base_url=f"{endpoint.url}/v1", api_key="unused")
            print(client.models.list())
    """
    from raylm.config.load import load_config
    from raylm.config.serving import ServeConfig

    keywords = drop_defaults(
        model=model,
        name=name,
        adapter=adapter,
        host=host,
        port=port,
        api_key_file=api_key_file,
        max_model_len=max_model_len,
        dtype=dtype,
        num_replicas=num_replicas,
        speculation=speculation,
        engine=engine,
        **settings,
    )
    resolved = load_config(ServeConfig, config, overrides, keywords)
    from raylm.serving.server import run_server

    return run_server(resolved)


@api_function
def deploy(
    config: Source | ServeConfig = None,
    overrides: Overrides = (),
    *,
    model: Model = DEFAULT,
    app_name: str = DEFAULT,
    cluster_address: str | None = DEFAULT,
    host: str = DEFAULT,
    port: int = DEFAULT,
    api_key_file: str | Path | None = DEFAULT,
    num_replicas: int | tuple[int, int] = DEFAULT,
    **settings: Any,
) -> Deployment:
    """Deploys a model to a running cluster and leaves it up. Upgrades an existing deployment without dropping requests.

    Args:
        config: A model, as with `model`. Or settings: a YAML file, a mapping or a `ServeConfig`.
        overrides: More settings, as in `train`.
        model: Hub ID, folder, URI or run.
        app_name: The application to create or upgrade. Default: raylm.
        cluster_address: The cluster's address. Default: RAY_ADDRESS, or your cluster from `ray start`.
        host: Address to listen on. Default: 127.0.0.1.
        port: Port to listen on. Default: 8000.
        api_key_file: File with the API key. Default: VLLM_API_KEY, if set.
        num_replicas: Number of engines, or `(min, max)` to autoscale.
        settings: Any other setting (docs/configuration.md#raylm-serve).

    Returns:
        The application, once the new version is ready.

    Raises:
        ClusterError: There is no running cluster.
        RaylmError: Same as `serve`. The previous version then keeps running.

    Example:
        print(raylm.deploy("/shared/runs/mine").url)
    """
    from raylm.config.load import load_config
    from raylm.config.serving import ServeConfig

    keywords = drop_defaults(
        model=model,
        app_name=app_name,
        cluster_address=cluster_address,
        host=host,
        port=port,
        api_key_file=api_key_file,
        num_replicas=num_replicas,
        **settings,
    )
    resolved = load_config(ServeConfig, config, overrides, keywords)
    from raylm.serving.deploy import deploy_app

    return deploy_app(resolved)


@shows_log
def list_deployments(*, cluster_address: str | None = None) -> list[Deployment]:
    """Returns a cluster's applications, with the models that they serve now and served before (docs/next-version.md).

    Args:
        cluster_address: The cluster's address. Default: RAY_ADDRESS, or your cluster from `ray start`.

    Returns:
        What `raylm deploy --status` shows. Empty if nothing is deployed.

    Raises:
        ClusterError: There is no running cluster.

    Example:
        for deployment in raylm.list_deployments():
            print(deployment.serving, deployment.previous)
    """
    from raylm.serving.deploy import list_deployments

    return list_deployments(cluster_address)


@api_function
def rollback(
    *, app_name: str | None = None, cluster_address: str | None = None, start_timeout_s: float = DEFAULT
) -> Deployment:
    """Restores the model that a deployment served before, without dropping requests (docs/next-version.md).

    That version gets its own generation settings back. The server keeps its current names, API keys, TLS and limits.
    Calling it again changes nothing, but waits for the first rollback to finish.

    Args:
        app_name: The application. Required if the cluster has any besides the default, raylm.
        cluster_address: The cluster's address. Default: RAY_ADDRESS, or your cluster from `ray start`.
        start_timeout_s: Seconds to wait for the model to start. Default: the application's.

    Returns:
        The application, once the restored version is ready.

    Raises:
        ClusterError: There is no running cluster, or it has no room for that version.
        ServingError: There is no earlier version, its files have changed, or it doesn't start. The current version
            then keeps running.

    Example:
        print(raylm.rollback().serving)
    """
    from raylm.serving.deploy import roll_back_app

    return roll_back_app(cluster_address, app_name, drop_defaults(start_timeout_s=start_timeout_s))


@api_function
def serve_ui(
    config: Source | UiConfig = None,
    overrides: Overrides = (),
    *,
    folder: str | Path = DEFAULT,
    host: str = DEFAULT,
    port: int = DEFAULT,
    models: str | Sequence[str] = DEFAULT,
    read_only: bool = DEFAULT,
    **settings: Any,
) -> AbstractContextManager[UiEndpoint]:
    """Runs the web UI and its API inside a `with` block (docs/ui.md).

    Args:
        config: The runs folder. Or settings: a YAML file, a mapping or a `UiConfig`.
        overrides: More settings, as in `train`.
        folder: The runs folder. Default: runs.
        host: Address to listen on. Default: 127.0.0.1.
        port: Port to listen on. Default: 8300.
        models: The only models that users may train.
        read_only: Don't allow uploads, or starting runs and chats.
        settings: Any other setting (docs/configuration.md#raylm-ui).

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
    from raylm.config.load import load_config
    from raylm.config.ui import UiConfig

    keywords = drop_defaults(folder=folder, host=host, port=port, models=models, read_only=read_only, **settings)
    resolved = load_config(UiConfig, config, overrides, keywords)
    from raylm.ui.server.run import run_ui

    return run_ui(resolved)
