"""Configuration of `raylm ui`."""

from typing import Annotated, Literal

from pydantic import BeforeValidator, Field

from raylm.config.base import BaseConfig, Location
from raylm.config.data import wrap_in_list
from raylm.config.serving import AbsoluteLocation


class UiConfig(BaseConfig):
    """Configuration of `raylm ui`: the folder with the runs, and what users of the page and its API may do.

    Example:
        config = raylm.UiConfig(folder="runs", servers=("http://127.0.0.1:8000",), read_only=True)
    """

    folder: AbsoluteLocation = Field(default="runs", validate_default=True)
    """Folder with the runs. Uploads and new runs are written to it. On a cluster, all nodes must share it."""
    read_only: bool = False
    """Refuse uploads, and requests that start, stop or resume a run."""
    models: Annotated[tuple[Location, ...], BeforeValidator(wrap_in_list)] = ()
    """Hub ids or folders of the models that may be trained. Default: the models of the recipes, and
    SmolLM2-135M-Instruct."""
    servers: Annotated[tuple[str, ...], BeforeValidator(wrap_in_list)] = ()
    """URLs of the servers that the chat may use, such as http://127.0.0.1:8000."""
    server_key_files: Annotated[tuple[Literal["none"] | AbsoluteLocation, ...], BeforeValidator(wrap_in_list)] = ()
    """Files with the API keys of `servers`: one for all, or one for each, with `none` for a server without a key.
    Default: the key in the environment variable VLLM_API_KEY, if set."""
    max_upload_mib: float = Field(default=512, gt=0)
    """Maximum size of an uploaded file in MiB."""
    cluster_address: str | None = None
    """Address of a running Ray cluster. Default: as for `cluster.address` of a training."""
