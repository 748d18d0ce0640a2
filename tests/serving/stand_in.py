"""`raylm deploy` with a stand-in for vLLM, and an autoscaler that reacts at once: python -m tests.serving.stand_in …"""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from ray.serve.config import AutoscalingConfig

from raylm.cli import main
from raylm.cluster.ray_internals import set_deployment_options
from raylm.errors import ServingError
from raylm.serving import application

QUICK = {"upscale_delay_s": 0, "metrics_interval_s": 0.2, "look_back_period_s": 1, "target_ongoing_requests": 0.01}


def make_replica_class() -> type:
    class StandIn:
        """Answers with its model's name, and loads once the model's folder has no file `slow`."""

        async def __init__(self, deployment, *, raylm_plan):
            from raylm.serving.stored_plan import parse_plan

            self._stored_plan = raylm_plan
            self._folder = Path(parse_plan(raylm_plan).get_model(deployment).args.model)
            while (self._folder / "slow").exists():
                await asyncio.sleep(0.1)
            if self._folder.name == "broken":
                raise ServingError(str(self._folder), "the engine did not start: no weights")

        async def read_plan(self):
            return self._stored_plan

        async def __serve_build_asgi_app__(self):
            from starlette.applications import Starlette
            from starlette.responses import JSONResponse
            from starlette.routing import Route

            async def respond(request):
                await asyncio.sleep(0.3 if request.method == "POST" else 0)
                return JSONResponse({"choices": [{"text": self._folder.name}]})

            return Starlette(routes=[Route("/{path:path}", respond, methods=["GET", "POST"])])

    return StandIn


@contextmanager
def autoscale_quickly(*, has_engine: bool) -> Iterator[None]:
    make_deployment = application._make_model_deployment

    def make(replica_class, model, **options):
        from ray import serve

        deployment = make_deployment(
            replica_class if has_engine else serve.ingress()(make_replica_class()), model, **options
        )
        if scaling := deployment._deployment_config.autoscaling_config:
            quick = AutoscalingConfig(**scaling.model_dump(exclude_unset=True) | QUICK)
            return set_deployment_options(deployment, autoscaling_config=quick)
        return deployment

    with mock.patch.object(application, "_make_model_deployment", make):
        yield


if __name__ == "__main__":
    engine, *words = sys.argv[1:]
    with autoscale_quickly(has_engine=engine == "vllm"):
        sys.exit(main(words))
