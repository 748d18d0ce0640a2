"""Servers: vLLM's engine and OpenAI routes in each replica, behind HAProxy or Serve's Python proxy.

`build_app` and `ServeArgs` are for `serve run`, `serve deploy` and Serve YAML. `raylm serve` and `raylm deploy` are in
server.py and deploy.py.
"""

from typing import Any

from raylm.config.serving import ServeArgs as ServeArgs


def build_app(args: ServeArgs) -> Any:
    """Returns the application for Serve, from the arguments of a Serve YAML file or `serve run`. Raises RaylmError."""
    from raylm.serving.application import build_application, plan_for_serve

    return build_application(plan_for_serve(args))
