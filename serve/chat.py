"""serve run serve.chat:app model=runs/sft/export"""

from ray.serve import Application

from raylm.serving import build_app


def app(args: dict[str, str]) -> Application:
    """Returns the application. args: the settings on the command line, as for `raylm serve`."""
    return build_app(args)
