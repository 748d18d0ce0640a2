"""An example request that users can copy into a shell."""

import json
import os
import shlex
from typing import Any

from raylm.config.serving import ModelArgs
from raylm.engines.tool_parsers import lacks_chat_template
from raylm.models.folder import has_score_head, read_config_json, resolve_model_folder
from raylm.models.template_defaults import read_default_system
from raylm.serving.engine_args import is_pooling
from raylm.serving.middleware.api_keys import KEY_VARIABLE


def make_curl_command(args: ModelArgs, key_file: str | None, url: str, model: str) -> str:
    """Returns a curl command for a first request to a server.

    The shell reads the API key, so the command does not contain it.

    Args:
        url: `http://HOST:PORT`, with the route prefix.
        model: Name that clients send as `model`.
    """
    body: dict[str, Any]
    messages = [{"role": "user", "content": "Who are you?"}]
    if has_score_head(read_config_json(args.model).get("architectures")):
        messages.append({"role": "assistant", "content": "An assistant."})
        path = "classify"
        body = {"model": model, "messages": messages}
    elif is_pooling(args):
        path = "v1/embeddings"
        body = {"model": model, "input": "Who are you?"}
    # Without max_tokens, curl could wait for minutes on a small machine before it prints the completion.
    elif lacks_chat_template(resolve_model_folder(args.model), args.engine):
        path = "v1/completions"
        body = {"model": model, "prompt": "Once upon a time", "max_tokens": 64}
    else:
        if system_prompt := read_default_system(args.adapter or args.model):
            messages.insert(0, {"role": "system", "content": system_prompt})
        path = "v1/chat/completions"
        body = {"model": model, "messages": messages, "max_tokens": 64}
    header = _make_authorization_option(key_file)
    return f"curl {url}/{path} -H 'content-type: application/json'{header} -d {shlex.quote(json.dumps(body))}"


def _make_authorization_option(key_file: str | None) -> str:
    """Returns curl's option for the API key, with a leading space. Empty if the server has no key."""
    if key_file and not key_file.endswith((".yaml", ".yml")):  # a YAML file lists several keys
        key = f"$(head -n 1 {shlex.quote(key_file)})"
    elif key_file or os.environ.get(KEY_VARIABLE):
        key = f"${KEY_VARIABLE}"
    else:
        return ""
    return f' -H "authorization: Bearer {key}"'
