"""Keeps a small request from consuming excessive memory or time.

`max_request_mib` bounds the body. These checks limit what can make a small body expensive: batches, tokenizer
arguments, schemas and compressed images. Numbers are read from vLLM's parsed request, where `"128"` has become 128.
When a vLLM upgrade adds a route or field, tests/serving/middleware/test_request_cost.py fails until it's reviewed.
"""

import asyncio
import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from itertools import accumulate, islice

from pydantic import BaseModel

from raylm.engines.request_parsing import count_pixels
from raylm.engines.vllm_errors import make_validation_error

MAX_ENTRIES = 2048
"""Maximum number of prompts per request, as in OpenAI's API. Also caps the total number of completions."""
_MAX_PADDED_PROMPTS = 32  # each prompt is padded to the full context length
_MAX_TOTAL_DEPTH = 1_000_000
_MAX_SHARED_MIB = 16
_MAX_VARIABLES_MIB = 1  # tokenizing takes about 250 bytes per character
_TEXT_BYTES_PER_TOKEN = 16  # prose has about four
_MIN_TEXT_LIMIT_BYTES = 2**20
_MAX_PIXELS = 250_000_000  # 1 GB once decoded
_MAX_ITEMS = 1_000_000
_LONG_REPETITION = re.compile(r"\{(\d*,)?0*[1-9]\d{3}")  # 1000 or more, as in a{1000} and a{2,1000}

_PROMPT_FIELDS = ("prompt", "prompt_embeds", "input", "messages")
"""Fields with one prompt or a list of them. A list of token ids is one prompt, and so is a list of messages."""
_BATCH_FIELDS = (
    *("queries", "documents", "items", "text_1", "text_2", "data_1", "data_2"),
    *("texts", "images", "inputs", "questions"),
)
"""Fields of the other routes (scoring, reranking, Cohere's embeddings), where every entry is a prompt."""
_PASSAGE_FIELDS = ("input", "texts", "documents", "text_2", "data_2")
"""Fields in which only embedding, classification and reranking models accept a list of strings."""
_SCHEMA_FIELDS = ("response_format", "structured_outputs", "text", "output_config")
PART_LISTS = ("content", "content_parts", "output")
"""Keys under which vLLM's routes accept content parts, such as images."""
_MEDIA_FIELDS = ("prompt_embeds", "images", "features")
_MEDIA_PART = re.compile("image|audio|video|embeds")


def check_request_cost(request: BaseModel, tokenizer_arguments: Collection[str]) -> None:
    """Raises vLLM's validation error if a parsed request of any route exceeds a limit."""
    # Includes undeclared fields, because the batch route passes them on to each chat request.
    fields = {name: value for name, value in request if value is not None}
    _check_batch(fields, _count_prompts(request))
    _check_template_variables(fields, tokenizer_arguments)
    _check_schemas(fields)


async def check_image_sizes(body: Mapping[str, object]) -> None:
    """Raises vLLM's validation error if a JSON body's images are too large together. vLLM only limits each image, and
    a 20 KB PNG file can have 170 million pixels."""
    images = list(islice(_find_inline_media(body), MAX_ENTRIES + 1))
    if len(images) > MAX_ENTRIES:
        raise make_validation_error(f"A request can have at most {MAX_ENTRIES} images. Send fewer.", "image_url")
    totals = accumulate(map(count_pixels, images))
    if len(images) > 0 and await asyncio.to_thread(lambda: any(total > _MAX_PIXELS for total in totals)):
        message = f"An image is too large, or the images have more than {_MAX_PIXELS:,} pixels in total."
        raise make_validation_error(f"{message} Send fewer or smaller images.", "image_url")


def check_text_size(body: Mapping[str, object], max_model_len: int) -> None:
    """Raises vLLM's validation error if a JSON body has far more text than the context holds.

    A replica has one tokenizer thread, which needs about 2 s per MiB while all new requests wait. vLLM's own check is
    much looser, and misses batches, truncated prompts and several routes. A passage to embed or rerank only counts if
    it alone is too long, because indexing clients send a thousand at a time.
    """
    context_bytes = _TEXT_BYTES_PER_TOKEN * max_model_len
    limit = max(_MIN_TEXT_LIMIT_BYTES, context_bytes)
    total = 0
    for name, value in body.items():
        if name in _MEDIA_FIELDS:
            continue
        is_prompt = name in (*_PROMPT_FIELDS, *_BATCH_FIELDS, *PART_LISTS, "query", "tokens", "token_ids")
        is_template_variable = name == "documents" and "messages" in body
        is_text_list = isinstance(value, list) and all(isinstance(entry, str) for entry in value)
        has_passages = name in _PASSAGE_FIELDS and is_text_list and not is_template_variable
        for text in _find_prompt_texts(name, value) if is_prompt and not is_template_variable else [str(value)]:
            size = len(text.encode(errors="replace"))
            if not has_passages or size > context_bytes:
                total += size
            if total > limit:
                problem = f"The request has over {limit:,} bytes of text"
                context = f"this model's maximum context length is {max_model_len} tokens"
                raise make_validation_error(f"{problem}, and {context}. Shorten it, or send several requests.", name)


