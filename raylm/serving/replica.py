"""A Serve replica that runs vLLM's AsyncLLM and ASGI app in one process.

The proxy sends requests directly to vLLM's routes, so every route, parser and error is vLLM's. The only interface to
Serve is the method `__serve_build_asgi_app__`, which Ray Serve calls after the constructor (documented at
`serve.ingress`). application.py deploys the class.
"""

import logging
import math
import os
import re
from argparse import Namespace
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any

from fastapi import FastAPI

from raylm.config.serving import ModelArgs
from raylm.engines.defaults import prepare_engine
from raylm.engines.engine_hooks import (
    add_overridden_end_tokens,
    constrain_text_completions,
    export_engine_metrics,
    refuse_failed_structured_outputs,
    refuse_tokens_without_embedding,
)
from raylm.engines.openai_app import (
    build_openai_app,
    get_serving_models,
    open_engine,
    parse_server_args,
    remove_unsafe_routes,
    set_http_server,
    set_model_root,
)
from raylm.engines.request_parsing import list_tokenizer_arguments
from raylm.engines.speculative import fetch_draft
from raylm.engines.stream_merging import merge_busy_streams
from raylm.engines.tokenizer import make_tokenizer_options
from raylm.engines.tool_parsers import find_tokenizer_folder, supports_auto_tool_choice
from raylm.engines.vllm_engine import check_vllm, has_engine_bf16, import_vllm, is_cpu_platform, shorten_socket_paths
from raylm.engines.vllm_errors import find_start_error, read_engine_output
from raylm.errors import ServingError, explain_non_finite
from raylm.models.files.download import watch_hub_download
from raylm.models.files.hub_snapshot import is_hub_id
from raylm.models.files.opened import open_model
from raylm.models.versions import explain_unknown_type
from raylm.serving.announcements import announce_activity, announce_choices
from raylm.serving.engine_args import build_vllm_argv, get_served_name
from raylm.serving.ingress import add_admission
from raylm.serving.lora.generation import add_adapter_end_tokens
from raylm.serving.lora.routes import AdapterResolver, serve_adapters
from raylm.serving.middleware.admission import AdmissionSettings
from raylm.serving.middleware.api_keys import KEY_VARIABLE, make_single_key
from raylm.serving.middleware.asgi import App
from raylm.serving.middleware.usage import UsageMiddleware, track_engine_requests
from raylm.serving.plan import PlannedModel
from raylm.serving.planned_files import fetch_planned_files
from raylm.serving.processes import kill_group_at_exit
from raylm.serving.proxy import make_private
from raylm.serving.request_validation import add_request_validation
from raylm.serving.stored_plan import parse_plan
from raylm.utils.activity import listen_to_activity, poll_activity, report_activity
from raylm.utils.cores import count_cores

logger = logging.getLogger("ray.serve")  # the replica's log

_LOADED_PERCENT = re.compile(r"Loading safetensors.*?(\d+)% Completed")


