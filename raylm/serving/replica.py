"""One replica: vLLM's AsyncLLM and vLLM's ASGI app in one process.

The proxy sends requests directly to vLLM's routes, so every route, parser and error is vLLM's. The only interface to
Serve is the method `__serve_build_asgi_app__`, which Ray Serve 2.60 calls after the constructor (documented at
`serve.ingress`). application.py deploys the class.
"""

import logging
import os
import re
from argparse import Namespace
from collections.abc import Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from raylm.config.serving import ModelArgs
from raylm.engines.engine_hooks import (
    export_engine_metrics,
    refuse_failed_structured_outputs,
    refuse_tokens_without_embedding,
)
from raylm.engines.openai_app import (
    build_openai_app,
    open_engine,
    parse_server_args,
    remove_elastic_scaling_routes,
    set_http_server,
)
from raylm.engines.precision import find_probe
from raylm.engines.tool_parsers import find_tokenizer_folder, supports_auto_tool_choice
from raylm.engines.vllm_engine import check_vllm, is_cpu_platform, shorten_socket_paths
from raylm.errors import ServingError
from raylm.models.folder import resolve_model_folder
from raylm.serving.engine_args import build_vllm_argv, get_served_name
from raylm.serving.engine_check import EngineCheck
from raylm.serving.lora.routes import check_base_models, serve_adapters
from raylm.serving.middleware.access_log import open_replica_access_log
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.middleware.auth import DEFAULT_KEY_NAME, KEY_VARIABLE, ApiKey, hash_key
from raylm.serving.middleware.metrics import make_request_counter
from raylm.serving.middleware.usage import UsageMiddleware, track_engine_requests
from raylm.serving.processes import kill_group_at_exit
from raylm.serving.proxy import make_private
from raylm.serving.recording.feedback import add_feedback_route
from raylm.serving.recording.recorder import Recorder, RecordingMiddleware
from raylm.serving.request_validation import add_request_validation

logger = logging.getLogger("ray.serve")  # the replica's log

_ENGINE_ERROR = re.compile(r"^\((?:EngineCore|Worker)[^)]*\) ERROR [^\]]*\] ([\w.]*(?:Error|Exception)\b.*)$", re.M)