def check_nesting(body: Mapping[str, object]) -> None:
    """Raises vLLM's validation error if a JSON body's tools or template variables have too many deeply nested values.
    Some templates print them as indented JSON, where each value grows with its depth."""
    total_depth = 0
    for name in ("tools", "documents", "chat_template_kwargs"):
        pending = [(body.get(name), 1)]
        while pending:
            value, depth = pending.pop()
            if not isinstance(value, dict | list):
                continue
            total_depth += depth * len(value)
            if total_depth > _MAX_TOTAL_DEPTH:
                raise make_validation_error(f"{name} has too many nested values. Flatten or shorten it.", name)
            pending += ((child, depth + 1) for child in (value.values() if isinstance(value, dict) else value))


def get_tool_choice(fields: Mapping[str, object]) -> object:
    """Returns `auto`, `none`, or another value if a raw or parsed request forces a call."""
    choice = fields.get("tool_choice") or "auto"
    if not isinstance(choice, dict | BaseModel):
        return choice
    options = next(_walk_objects(choice))
    return options.get("mode" if options.get("type") == "allowed_tools" else "type")


def _count_prompts(request: BaseModel) -> dict[str, int]:
    """Returns the number of prompts in each field that has prompts."""
    declared = vars(request)
    counts = {}
    for name in _PROMPT_FIELDS:
        if value := declared.get(name):
            is_batch = isinstance(value, list) and isinstance(value[0], str | bytes | list)
            counts[name] = len(value) if is_batch else 1
    if counts:
        return counts
    for name in _BATCH_FIELDS:
        value = declared.get(name)
        if isinstance(value, list | dict) and len(value) > 1:  # a single query is repeated for every document
            counts[name] = len(value)
    return counts


def _check_batch(fields: Mapping[str, object], prompt_counts: Mapping[str, int]) -> None:
    for name, count in prompt_counts.items():
        if count > MAX_ENTRIES:
            message = f"{name} has {count} entries, but at most {MAX_ENTRIES} are allowed. Send several requests."
            raise make_validation_error(message, name)
    num_prompts = max(prompt_counts.values(), default=1)
    if fields.get("padding") == "max_length" and num_prompts > _MAX_PADDED_PROMPTS:
        message = f"At most {_MAX_PADDED_PROMPTS} prompts can be padded. Remove padding, or send several requests."
        raise make_validation_error(message, "padding")
    n = fields.get("n")
    num_sequences = num_prompts * max(n, 1) if isinstance(n, int) else num_prompts
    if num_sequences > MAX_ENTRIES:
        message = f"{num_prompts} prompts with {n} completions each exceed the limit of {MAX_ENTRIES} completions."
        raise make_validation_error(f"{message} Lower n, or send several requests.", "n")
    formats = fields.get("embedding_types")
    if isinstance(formats, list) and len(set(map(str, formats))) < len(formats):  # each converts the whole batch
        raise make_validation_error("embedding_types lists a type twice. Remove the duplicate.", "embedding_types")
    shared = {name: value for name, value in fields.items() if name not in prompt_counts}
    _check_repeated_size(shared, num_sequences, "prompts or completions", _MAX_SHARED_MIB)


def _check_template_variables(fields: Mapping[str, object], tokenizer_arguments: Collection[str]) -> None:
    variables = fields.get("chat_template_kwargs")
    if not variables or not isinstance(variables, dict):
        return
    for name in variables:
        if name in tokenizer_arguments:
            kind = "an untrusted chat template" if name == "chat_template" else "a tokenizer argument"
            message = f"chat_template_kwargs can only set template variables, and {name} is {kind}. Remove it."
            raise make_validation_error(message, "chat_template_kwargs")
    # A template prints variables such as eos_token once per message.
    num_messages = sum(1 for _ in _walk_objects([fields.get(name) for name in _PROMPT_FIELDS]))
    repeated = {name: value for name, value in variables.items() if name not in ("documents", "tools")}
    _check_repeated_size({"chat_template_kwargs": repeated}, num_messages, "messages", _MAX_VARIABLES_MIB)


