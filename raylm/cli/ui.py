"""`raylm ui`, which starts the web UI."""

import json
import sys
import tempfile
from argparse import Namespace
from contextlib import ExitStack
from typing import TYPE_CHECKING

import raylm
from raylm.cli.arguments import Commands, add_command, add_settings
from raylm.cli.output import show

if TYPE_CHECKING:
    from raylm.ui.server.run import UiEndpoint


def add(commands: Commands) -> None:
    """Declares ui."""
    ui = add_command(commands, "ui", _serve_ui, "start the web UI and its API to train, compare runs and chat", "runs")
    first = ("FOLDER", "the runs folder (default: runs), or a YAML file with settings")
    add_settings(ui, "raylm.config.ui:UiConfig", raylm.serve_ui, first=first)


def _serve_ui(options: Namespace) -> None:
    from raylm.config.load import load_config
    from raylm.config.ui import UiConfig

    config = load_config(UiConfig, options.config, options.overrides)
    with raylm.serve_ui(config) as page, ExitStack() as cleanup:
        token_file = config.token_file
        # A file or pipe is a log (from a Ray job, a container or systemd). Only a terminal gets the token.
        shows_token = sys.stdout.isatty() and not options.json
        if not shows_token and token_file is None:
            private_file = cleanup.enter_context(tempfile.NamedTemporaryFile("w", prefix="raylm-ui-token-"))
            private_file.write(f"{page.token}\n")
            private_file.flush()
            token_file = private_file.name
        try:
            if options.json:
                show(json.dumps({"url": page.url, "folder": page.folder, "token_file": token_file}))
            else:
                show(_describe_page(page, None if shows_token else token_file))
            page.wait()
        except KeyboardInterrupt:
            show("stopping the web UI; training runs continue", file=sys.stderr)


def _describe_page(page: "UiEndpoint", token_file: str | None) -> str:
    """Returns instructions for opening the web UI. Given a `token_file`, they show its path instead of the token."""
    if token_file is None:
        return f"Web UI for {page.folder} (Ctrl-C to stop):\n{page.login_url}"
    return f"Web UI for {page.folder}: {page.url}/\nThe token is in {token_file}, to keep it out of logs."
