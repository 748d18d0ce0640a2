"""Serves a model with the Ray Serve CLI: serve run serve.chat:app model=runs/sft/export"""

from ray.serve import Application

from raylm.serving import build_app


def app(args: dict[str, str]) -> Application:
    """Builds the Serve application. args: command-line settings, the same as for `raylm serve`."""
    return build_app(args)
