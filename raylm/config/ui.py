"""Configuration for `raylm ui`."""

import re
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from raylm.config.base import BaseConfig, Location
from raylm.config.serving import AUTHORITY, AbsolutePath, HostNames


def _normalize_origin(origin: str) -> str:
    """Returns an origin as a browser sends it."""
    if not re.fullmatch(rf"https?://{AUTHORITY.pattern}/?", origin, AUTHORITY.flags):
        raise ValueError("is not an origin. Use the form https://ui.example.com:8443, with no path or wildcard")
    origin = origin.lower().removesuffix("/")
    return origin.removesuffix(":443" if origin.startswith("https:") else ":80")


class UiConfig(BaseConfig):
    """Configuration for `raylm ui`.

    Example:
        config = raylm.UiConfig(folder="runs", read_only=True)
    """

    KIND = "ui settings"
    ARGUMENT = "folder"

    folder: AbsolutePath = Field(default="runs", validate_default=True)
    """The runs folder, where uploads and new runs are written. On a cluster, all nodes must share it."""
    read_only: bool = False
    """Block uploads, and don't let users start or stop runs, exports, evaluations or chats."""
    models: tuple[Location, ...] = ()
    """The only models that users may train, as Hub IDs or folders. Default: any model on the Hugging Face Hub."""
    max_upload_mib: float = Field(default=512, gt=0)
    """Maximum upload size in MiB."""
    token_file: AbsolutePath | None = None
    """File that keeps the access token across restarts. If it doesn't exist, it's created with a random token. Default:
    a new token on every start."""
    allowed_hosts: HostNames = ()
    """Extra names or IP addresses to accept in the `Host` header, on any port. Loopback addresses and `host` are always
    allowed. With host=0.0.0.0, so are all IP addresses and this machine's name."""
    allowed_origins: tuple[Annotated[str, AfterValidator(_normalize_origin)], ...] = ()
    """The web UI's public addresses, such as https://ui.example.com, if a reverse proxy rewrites the `Host` header. By
    default, `Origin` must have the same host and port as `Host`."""
    host: str = Field(default="127.0.0.1", min_length=1)
    """Address to listen on."""
    port: int = Field(default=8300, ge=1, le=65535)
    """Port to listen on."""
    tls_cert_file: AbsolutePath | None = None
    """Certificate chain (PEM) for HTTPS."""
    tls_key_file: AbsolutePath | None = None
    """The certificate's private key (PEM, no passphrase)."""
    cluster_address: str | None = None
    """Address of the Ray cluster to submit runs to. The default is the same as for `cluster.address`. Without a
    cluster, or with `local`, runs start as local processes."""
    use_gpu: bool | Literal["auto"] = "auto"
    """Whether runs, evaluations and chats use GPUs. Set it on an autoscaling cluster that may have no GPU node."""

    @model_validator(mode="after")
    def check_tls(self) -> Self:
        if (self.tls_cert_file is None) != (self.tls_key_file is None):
            raise ValueError("tls_cert_file needs tls_key_file, and vice versa. Set both")
        return self
