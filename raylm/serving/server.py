"""`raylm.serve`: runs a server for the duration of a block and leaves no process behind."""

import json
import logging
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from raylm.cluster.connection import connect_to_ray, describe_connecting, uses_local_ray, would_start_ray
from raylm.config.serving import DEFAULT_APP_NAME, ModelArgs, ServeConfig
from raylm.console.progress import show_phases
from raylm.engines.tool_parsers import lacks_chat_template
from raylm.engines.vllm_engine import check_vllm
from raylm.errors import ServingError, join_names
from raylm.models.files.export_record import find_record
from raylm.models.files.opened import open_model
from raylm.serving.announcements import log_choices
from raylm.serving.application import build_application, is_autoscaled
from raylm.serving.checks import check_port
from raylm.serving.engine_args import is_pooling
from raylm.serving.locks import claim_application, hold_application_lock, hold_serve_lock, read_owner
from raylm.serving.middleware.api_keys import KEY_VARIABLE, NO_KEY
from raylm.serving.other_applications import check_other_applications, describe_application
from raylm.serving.plan import ServePlan, plan_server, split_models
from raylm.serving.processes import ChildProcesses, clean_up_processes
from raylm.serving.proxy import run_proxy
from raylm.serving.running_plan import find_target_plan
from raylm.serving.startup import describe_loading, submit_application, wait_for_application
from raylm.serving.status import OWN_APPLICATION_REMEDY, find_application, hide_serve_log, is_ready
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import quote_argument
from raylm.utils.silence import log_when_silent

logger = logging.getLogger(__name__)

_POLL_S = 10.0  # each poll makes the Serve controller describe every application


@dataclass(frozen=True, slots=True)
class Endpoint(ReadableResult):
    """A running server.

    Example:
        with raylm.serve("runs/mine") as endpoint:
            print(endpoint.example)
            endpoint.wait()
    """

    url: str
    """`http://HOST:PORT`, or https with TLS, followed by the route prefix if it is not /. OpenAI clients use
    `url + "/v1"`. Open it in a browser to chat."""
    model: str
    """Name that clients send as `model` (the first model's, if there are several)."""
    proxy: str
    """`haproxy`, `python`, or `running` if Serve was already running."""
    adapter: str | None = None
    """Name that clients send as `model` to use the single `adapter`, if one is set."""
    models: tuple[str, ...] = ()
    """All names that clients can send as `model` when the server starts: models, aliases and adapters."""
    example: str = ""
    """A curl command for a first request."""
    app_name: str = DEFAULT_APP_NAME
    """Name of the Serve application."""

    def wait(self) -> None:
        """Blocks until interrupted. Raises ServingError if the application is deleted or fails permanently."""
        while True:
            time.sleep(_POLL_S)
            application = find_application(self.app_name)
            # After a failed upgrade, the previous replicas still respond.
            has_failed = application and application.status == "DEPLOY_FAILED" and not is_ready(self.url)
            if application is None or application.status == "DELETING" or has_failed:
                raise ServingError(self.model, "is no longer served: the application was deleted or has failed.")


def plan_endpoint(config: ServeConfig) -> ServePlan:
    """Returns the plan that `run_server` would run, without starting anything.

    Raises:
        RaylmError: The cluster is unreachable, `plan_server` rejects the configuration, or a running application has
            the same name or conflicts with the plan.
    """
    address = config.cluster_address
    if would_start_ray(address):
        return plan_server(config)
    with connect_to_ray(address, num_cpus=0):
        return plan_server(config, check=_check_application_is_new)