class Replica:
    """Holds the engine for the life of a Serve replica.

    Args:
        deployment: The name of the deployment whose model it runs.
        raylm_plan: The whole server's plan, from `dump_plan`.
    """

    async def __init__(self, deployment: str, *, raylm_plan: str) -> None:  # type: ignore[misc]  # Serve awaits it
        """Starts the engine, and tells the waiting command how that goes."""
        self._stored_plan = raylm_plan
        plan = parse_plan(raylm_plan)
        model = plan.get_model(deployment)
        with listen_to_activity(partial(announce_activity, plan)):
            await self.start(model, None if plan.has_gateway else plan.admission)
        model_config = self._engine.model_config
        dtype = str(model_config.dtype).removeprefix("torch.")
        announce_choices(plan, model.args, max_model_len=model_config.max_model_len, dtype=dtype)

    async def start(self, model: PlannedModel, admission: AdmissionSettings | None) -> None:
        """Starts the engine. `admission` is None behind a gateway.

        Raises:
            ServingError: The model's files aren't the planned ones, or vLLM doesn't start.
        """
        args = model.args
        node_key = os.environ.pop(KEY_VARIABLE, None)  # vLLM's own key check only covers /v1
        os.environ.pop("VLLM_CPU_KVCACHE_SPACE", None)  # it would override kv_cache_gib
        if args.adapter or args.adapters:  # vLLM's own routes would load any path that a client sends
            os.environ.pop("VLLM_ALLOW_RUNTIME_LORA_UPDATING", None)
        os.environ.setdefault("VLLM_WORKER_MULTIPROC_METHOD", "spawn")
        if model.uses_all_cores:
            os.environ["OMP_NUM_THREADS"] = str(count_cores())  # the driver only knows its own node's cores
        if admission and node_key:
            admission = admission.with_fallback_key(make_single_key(node_key))
        self._admission = admission
        self._exit_stack = AsyncExitStack()
        kill_group_at_exit()
        socket_path = os.environ.get("RAY_SERVE_HAPROXY_SOCKET_PATH")
        if socket_path:  # a node that joined after Serve started doesn't have the folder yet
            with suppress(OSError):  # if raylm didn't start Serve, the folder may belong to another user
                make_private(os.path.dirname(socket_path))
        self._adapters = model.adapters
        logger.debug("starting an engine for %s", args.model)
        report_activity("checking the model's files")  # restarts the start timeout, now that there's a node
        check_vllm(fetch_planned_files(model, weights=False).model, args.engine.get("revision"))
        shorten_socket_paths()
        report_activity("importing vLLM")
        import_vllm()
        report_activity("")
        self._args = fetch_planned_files(model, weights=True)
        with watch_hub_download(args.model, args.engine.get("download_dir")), poll_activity(_describe_loading):
            await self._start_engine(self._args, where=args.model)
        fetch_planned_files(model, weights=False)  # a folder may have been replaced while the engine read it

    async def _start_engine(self, args: ModelArgs, *, where: str) -> None:
        from raylm.models.files.weight_files import resolve_engine_folder  # imports PyTorch

        folder = resolve_engine_folder(args.model, args.engine)
        tokenizer_folder = find_tokenizer_folder(folder, args.engine)
        self._supports_auto_tool_choice = supports_auto_tool_choice(
            args.tool_call_parser, args.engine, tokenizer_folder
        )
        self._server_args = build_server_args(args, folder, tokenizer_folder)
        try:
            self._engine = await self._exit_stack.enter_async_context(open_engine(self._server_args))
            export_engine_metrics(self._engine)
            await self._generate_one_token(where)
        except Exception as error:
            unknown = explain_unknown_type(where, open_model(folder, args.engine.get("revision")).config, error)
            # vLLM can raise any exception here, and the reason may be only in the log of the engine's own process.
            reason = unknown or find_start_error() or " ".join(str(error).split()) or repr(error)
            raise ServingError(where, f"the engine did not start: {reason}") from error

    async def __serve_build_asgi_app__(self) -> FastAPI:
        """Returns vLLM's FastAPI app with our middleware. The engine stops at the end of the app's lifespan."""
        app = await build_openai_app(self._engine, self._server_args)
        remove_unsafe_routes(app)
        models = get_serving_models(app)
        if is_hub_id(self._args.model):  # its snapshot exists only on this node
            set_model_root(models, self._args.model)
        resolver = await serve_adapters(models, self._engine, self._args, self._exit_stack, self._adapters)
        if resolver:
            add_adapter_end_tokens(self._engine)
        add_request_validation(
            app,
            supports_auto_tool_choice=self._supports_auto_tool_choice,
            tokenizer_arguments=list_tokenizer_arguments(app),
            max_model_len=self._engine.model_config.max_model_len,
            load_adapter=resolver.resolve if resolver else None,
        )
        add_overridden_end_tokens(self._engine)
        constrain_text_completions(self._engine)
        refuse_failed_structured_outputs(self._engine)
        refuse_tokens_without_embedding(self._engine)
        merge_busy_streams(self._engine)
        track_engine_requests(self._engine, share_prefix_cache=self._args.share_prefix_cache)
        set_http_server(app, ReplicaProcess())
        # `add_middleware` does not work here, because vLLM's build_app has already built the middleware stack.
        vllm_stack = app.middleware_stack or app.build_middleware_stack()
        app.middleware_stack = await self._wrap_in_middleware(vllm_stack, resolver)
        vllm_lifespan = app.router.lifespan_context

        @asynccontextmanager
        async def lifespan(app: FastAPI) -> AsyncIterator[Mapping[str, Any] | None]:
            async with self._exit_stack, vllm_lifespan(app) as state:
                yield state

        app.router.lifespan_context = lifespan
        return app

    async def _wrap_in_middleware(self, app: App, resolver: AdapterResolver | None) -> App:
        """Wraps vLLM's app, innermost middleware first. middleware/__init__.py describes the order."""
        # A gateway gets nothing after a disconnect, so it needs the usage with every chunk.
        report_interval_s = 0.0 if self._admission is None else 1.0
        app = UsageMiddleware(app, self._engine, get_served_name(self._args), report_interval_s=report_interval_s)
        if resolver:
            app = partial(resolver.hold_adapter, app)
        if self._admission is None:
            return app
        if resolver:
            app = partial(resolver.ask_for_affinity, app)
        return await add_admission(app, self._admission)

    async def _generate_one_token(self, model: str) -> None:
        """Generates one token, so that a model that fails in the forward pass fails before clients send requests."""
        from vllm import SamplingParams

        if "generate" in await self._engine.get_supported_tasks():
            prompt = {"prompt_token_ids": [0]}
            dtype = self._engine.model_config.dtype
            params = SamplingParams(max_tokens=1, logprobs=0 if str(dtype) == "torch.float16" else None)
            async for output in self._engine.generate(prompt, params, request_id="raylm-start"):
                if not math.isfinite(output.outputs[0].cumulative_logprob or 0):
                    raise explain_non_finite(model, dtype, "dtype=float32")

    async def read_plan(self) -> str:
        """Returns the plan that this replica was started with (running_plan.py)."""
        return self._stored_plan

    async def check_health(self) -> None:
        """Exits the process if the engine is dead, so that Serve replaces the replica."""
        if self._engine.errored:
            ReplicaProcess().should_exit = True


