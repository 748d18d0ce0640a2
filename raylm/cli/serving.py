"""`raylm serve`, `deploy`, `verify` and `chat`."""

import dataclasses
import json
import sys
from argparse import Namespace
from typing import Any

import raylm
from raylm.cli.arguments import Commands, add_command, add_settings
from raylm.config.load import load_config
from raylm.config.names import qualify_name
from raylm.config.serving import ServeConfig
from raylm.errors import ConfigError, ModelError
from raylm.utils.formatting import join_names
from raylm.utils.urls import to_local_path


def add(commands: Commands) -> None:
    """Declares serve, deploy, verify and chat."""
    serve = add_command(commands, "serve", _serve, "serve a model with an OpenAI-compatible API", "runs/mine port=8080")
    serve.add_argument(
        "--dry-run", action="store_true", help="check the configuration and print the plan without starting anything"
    )
    add_settings(serve, "raylm.config.serving:ServeConfig", raylm.serve)
    summary = "serve a model on a running cluster, or upgrade an application"
    deploy = add_command(commands, "deploy", _deploy, summary, "/shared/runs/mine cluster_address=auto")
    others = deploy.add_mutually_exclusive_group()
    others.add_argument("--status", action="store_true", help="list raylm's applications, or just app_name=NAME")
    others.add_argument("--delete", action="store_true", help="delete an application")
    others.add_argument(
        "--dry-run", action="store_true", help="check the configuration and print the plan without starting anything"
    )
    add_settings(deploy, "raylm.config.serving:ServeConfig", raylm.serve)
    verify = add_command(
        commands,
        "verify",
        _verify,
        "check that a server is serving the model you trained (exit code: 0 yes, 3 no, 4 cannot tell)",
        "http://127.0.0.1:8000 runs/mine",
    )
    verify.add_argument("url", metavar="URL", help="server URL; append #NAME to pick one of its models")
    verify.add_argument("model", metavar="RUN_OR_MODEL", help="run directory, or an exported model or adapter folder")
    verify.add_argument("--api-key-file", help="file containing the server's API key")
    chat = add_command(commands, "chat", _chat, "chat with a model or a running server", "runs/mine")
    chat.add_argument("target", metavar="MODEL_OR_URL", help="Hub ID, folder, run directory, GGUF file, or server URL")
    chat.add_argument("--adapter", metavar="DIR", help="LoRA adapter to use (with a URL: its name on the server)")
    chat.add_argument("--system", help="system prompt (default for a local model or adapter: its data.system)")
    chat.add_argument("--image", action="append", metavar="FILE", help="image for the first message (repeatable)")
    chat.add_argument("--max-tokens", type=int, metavar="N", help="maximum tokens per response")
    chat.add_argument("--api-key-file", help="file containing the server's API key")
    chat.add_argument(
        "prompts", nargs="*", help="one prompt to answer and exit, and any settings", metavar="PROMPT|key=value"
    )
    chat.set_defaults(config_class="raylm.config.serving:ServeConfig")


def _serve(options: Namespace) -> None:
    config = load_config(ServeConfig, options.config, options.overrides)
    if options.dry_run:
        from raylm.serving.server import plan_endpoint

        _print_result(plan_endpoint(config).summarize(), options)
        return
    with raylm.serve(config) as server:
        if options.json:
            result = {"url": server.url, "model": server.adapter or server.model, "models": server.models}
            print(json.dumps(result), flush=True)
        else:
            verb = "is" if len(server.models) == 1 else "are"
            print(f"{join_names(server.models)} {verb} served at {server.url}/v1 (Ctrl-C to stop). Try:")
            print(server.example, f"or chat in a browser: {server.url}", sep="\n", flush=True)
        try:
            server.wait()
        except KeyboardInterrupt:
            print("stopping", file=sys.stderr)


def _deploy(options: Namespace) -> None:
    if options.status or options.delete:
        _manage_deployments(options)
        return
    config = load_config(ServeConfig, options.config, options.overrides)
    if options.dry_run:
        from raylm.serving.deploy import plan_deployment

        _print_result(plan_deployment(config).summarize(), options)
    else:
        _print_result(dataclasses.asdict(raylm.deploy(config)), options)


