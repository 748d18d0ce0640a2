"""Configuration of `raylm ui`."""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from raylm.config.base import BaseConfig, Location
from raylm.config.data import wrap_in_list
from raylm.config.load import Overrides, load_config
from raylm.config.serving import AUTHORITY, AbsolutePath, HostNames


def _check_server(url: str) -> str:
    if not re.fullmatch(rf"https?://{AUTHORITY.pattern}(/[^\s?#]*)?", url, AUTHORITY.flags):
        raise ValueError("is not the URL of a server. Write it as http://127.0.0.1:8000, without a password or query")
    return url


def _normalize_origin(origin: str) -> str:
    """Returns an origin as a browser sends it."""
    if not re.fullmatch(rf"https?://{AUTHORITY.pattern}/?", origin, AUTHORITY.flags):
        raise ValueError("is not an origin. Write it as https://ui.example.com:8443, without a path and wildcards")
    origin = origin.lower().removesuffix("/")
    return origin.removesuffix(":443" if origin.startswith("https:") else ":80")


class UiConfig(BaseConfig):
    """Configuration of `raylm ui`: the folder with the runs, and what users of the page and its API may do.

    Example:
        config = raylm.UiConfig(folder="runs", servers=("http://127.0.0.1:8000",), read_only=True)
    """

    folder: AbsolutePath = Field(default="runs", validate_default=True)
    """Folder with the runs. Uploads and new runs are written to it. On a cluster, all nodes must share it."""
    read_only: bool = False
    """Refuse uploads, and requests that start or stop anything: runs, exports, evaluations and chat servers."""
    models: Annotated[tuple[Location, ...], BeforeValidator(wrap_in_list)] = ()
    """Hub ids or folders of the models that may be trained. Default: the models of the recipes, and
    SmolLM2-135M-Instruct."""
    servers: Annotated[tuple[Annotated[str, AfterValidator(_check_server)], ...], BeforeValidator(wrap_in_list)] = ()
    """URLs of running servers for the chat, such as http://127.0.0.1:8000. For a run that none of them has, the web UI
    starts its own."""
    server_key_files: Annotated[tuple[Literal["none"] | AbsolutePath, ...], BeforeValidator(wrap_in_list)] = ()
    """Files with the API keys of `servers`: one for all, or one for each, with `none` for a server without a key.
    Default: the key in the environment variable VLLM_API_KEY, if set."""
    max_upload_mib: float = Field(default=512, gt=0)
    """Maximum size of an uploaded file in MiB."""
    token_file: AbsolutePath | None = None
    """File with the token, which then stays the same after a restart. If it does not exist, it is created with a random
    token. Default: a new token at each start."""
    allowed_hosts: HostNames = ()
    """Further names or IP addresses under which clients may reach the page (header `Host`), with any port. Always
    allowed: loopback addresses and `host`; with host=0.0.0.0, all IP addresses and the name of this machine."""
    allowed_origins: Annotated[
        tuple[Annotated[str, AfterValidator(_normalize_origin)], ...], BeforeValidator(wrap_in_list)
    ] = ()
    """Addresses at which browsers open the page if a reverse proxy changes the header `Host`, such as
    https://ui.example.com. By default, the header `Origin` must have the same host and port as `Host`."""
    host: str = Field(default="127.0.0.1", min_length=1)
    """Address to listen on."""
    port: int = Field(default=8300, ge=1, le=65535)
    """Port to listen on."""
    tls_cert_file: AbsolutePath | None = None
    """Certificate chain (PEM) for HTTPS."""
    tls_key_file: AbsolutePath | None = None
    """Private key (PEM, without passphrase) of the certificate."""
    cluster_address: str | None = None
    """Address of the Ray cluster that runs are submitted to. Default: the cluster of RAY_ADDRESS or of the current Ray
    job; otherwise runs are processes on this machine."""

    @model_validator(mode="after")
    def check_tls(self) -> Self:
        if (self.tls_cert_file is None) != (self.tls_key_file is None):
            raise ValueError("tls_cert_file needs tls_key_file, and the reverse. Set both")
        return self


def load_ui_config(source: str | Path | Mapping[str, Any] | UiConfig, overrides: Overrides = ()) -> UiConfig:
    """Returns the configuration of `raylm ui`.

    source: a folder, or a source that `load_config` accepts. Raises ConfigError.
    """
    is_folder = isinstance(source, str | os.PathLike) and not os.fspath(source).endswith((".yaml", ".yml"))
    return load_config(UiConfig, {"folder": source} if is_folder else source, overrides)