class ReplicaProcess:
    """Replaces vLLM's HTTP server object, whose `should_exit` vLLM sets when a request finds the engine dead.

    The process then exits immediately. If it kept responding with errors, it would look like the least busy replica and
    get most of the requests. Clients see a closed connection and can retry; a gateway uses another replica.
    """

    @property
    def should_exit(self) -> bool:
        """False as long as the process runs. Setting it exits the process."""
        return False

    @should_exit.setter
    def should_exit(self, _: bool) -> None:
        logger.error("The engine is dead. Exiting so that Serve can replace this replica.")
        os._exit(1)


def build_server_args(args: ModelArgs, folder: str, tokenizer_folder: str | None = None) -> Namespace:
    """Returns vLLM's server arguments for this machine. Raises ServingError if vLLM's parser rejects one."""

    on_cpu = is_cpu_platform()
    native_bf16 = has_engine_bf16(on_gpu=not on_cpu)
    arguments = {"max_model_len": args.max_model_len, "speculative_config": dict(args.speculation or {}), **args.engine}
    defaults = prepare_engine(folder, arguments, use_gpu=not on_cpu)
    engine = args.engine | defaults
    engine |= make_tokenizer_options(tokenizer_folder or folder, engine)
    args = args.replace({"engine": engine, "speculation": fetch_draft(args.speculation, engine)})
    argv = build_vllm_argv(args, folder, on_cpu=on_cpu, native_bf16=native_bf16, tokenizer=tokenizer_folder)
    return parse_server_args(argv)


def _describe_loading() -> str:
    """Returns the weight-loading progress, parsed from the engine's progress bar, or "" if it isn't loading."""
    percents = _LOADED_PERCENT.findall(read_engine_output(2))
    return f"loading weights {percents[-1]}%" if percents and percents[-1] != "100" else ""
