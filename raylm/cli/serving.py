"""`raylm serve`, `deploy` and `verify`."""

import dataclasses
import json
import sys
from argparse import Namespace
from typing import Any

import raylm
from raylm.cli.arguments import Commands, add_command, add_overrides
from raylm.errors import ConfigError
from raylm.utils.formatting import join_names


def add(commands: Commands) -> None:
    """Declares serve, deploy and verify."""
    serve = add_command(commands, "serve", _serve, "serve a model with an OpenAI-compatible API")
    serve.add_argument("model", help="Hub ID, folder, run directory, URI, GGUF file, or YAML configuration")
    serve.add_argument("--adapter", metavar="DIR", help="LoRA adapter to serve with the model")
    serve.add_argument(
        "--dry-run", action="store_true", help="check the configuration and print the plan without starting anything"
    )
    add_overrides(serve, "raylm.config.serving:ServeConfig")
    deploy = add_command(commands, "deploy", _deploy, "serve a model on a running cluster, or upgrade an application")
    deploy.add_argument("model", nargs="?", help="Hub ID, folder, run directory, URI, GGUF file, or YAML configuration")
    others = deploy.add_mutually_exclusive_group()
    others.add_argument("--status", action="store_true", help="list raylm's applications, or just app_name=NAME")
    others.add_argument("--delete", action="store_true", help="delete an application")
    others.add_argument(
        "--dry-run", action="store_true", help="check the configuration and print the plan without starting anything"
    )
    add_overrides(deploy, "raylm.config.serving:ServeConfig")
    verify = add_command(
        commands,
        "verify",
        _verify,
        "check that a server is serving the model you trained (exit code: 0 yes, 3 no, 4 cannot tell)",
    )
    verify.add_argument("url", metavar="URL", help="server URL; append #NAME to pick one of its models")
    verify.add_argument("model", metavar="RUN_OR_MODEL", help="run directory, or an exported model or adapter folder")
    verify.add_argument("--api-key-file", help="file containing the server's API key")


def _serve(options: Namespace) -> None:
    settings = _list_overrides(options)
    if options.dry_run:
        from raylm.config.serving import load_serve_config
        from raylm.serving.server import plan_endpoint

        _print_result(plan_endpoint(load_serve_config(options.model, settings)).summarize(), options)
        return
    with raylm.serve(options.model, settings) as server:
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


def _list_overrides(options: Namespace) -> list[str]:
    """Returns the settings, including --adapter."""
    if options.adapter:
        return [f"adapter={json.dumps(options.adapter)}", *options.overrides]
    return list(options.overrides)


def _deploy(options: Namespace) -> None:
    from raylm.config.serving import load_serve_config
    from raylm.serving.deploy import delete_deployment, list_deployments, plan_deployment

    arguments = [item for item in (options.model, *options.overrides) if item is not None]
    if options.status or options.delete:
        values = dict(item.split("=", 1) for item in arguments if "=" in item)
        address = values.get("cluster_address")
        app_name = values.get("app_name")
        if app_name == "":  # such as a variable of a script that is not set
            raise ConfigError("app_name", "is empty.", "Name the application.")
        if others := [item for item in arguments if not item.startswith(("app_name=", "cluster_address="))]:
            remedy = "Only app_name=… and cluster_address=… are allowed."
            raise ConfigError(others[0], "can't be combined with this option.", remedy)
        if options.delete:
            deleted = delete_deployment(address, app_name)
            _print_result({"deleted": deleted.app_name, "url": deleted.url, "models": deleted.models}, options)
        else:
            applications = [dataclasses.asdict(each) for each in list_deployments(address, app_name)]
            _print_result({"applications": applications}, options)
        return
    if not arguments or "=" in arguments[0].partition("://")[0]:
        raise ConfigError("raylm deploy", "needs a model.", "Pass one, or use --status or --delete.")
    if options.dry_run:
        _print_result(plan_deployment(load_serve_config(arguments[0], arguments[1:])).summarize(), options)
    else:
        _print_result(dataclasses.asdict(raylm.deploy(arguments[0], arguments[1:])), options)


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
