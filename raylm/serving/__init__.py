"""Servers: vLLM's engine and OpenAI routes in each replica, behind HAProxy or Serve's Python proxy.

`build_app` and `ServeArgs` are for `serve run`, `serve deploy` and Serve YAML. `raylm serve` and `raylm deploy` are in
server.py and deploy.py. Each makes a plan (plan.py) and a Serve application from it (application.py).
middleware/__init__.py describes the way of a request.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raylm.config.serving import ServeArgs as ServeArgs

if TYPE_CHECKING:
    from ray.serve import Application


def build_app(args: ServeArgs | Mapping[str, Any]) -> "Application":
    """Returns the application for Serve, from the arguments of a Serve YAML file or `serve run`. Raises RaylmError.

    With only ServeArgs as the annotation, Serve would validate the arguments itself, without raylm's error messages.
    """
    from raylm.config.load import load_config
    from raylm.serving.application import build_application, plan_for_serve

    if not isinstance(args, ServeArgs):
        args = load_config(ServeArgs, args)
    return build_application(plan_for_serve(args))