def _manage_deployments(options: Namespace) -> None:
    from raylm.serving.deploy import delete_deployment, list_deployments

    pairs = (item.split("=", 1) for item in options.overrides)
    values = {qualify_name(ServeConfig, name): value for name, value in pairs}
    address = values.pop("cluster_address", None)
    app_name = values.pop("app_name", None)
    if app_name == "":  # such as a variable of a script that is not set
        raise ConfigError("app_name", "is empty.", "Name the application.")
    if other := options.config or next(iter(values), None):
        remedy = "Only app_name=… and cluster_address=… are allowed."
        raise ConfigError(other, "can't be combined with this option.", remedy)
    if options.delete:
        deleted = delete_deployment(address, app_name)
        _print_result({"deleted": deleted.app_name, "url": deleted.url, "models": deleted.models}, options)
    else:
        applications = [dataclasses.asdict(each) for each in list_deployments(address, app_name)]
        _print_result({"applications": applications}, options)


def _print_result(result: dict[str, Any], options: Namespace) -> None:
    """Prints a result as YAML, or as JSON with --json."""
    import yaml

    if options.json:
        text = json.dumps(result)
    else:
        text = yaml.safe_dump(result, sort_keys=False, allow_unicode=True, width=1000)
    print(text.rstrip(), flush=True)


def _verify(options: Namespace) -> int:
    from raylm.serving.middleware.api_keys import read_api_key

    result = raylm.verify(options.url, options.model, read_api_key(options.api_key_file))
    text = f"Is {result.model} the trained model from {options.model}? {result.verdict}: {result.text}."
    print(json.dumps(dataclasses.asdict(result)) if options.json else text)
    return {"yes": 0, "no": 3, "cannot tell": 4}[result.verdict]


def _chat(options: Namespace) -> None:
    from raylm.cli.chat import chat_in_terminal
    from raylm.serving.middleware.api_keys import read_api_key

    settings = [item for item in options.prompts if is_setting(item, "raylm.config.serving:ServeConfig")]
    prompt, *others = [item for item in options.prompts if item not in settings] or [None]
    if others:
        raise ConfigError(others[0], "is not a setting (key=value).", "Put the prompt in quotes.")
    chat_options = {
        "api_key": read_api_key(options.api_key_file),
        "system": options.system,
        "max_tokens": options.max_tokens,
        "images": _read_images(options.image or []),  # before a model loads
        "once": prompt,
    }
    if options.target.startswith(("http://", "https://")):
        if settings:
            raise ConfigError(settings[0], "is a server setting, but this server is already running.")
        chat_in_terminal(options.target, model=options.adapter, **chat_options)
        return
    from raylm.engines.llama_cpp import needs_llama_cpp, serve_gguf

    if needs_llama_cpp(options.target):
        with serve_gguf(to_local_path(options.target)) as url:
            chat_in_terminal(url, **chat_options)
        return
    from raylm.config.serving import load_serve_config
    from raylm.engines.tool_parsers import lacks_chat_template
    from raylm.models.folder import resolve_model_folder
    from raylm.models.template_defaults import read_default_system
    from raylm.serving.plan import split_models

    options.overrides = settings
    config = load_serve_config(options.target, _list_overrides(options))
    args = split_models(config)[0]
    if lacks_chat_template(resolve_model_folder(args.model), args.engine):  # before the model loads
        raise ModelError(args.model, "has no chat template.", "Set engine.chat_template to a Jinja file.")
    if options.system is None:  # the server doesn't add it for an adapter or gpt-oss
        chat_options["system"] = read_default_system(args.adapter or args.model)
    with raylm.serve(config) as server:
        chat_in_terminal(server.url, model=server.adapter, **chat_options)


def _read_images(paths: list[str]) -> list[str]:
    """Returns the images of --image as data: URLs. Raises ConfigError."""
    from raylm.data.formats.images import as_data_url
    from raylm.data.schema import RowProblem

    try:
        return [as_data_url(path) for path in paths]
    except RowProblem as problem:
        raise ConfigError("--image", problem.problem, problem.remedy) from None
