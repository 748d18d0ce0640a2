"""Requests to a server with OpenAI's API: a judge, or a model to evaluate."""

import logging
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from raylm.config.evaluation import EvaluateConfig, TaskSection
from raylm.data.templates.reasoning import answer_fields, completion_of_server
from raylm.errors import ConfigError, ServingError, first_line
from raylm.inference.result_log import ResultLog
from raylm.words import counted, join_names

logger = logging.getLogger(__name__)

Line = dict[str, Any]

_BATCH_ROWS = 16
"""Rows that are sent and stored at once."""
_NUM_REQUESTS = 8


def connect(url: str, api_key_env: str) -> Any:
    """Returns a client of a server. api_key_env: environment variable with the API key."""
    import openai

    return openai.OpenAI(base_url=url, api_key=os.environ.get(api_key_env, "none"), max_retries=5)


def ask_all(
    client: Any,
    rows: Sequence[Any],
    ask: Callable[[Any], Line],
    answers: ResultLog,
    *,
    api_key_env: str,
    num_requests: int = _NUM_REQUESTS,
) -> None:
    """Calls `ask` for each row without a result, and stores the results. Raises ServingError if the server refuses."""
    import openai

    with ThreadPoolExecutor(num_requests) as pool:
        for start in answers.missing(len(rows), _BATCH_ROWS):
            try:
                lines = list(pool.map(ask, rows[start : start + _BATCH_ROWS]))
            except openai.APIError as error:
                problem = f"does not answer: {first_line(error).rstrip('.')}."
                remedy = f"Check the address, the model and {api_key_env}, and run the same command again to resume."
                raise ServingError(str(client.base_url), problem, remedy) from None
            answers.add_lines(start, lines, len(rows))


def is_address(model: str) -> bool:
    """Whether a model is the address of a server."""
    return model.startswith(("http://", "https://"))


def with_name(model: str, api_key_env: str) -> str:
    """Adds the name of the model to the address of a server that has only one. Returns other models and addresses
    unchanged. Raises ConfigError if the server has several models, and ServingError if it does not answer."""
    import openai

    if not is_address(model) or "#" in model:
        return model
    try:
        names = [found.id for found in connect(model, api_key_env).with_options(max_retries=0).models.list()]
    except openai.APIError as error:
        problem = f"does not answer: {first_line(error).rstrip('.')}."
        raise ServingError(model, problem, f"Check the address and {api_key_env}.") from None
    if len(names) != 1:
        raise ConfigError(
            model, f"has {counted(len(names), 'model')}: {join_names(names)}.", f"Add a name: {model}#NAME"
        )
    return f"{model}#{names[0]}"


def write_texts(
    config: EvaluateConfig, address: str, task: TaskSection, rows: Sequence[Line], output: str, *, overwrite: bool
) -> None:
    """Writes answers in the form of `raylm generate`. rows: `id`, and `messages` or a `prompt`. output: a JSON Lines
    file.

    Raises RunDirError if the output has other answers, unless `overwrite` is set.
    """
    url, _, name = address.partition("#")
    client = connect(url, config.api_key_env)
    options = {
        "max_tokens": task.max_tokens,
        **({"stop": list(task.stop)} if task.stop else {}),
        **config.request_options,
    }
    if "max_completion_tokens" in options:  # which newer models of OpenAI need
        del options["max_tokens"]

    def ask(row: Line) -> Line:
        if not task.chat:
            found = client.completions.create(model=name, prompt=row["prompt"], **options).choices[0]
            return {"id": row["id"], "answer": found.text, "finish_reason": found.finish_reason}
        messages = row.get("messages") or [{"role": "user", "content": row["prompt"]}]
        more = {"tools": row["tools"]} if row.get("tools") else {}
        found = client.chat.completions.create(model=name, messages=messages, **more, **options).choices[0]
        reasoning = getattr(found.message, "reasoning", None) or getattr(found.message, "reasoning_content", None)
        content = found.message.content or ""
        completion = completion_of_server(content, reasoning, is_truncated=found.finish_reason == "length")
        return {"id": row["id"], **answer_fields(content, completion), "finish_reason": found.finish_reason}

    identity = {"settings": {"model": name, "url": url, **options}, "input": {"questions": repr(rows)}}
    # Another model may answer at the address now, also after an interruption.
    with ResultLog(output, {**identity, "unknown": [name]}, overwrite=overwrite or not config.resume) as answers:
        if not answers.is_finished:
            logger.info("asking %s at %s", name, url)
            if task.chat and _is_vllm(client):  # it would remove markers of thinking that are control tokens
                options["extra_body"] = {"skip_special_tokens": False, **options.get("extra_body", {})}
            ask_all(client, rows, ask, answers, api_key_env=config.api_key_env)
            answers.finish([0])


def _is_vllm(client: Any) -> bool:
    """Whether a server says that it is vLLM. Other servers may refuse vLLM's parameters."""
    import openai

    try:
        models = client.with_options(max_retries=0).models.list()
        return any(getattr(model, "owned_by", None) == "vllm" for model in models)
    except openai.APIError:
        return False