def _check_repeated_size(fields: Mapping[str, object], count: int, unit: str, max_mib: int) -> None:
    """Refuses fields that are too large to be copied `count` times, whatever their names."""
    if count <= 1:
        return
    sizes = {name: len(name) + len(str(value)) for name, value in fields.items()}
    if sum(sizes.values()) * count > max_mib * 2**20:
        largest = max(sizes, key=lambda name: sizes[name])
        message = f"{largest} is repeated for {count} {unit}, which takes more than {max_mib} MiB."
        raise make_validation_error(f"{message} Shorten it, or send fewer {unit}.", largest)


def _check_schemas(fields: Mapping[str, object]) -> None:
    """Rejects JSON schemas that are too expensive to compile.

    xgrammar's time is quadratic in a `pattern`'s repeat counts, and llguidance allocates memory for `minItems` and
    `maxItems`. A tool's schema is compiled only if a call is forced or the tool is strict.
    """
    compiled = [fields.get(name) for name in _SCHEMA_FIELDS]
    tools = fields.get("tools")
    if get_tool_choice(fields) not in ("auto", "none"):
        compiled.append(tools)
    elif isinstance(tools, list):
        compiled += [tool for tool in tools if any(part.get("strict") for part in _walk_objects(tool))]
    totals = {"minItems": 0, "maxItems": 0}
    for schema in _walk_objects(compiled, parse_text=True):
        for key in totals:
            count = schema.get(key)
            if isinstance(count, int | float) and count > 0:
                if count > _MAX_ITEMS - totals[key]:
                    message = f"{key} can add up to at most {_MAX_ITEMS:,} over all arrays. Lower or remove it."
                    raise make_validation_error(message, key)
                totals[key] += int(count)
        pattern = schema.get("pattern")
        if isinstance(pattern, str) and _LONG_REPETITION.search(pattern):
            message = "Repeat counts in a schema's pattern must be below 1000. Use maxLength instead."
            raise make_validation_error(message, "pattern")


def _find_prompt_texts(name: str, prompts: object) -> Iterator[str]:
    """Yields a field's contents as text, skipping token ids and media. Media is only skipped in content parts, because
    anywhere else, such as in a tool call's arguments, a template would print it."""
    pending = [(name, prompts)]
    while pending:
        key, value = pending.pop()
        if isinstance(value, list):
            pending += ((key, entry) for entry in value if not isinstance(entry, int))
        elif not isinstance(value, dict):
            yield str(value)
        elif key not in PART_LISTS or not _is_media_part(value):
            yield str({field: child for field, child in value.items() if field not in PART_LISTS})
            pending += ((field, value[field]) for field in PART_LISTS if field in value)


def _is_media_part(part: Mapping[str, object]) -> bool:
    kind = part.get("type") or list(part)  # without a type, vLLM goes by the keys
    return bool(_MEDIA_PART.search(str(kind))) and not part.get("text")


def _find_inline_media(body: Mapping[str, object]) -> Iterator[str]:
    """Yields the base64 content of every `data:` URL and Anthropic image source, wherever it is."""
    for value in _walk(body):
        if isinstance(value, str) and value[:5].lower() == "data:":
            header, _, content = value.partition(",")
            if header.endswith(";base64"):
                yield from content.split(",")  # video/jpeg is a list of frames
        elif isinstance(value, dict) and isinstance(source := value.get("source"), dict) and "data" in source:
            yield str(source["data"])


def _walk_objects(root: object, *, parse_text: bool = False) -> Iterator[dict[str, object]]:
    return (value for value in _walk(root, parse_text=parse_text) if isinstance(value, dict))


def _walk(root: object, *, parse_text: bool = False) -> Iterator[object]:
    """Yields all nested values, with pydantic models as dicts.

    Args:
        parse_text: Whether to look inside JSON strings too, since a schema can be sent as a string.
    """
    pending = [root]
    while pending:
        value = pending.pop()
        if isinstance(value, int):  # token ids are most of a large request
            continue
        if parse_text and isinstance(value, str) and value.lstrip().startswith("{"):
            with suppress(ValueError, RecursionError):
                value = json.loads(value)
        if isinstance(value, BaseModel):
            value = dict(iter(value))  # without iter, dict would call a client's extra field named `keys`
        elif is_dataclass(value):
            value = vars(value)
        if isinstance(value, dict | list):
            pending += value.values() if isinstance(value, dict) else value
        yield value