@contextmanager
def run_server(config: ServeConfig) -> Iterator[Endpoint]:
    """Runs an OpenAI-compatible server until the block exits. Listens on loopback unless `host` is set.

    Uses the current Ray connection or a running cluster (`find_cluster`), and otherwise starts Ray locally. Ctrl-C
    or SIGTERM exits the block and stops the application and all its processes. Serve stays up for other applications.

    Raises:
        ConfigError: A setting is invalid.
        ModelError: The model can't be loaded or doesn't fit the settings.
        ClusterError: The cluster is unreachable or lacks resources.
        ServingError: The server can't start. If an engine fails, the message includes the reason.
    """
    logger.info("preparing the server")
    has_own_ray = would_start_ray(config.cluster_address)
    early_plan = None
    if has_own_ray:  # reports errors before Ray starts, which takes seconds
        check_port(config.host, config.port)
        with log_when_silent():
            early_plan = plan_server(config)
    if has_own_ray or uses_local_ray():  # on a cluster, only the replicas' nodes need vLLM
        for entry in split_models(config):
            check_vllm(entry.model, entry.engine.get("revision"))
    startup = ExitStack()
    begin_phase = startup.enter_context(show_phases(describe_connecting(config.cluster_address)))
    with (
        startup,  # closes the progress display if Ray fails to start
        clean_up_processes(has_own_ray=has_own_ray) as children,
        connect_to_ray(config.cluster_address),
        ExitStack() as cleanup,
    ):
        begin_phase("starting Ray Serve")
        hide_serve_log()
        with startup, hold_application_lock(config.app_name):
            plan = early_plan or plan_server(config, check=_check_application_is_new, waits=True)
            with hold_serve_lock():
                proxy = cleanup.enter_context(run_proxy(config, is_autoscaled=is_autoscaled(plan)))
                children.temporary_folder = proxy.private_folder
                begin_phase(describe_loading(plan))
                owner = claim_application(config.app_name)
                cleanup.enter_context(_delete_at_exit(config.app_name, children, lambda: _is_replaced(plan, owner)))
                submit_application(build_application(plan), config)
            url = proxy.make_url(config.route_prefix)
            wait_for_application(plan, url)
            log_choices(plan)
            begin_phase(f"{join_names(plan.names)}: ready at {url}/v1")
        if any(model.args.adapters for model in plan.models):
            logger.info("To use an adapter, send its name as `model`. %s/v1/models lists the names.", url)
        first = plan.models[0]
        adapter = first.adapter_names[0] if first.args.adapter else None
        example = make_curl_command(first.args, config.api_key_file, url, adapter or first.names[0])
        yield Endpoint(url, first.names[0], proxy.kind, adapter, tuple(plan.names), example, config.app_name)


def make_curl_command(args: ModelArgs, key_file: str | None, url: str, model: str) -> str:
    """Returns a curl command for a first request to a server.

    The command has the shell read the API key from its file or variable, so the key itself is never shown.

    Args:
        url: `http://HOST:PORT`, with the route prefix.
        model: Name that clients send as `model`.
    """
    body: dict[str, Any]
    messages = [{"role": "user", "content": "Who are you?"}]
    if open_model(args.model, args.engine.get("revision")).has_score_head:
        messages.append({"role": "assistant", "content": "An assistant."})
        path = "classify"
        body = {"model": model, "messages": messages}
    elif is_pooling(args):
        path = "v1/embeddings"
        body = {"model": model, "input": "Who are you?"}
    # Without max_tokens, curl could wait for minutes on a small machine before it prints the completion.
    elif lacks_chat_template(args.model, args.engine):
        path = "v1/completions"
        body = {"model": model, "prompt": "Once upon a time", "max_tokens": 64}
    else:
        if system_prompt := find_record(args.adapter or args.model, args.engine.get("revision")).system:
            messages.insert(0, {"role": "system", "content": system_prompt})
        path = "v1/chat/completions"
        body = {"model": model, "messages": messages, "max_tokens": 64}
    header = _make_authorization_option(key_file)
    return f"curl {url}/{path} -H 'content-type: application/json'{header} -d {quote_argument(json.dumps(body))}"


def _check_application_is_new(plan: ServePlan) -> None:
    """Raises ServingError if an application has the plan's name, or conflicts with it."""
    app_name = plan.config.app_name
    if find_application(app_name) is not None:
        raise ServingError("cluster", f"already runs an {describe_application(app_name)}.", OWN_APPLICATION_REMEDY)
    check_other_applications(plan)


def _is_replaced(plan: ServePlan, owner: bytes) -> bool:
    """Returns whether another program has deployed its own application under this plan's name.

    Args:
        owner: This program's id from `claim_application`. Serve's own commands don't claim ownership, so model versions
            are compared too.
    """
    app_name = plan.config.app_name
    application = find_application(app_name)
    if application is None:
        return False
    if read_owner(app_name) != owner:
        return True
    if not application.deployments:  # Serve creates them a moment after the application
        return False
    target = find_target_plan(app_name)
    return target is None or [model.version for model in target.models] != [model.version for model in plan.models]


@contextmanager
def _delete_at_exit(app_name: str, children: ChildProcesses, is_replaced: Callable[[], bool]) -> Iterator[None]:
    """Deletes the application at the end of the block, unless it has been replaced. Records its processes first."""
    from ray import serve

    try:
        yield
    finally:
        children.record()
        if is_replaced():
            logger.warning("not deleting the %s: another program has deployed it", describe_application(app_name))
        else:
            logger.info("stopping the server")
            if find_application(app_name) is not None:
                serve.delete(app_name)
        children.record()  # each change starts a new HAProxy process


def _make_authorization_option(key_file: str | None) -> str:
    """Returns curl's option for the API key, with a leading space. Empty if the server has no key."""
    if key_file == NO_KEY:
        key_file = None
    if key_file and not key_file.endswith((".yaml", ".yml")):  # a YAML file lists several keys
        key = f"$(head -n 1 {quote_argument(key_file)})"
    elif key_file or os.environ.get(KEY_VARIABLE):
        key = f"${KEY_VARIABLE}"
    else:
        return ""
    return f' -H "authorization: Bearer {key}"'
