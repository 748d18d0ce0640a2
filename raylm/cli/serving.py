"""`raylm serve` and `deploy`."""

import dataclasses
import json
import sys
from argparse import Namespace
from typing import Any

import raylm
from raylm.cli.arguments import Commands, add_command, add_settings
from raylm.cli.output import show
from raylm.config.load import load_config
from raylm.config.names import qualify_name
from raylm.config.serving import ServeConfig
from raylm.errors import ConfigError, join_names
from raylm.storage.urls import hide_secrets


def add(commands: Commands) -> None:
    """Declares serve and deploy."""
    serve = add_command(commands, "serve", _serve, "serve a model with an OpenAI-compatible API", "runs/mine port=8080")
    serve.add_argument(
        "--dry-run", action="store_true", help="check the configuration and print the plan without starting anything"
    )
    add_settings(serve, "raylm.config.serving:ServeConfig", raylm.serve)
    summary = "serve a model on a running cluster, or upgrade an application"
    deploy = add_command(commands, "deploy", _deploy, summary, "/shared/runs/mine")
    others = deploy.add_mutually_exclusive_group()
    others.add_argument("--status", action="store_true", help="show what each application serves, or app_name=NAME")
    others.add_argument("--rollback", action="store_true", help="restore the model that was served before")
    others.add_argument("--delete", action="store_true", help="delete an application")
    others.add_argument(
        "--dry-run", action="store_true", help="check the configuration and print the plan without starting anything"
    )
    add_settings(deploy, "raylm.config.serving:ServeConfig", raylm.serve)


def _serve(options: Namespace) -> None:
    config = load_config(ServeConfig, options.config, options.overrides)
    if options.dry_run:
        from raylm.serving.server import plan_endpoint

        _print_result(plan_endpoint(config).summarize(), options)
        return
    with raylm.serve(config) as server:
        if options.json:
            result = {"url": server.url, "model": server.adapter or server.model, "models": server.models}
            show(json.dumps(result))
        else:
            verb = "is" if len(server.models) == 1 else "are"
            show(f"{join_names(server.models)} {verb} served at {server.url}/v1 (Ctrl-C to stop). Try:")
            show(server.example, f"or chat in a browser: {server.url}")
        try:
            server.wait()
        except KeyboardInterrupt:
            show("stopping", file=sys.stderr)


def _deploy(options: Namespace) -> None:
    if options.status or options.rollback or options.delete:
        _manage_deployments(options)
        return
    config = load_config(ServeConfig, options.config, options.overrides)
    if options.dry_run:
        from raylm.serving.deploy import plan_deployment

        _print_result(plan_deployment(config).summarize(), options)
    else:
        _print_result(dataclasses.asdict(raylm.deploy(config)), options)


def _manage_deployments(options: Namespace) -> None:
    from raylm.serving.deploy import delete_deployment, list_deployments, make_missing_error, roll_back_app

    pairs = (item.split("=", 1) for item in options.overrides)
    values = {qualify_name(ServeConfig, name): value for name, value in pairs}
    if empty := [name for name, value in values.items() if not value]:
        raise ConfigError(empty[0], "is empty.", "Check for an unset shell variable.")
    allowed = ["app_name", "cluster_address", *(["start_timeout_s"] if options.rollback else [])]
    if other := options.config or next((name for name in values if name not in allowed), None):
        remedy = f"It only takes {join_names(f'{name}=…' for name in allowed)}."
        raise ConfigError(hide_secrets(other), "can't be combined with this option.", remedy)
    address = values.pop("cluster_address", None)
    app_name = values.pop("app_name", None)
    if options.rollback:
        _print_result(dataclasses.asdict(roll_back_app(address, app_name, values)), options)
    elif options.delete:
        deleted = delete_deployment(address, app_name)
        _print_result({"deleted": deleted.app_name, "url": deleted.url, "models": deleted.models}, options)
    else:
        applications = [dataclasses.asdict(each) for each in list_deployments(address, app_name)]
        if not applications:
            raise make_missing_error()
        _print_result({"applications": applications}, options)


def _print_result(result: dict[str, Any], options: Namespace) -> None:
    """Prints a result as YAML, or as JSON with --json."""
    import yaml

    if options.json:
        text = json.dumps(result)
    else:
        text = yaml.safe_dump(result, sort_keys=False, allow_unicode=True, width=1000)
    show(text.rstrip())
