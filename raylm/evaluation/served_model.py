"""Evaluates a model behind an OpenAI-compatible server: checks the settings and requests completions."""

import json
import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.data.templates.reasoning import build_completion_fields, parse_server_completion
from raylm.errors import ConfigError
from raylm.evaluation.api_client import (
    BATCH_ROWS,
    ApiClient,
    RowRefused,
    check_request_options,
    connect_to_model,
    is_server_url,
    strip_url_secrets,
)
from raylm.evaluation.tasks import build_messages
from raylm.inference.result_log import Line, ResultLog
from raylm.utils.formatting import format_count, join_names

if TYPE_CHECKING:
    from openai.types.chat import ChatCompletionMessageFunctionToolCall

logger = logging.getLogger(__name__)

_LOCAL_SETTINGS = ("precision", "num_replicas", "use_gpu", "rope")
"""Settings that a server decides itself."""
_PROMPT_SETTINGS = ("template", "max_seq_len")
"""Settings that a server decides itself if it gets messages instead of token ids, as in generative tasks."""
_SERVER_SETTINGS = ("request_options", "tokenizer")


def check_server_settings(config: EvaluateConfig, generative_tasks: Sequence[TaskConfig]) -> None:
    """Raises ConfigError for a setting that none of the models can use. Warns if only one of two models uses it."""
    is_server = [is_server_url(model) for model in (config.model, config.against) if model]
    settings = {*_LOCAL_SETTINGS, *_PROMPT_SETTINGS, *_SERVER_SETTINGS}
    changed = list(config.model_dump(include=settings, exclude_defaults=True))
    if not any(is_server):
        for name in _SERVER_SETTINGS:
            if name in changed:
                raise ConfigError(name, "applies only when evaluating a server URL.", "Remove it.")
        return
    check_request_options(config.request_options, "request_options")
    unused = dict.fromkeys(_LOCAL_SETTINGS, "a server")
    if generative_tasks:
        unused |= dict.fromkeys(_PROMPT_SETTINGS, "generative tasks on a server")
    for name, target in unused.items():
        if name in changed and all(is_server):
            raise ConfigError(name, f"does not apply to {target}.", "Remove it.")
        if name in changed:
            logger.warning("%s does not apply to %s, because the server uses its own settings.", name, target)


def add_model_name(config: EvaluateConfig, model: str) -> str:
    """Appends the model name to a single-model server's URL. Other models and URLs pass through.

    Raises:
        ConfigError: The server has several models.
        ServingError: It doesn't respond.
    """
    if not is_server_url(model) or "#" in strip_url_secrets(model):
        return model
    client = connect_to_model(config, model)
    names = [card.id for card in client.list_models()]
    if len(names) != 1:
        problem = f"has {format_count(len(names), 'model')}: {join_names(names)}."
        raise ConfigError(client.url, problem, f"Add a name: {client.url}#NAME")
    return f"{model.removesuffix('#')}#{names[0]}"


def send_trial_request(config: EvaluateConfig, url: str, task: TaskConfig, rows: Sequence[Line]) -> None:
    """Sends a task's first question, and tries more if the server rejects it.

    Args:
        rows: As for `generate_with_server`.

    Raises:
        ServingError: The server does not support the task.
    """
    client = connect_to_model(config, url)
    lines = []
    for row in rows[:BATCH_ROWS]:
        lines.append(_request_completion(client, url.partition("#")[2], config, task, row))
        if lines[-1].get("error_kind") != "refused":
            return
    client.check_refusals(lines)


def generate_with_server(
    config: EvaluateConfig, url: str, task: TaskConfig, rows: Sequence[Line], output: str, *, overwrite: bool
) -> None:
    """Requests a completion for each row, and writes them in the format of `raylm generate`.

    Args:
        rows: Each has an `id`, `messages` or a `prompt`, and optionally `tools` and `chat_template_kwargs`.
        output: A JSON Lines file.

    Raises:
        RunDirError: The output has other completions, unless `overwrite` is set.
        ServingError: The server fails or doesn't respond.
    """
    client = connect_to_model(config, url)
    name = url.partition("#")[2]
    options = {
        key: value
        for key, value in _build_request_options(config, task).items()
        if key not in ("extra_headers", "extra_query")
    }
    settings = {
        "model": name,
        "url": client.url,
        "system": config.system,
        "chat_template_kwargs": config.chat_template_kwargs,
        **options,
    }
    # The server may have another model at this URL now, including after an interruption.
    fingerprint = {"settings": settings, "input": {"questions": repr(rows)}, "unknown": [name]}
    with ResultLog(output, fingerprint, overwrite=overwrite or not config.resume) as result_log:
        if not result_log.is_finished:
            logger.info("requesting completions from %s at %s", name, client.url)
            client.request_all(rows, partial(_request_completion, client, name, config, task), result_log)
            result_log.finish([0])


def _build_request_options(config: EvaluateConfig, task: TaskConfig) -> dict[str, Any]:
    """Returns the parameters that all requests of a task have."""
    options = {"max_tokens": task.max_tokens, "stop": list(task.stop) or None, **config.request_options}
    if "max_completion_tokens" in options:  # which newer models of OpenAI need
        del options["max_tokens"]
    return options


def _request_completion(client: ApiClient, name: str, config: EvaluateConfig, task: TaskConfig, row: Line) -> Line:
    """Returns the completion of a row, or why the server refuses it."""
    try:
        if task.chat:
            return {"id": row["id"], **_request_chat_completion(client, name, config, task, row)}
        choice = client.complete(name, row["prompt"], _build_request_options(config, task))
        return {"id": row["id"], "completion": choice.text, "finish_reason": choice.finish_reason}
    except RowRefused as refusal:
        return {"id": row["id"], "completion": None, **refusal.result}


def _request_chat_completion(client: ApiClient, name: str, config: EvaluateConfig, task: TaskConfig, row: Line) -> Line:
    from raylm.rollouts.agents.environments import to_openai_format

    variables = config.chat_template_kwargs | row.get("chat_template_kwargs", {})
    variables.pop("strftime_now", None)  # the date of a run, for a function that the server provides itself
    options = {
        "tools": row.get("tools"),
        "chat_template_kwargs": variables or None,
        # vLLM would remove markers of thinking that are control tokens.
        "skip_special_tokens": False if client.is_vllm else None,
        **_build_request_options(config, task),
    }
    messages = to_openai_format(build_messages(row.get("messages") or row["prompt"], config.system))
    choice = client.complete(name, messages, options)
    message = choice.message
    reasoning = getattr(message, "reasoning", None) or getattr(message, "reasoning_content", None)
    parts = [message.content, message.refusal, *map(_format_tool_call, message.tool_calls or ())]
    content = "\n".join(filter(None, parts))
    completion = parse_server_completion(content, reasoning, is_truncated=choice.finish_reason == "length")
    return {**build_completion_fields(content, completion), "finish_reason": choice.finish_reason}


def _format_tool_call(call: "ChatCompletionMessageFunctionToolCall") -> str:
    """Returns a tool call as Qwen and Hermes write it. The server has removed the text of the model."""
    arguments = call.function.arguments
    with suppress(ValueError, TypeError):  # a truncated call stays text
        arguments = json.loads(arguments)
    text = json.dumps({"name": call.function.name, "arguments": arguments}, ensure_ascii=False)
    return f"<tool_call>\n{text}\n</tool_call>"
