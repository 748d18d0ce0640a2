"""OpenAI-compatible serving: each replica runs vLLM's engine and routes, behind HAProxy or Serve's Python proxy.

`build_app` and `ServeArgs` are for `serve run`, `serve deploy` and Serve YAML. `raylm serve` and `raylm deploy` are in
server.py and deploy.py. Each makes a plan (plan.py) and a Serve application from it (application.py).
middleware/__init__.py traces a request's path.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raylm.config.serving import ServeArgs as ServeArgs

if TYPE_CHECKING:
    from ray.serve import Application


def build_app(args: ServeArgs | Mapping[str, Any]) -> "Application":
    """Builds the Serve application from the arguments in a Serve YAML file or `serve run`.

    The annotation includes `Mapping` so that Serve leaves validation to raylm, which has clearer error messages.

    Raises:
        RaylmError: The arguments are invalid, or the model can't be served on the cluster.
    """
    from raylm.config.load import load_config
    from raylm.serving.application import build_application, plan_for_serve
    from raylm.serving.serve_run import connect_for_serve_run

    if not isinstance(args, ServeArgs):
        args = load_config(ServeArgs, args)
    with connect_for_serve_run():
        plan = plan_for_serve(args)
    return build_application(plan)