class Replica:
    """Holds the engine for the life of a Serve replica.

    guard: settings of admission control; None if the gateway does it. adapters: `PlannedModel.adapters`. The
    replica does not start if one of them was trained on another model. Later adapters and later exports cannot prevent
    a restart.
    """

    async def __init__(  # type: ignore[misc]  # Serve awaits it
        self,
        args: ModelArgs,
        guard: AdmissionSettings | None,
        adapters: Mapping[str, str] | None = None,
        plan: object = None,
    ) -> None:
        """Starts the engine. Raises ServingError with vLLM's reason if it does not start."""
        node_key = os.environ.pop(KEY_VARIABLE, None)  # vLLM would protect only /v1 with it; Guard protects all routes
        os.environ.pop("VLLM_CPU_KVCACHE_SPACE", None)  # it would override kv_cache_gib
        if args.adapter or args.adapters:  # vLLM's own routes would load any path that a client sends
            os.environ.pop("VLLM_ALLOW_RUNTIME_LORA_UPDATING", None)
        os.environ.setdefault("VLLM_WORKER_MULTIPROC_METHOD", "spawn")
        self._guard = (
            guard.with_fallback_key(ApiKey(DEFAULT_KEY_NAME, hash_key(node_key), record=True))
            if guard and node_key
            else guard
        )
        self._exit_stack = AsyncExitStack()
        kill_group_at_exit()
        if socket := os.environ.get("RAY_SERVE_HAPROXY_SOCKET_PATH"):  # on a node that joined after the start of Serve
            with suppress(OSError):  # a folder of another user, in a Serve that raylm has not started
                make_private(os.path.dirname(socket))
        self._args = args
        self._adapters = adapters or {}
        self._plan = plan
        self._recorder = Recorder(args.record, args.record_filter) if args.record else None
        check_vllm(args.model)
        shorten_socket_paths()
        folder = resolve_model_folder(args.model)
        tokenizer = find_tokenizer_folder(folder, args.engine)
        self._model_may_choose = supports_auto_tool_choice(args.tool_call_parser, args.engine, tokenizer)
        self._namespace = build_server_args(args, folder, tokenizer)
        try:
            self._engine = await self._exit_stack.enter_async_context(open_engine(self._namespace))
            export_engine_metrics(self._engine)
            await self._answer_once()
            self._check = EngineCheck(self._engine, args)
            await self._check.check_model(find_probe(folder, args.engine.get("revision")))
        except Exception as error:
            # vLLM can raise any exception here, and the reason may be only in the log of the engine's own process.
            raise ServingError(args.model, f"the engine did not start: {_reason(error)}") from error

    async def __serve_build_asgi_app__(self) -> Any:
        """Returns vLLM's FastAPI app with our middleware. The engine stops at the end of the app's lifespan.

        A request passes admission control (middleware/admission.py), the token counts (serving/middleware/usage.py),
        the recording (serving/recording/recorder.py), vLLM's middleware, and the checks of its content
        (serving/request_validation.py), which also load its adapter. Then it reaches vLLM's route.
        """
        app = await build_openai_app(self._engine, self._namespace)
        remove_elastic_scaling_routes(app)
        await check_base_models(self._check, self._args, self._adapters)
        models = app.state.openai_serving_models
        load_adapter = await serve_adapters(
            models, self._engine, self._args, self._exit_stack, self._check, self._adapters
        )
        add_request_validation(app, supports_auto_tool_choice=self._model_may_choose, load_adapter=load_adapter)
        refuse_failed_structured_outputs(self._engine)
        refuse_tokens_without_embedding(self._engine)
        track_engine_requests(self._engine, share_prefix_cache=self._args.share_prefix_cache)
        name = get_served_name(self._args)
        add_feedback_route(app, self._recorder, [name, *self._args.aliases])
        set_http_server(app, ReplicaProcess())
        # `add_middleware` does not work here, because vLLM's build_app has already built the middleware stack.
        vllm_app: Any = app.middleware_stack or app.build_middleware_stack()
        tokenizer = self._engine.output_processor.tokenizer
        recorded_app = RecordingMiddleware(
            vllm_app, name, self._recorder, tokenizer, self._namespace.default_chat_template_kwargs
        )
        app.middleware_stack = UsageMiddleware(recorded_app, self._engine, name)
        if self._guard is not None:
            if self._guard.access_log:
                open_replica_access_log()
            app.middleware_stack = AdmissionMiddleware(
                app.middleware_stack, self._guard, observe=make_request_counter()
            )
        vllm_lifespan = app.router.lifespan_context

        @asynccontextmanager
        async def lifespan(app: Any) -> Any:
            async with self._exit_stack, vllm_lifespan(app) as state:
                yield state

        app.router.lifespan_context = lifespan
        return app

    async def _answer_once(self) -> None:
        """Generates one token, so that a model that fails in the forward pass fails before clients send requests."""
        from vllm import SamplingParams

        if "generate" in await self._engine.get_supported_tasks():
            prompt = {"prompt_token_ids": [0]}
            async for _ in self._engine.generate(prompt, SamplingParams(max_tokens=1), request_id="raylm-start"):
                pass

    async def read_plan(self) -> object:
        """Returns the ServePlan with which this replica was started (running_plan.py)."""
        return self._plan

    async def check_health(self) -> None:
        """Exits the process if the engine is dead, so that Serve replaces the replica."""
        if self._engine.errored:
            ReplicaProcess().should_exit = True


class ReplicaProcess:
    """Replaces vLLM's HTTP server object, whose `should_exit` vLLM sets when a request finds the engine dead.

    The process then exits immediately. If it kept answering with errors, it would look like the least busy replica and
    get most of the requests. Clients see a closed connection and can retry; a gateway uses another replica.
    """

    @property
    def should_exit(self) -> bool:
        """False as long as the process runs. Setting it exits the process."""
        return False

    @should_exit.setter
    def should_exit(self, _: bool) -> None:
        logger.error("The engine is dead. This replica exits, and Serve starts another one.")
        os._exit(1)


def build_server_args(args: ModelArgs, folder: str, find_tokenizer_folder: str | None = None) -> Namespace:
    """Returns the arguments of vLLM's server for this machine. Raises ServingError if vLLM's parser refuses one."""
    import torch

    from raylm.utils.dtypes import has_native_bf16

    on_cpu = is_cpu_platform()
    native_bf16 = has_native_bf16(torch.device("cpu"))
    argv = build_vllm_argv(args, folder, on_cpu=on_cpu, native_bf16=native_bf16, tokenizer=find_tokenizer_folder)
    return parse_server_args(argv)


def _reason(error: Exception) -> str:
    """Returns the first error that the engine's processes logged, else the exception itself, in one line."""
    log = Path(os.readlink("/proc/self/fd/1")) if Path("/proc/self/fd/1").exists() else Path()
    text = log.read_text(errors="replace") if log.is_file() else ""
    logged = _ENGINE_ERROR.search(text)
    return logged[1].strip() if logged else " ".join(str(error).split()) or repr(error)
