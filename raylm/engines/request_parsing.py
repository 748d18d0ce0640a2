"""How vLLM's routes read a request: the parsed body, the tokenizer's arguments, and image sizes.

FastAPI has no hook between parsing a body and calling the route, and parsing twice would let the two results differ.
So this module replaces the `validate` method of each route's body field.
"""

import base64
import inspect
import sys
from collections.abc import Callable
from functools import partial
from io import BytesIO
from typing import TYPE_CHECKING, cast

from pydantic import BaseModel, TypeAdapter, ValidationError
from pydantic_core import CoreSchema, SchemaValidator

if TYPE_CHECKING:
    from fastapi import FastAPI

_TEMPLATE_VARIABLES = frozenset({"tools", "documents", "add_generation_prompt", "continue_final_message"})
"""Arguments of `apply_chat_template` that it passes on to the template."""
_IMAGE_FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "BMP", "TIFF")


def add_parsed_body_hook(app: "FastAPI", hook: Callable[[BaseModel], None]) -> None:
    """Calls a function with the parsed body that a route is about to get. It can raise `make_validation_error`.

    Parsing also stops at the first invalid entry of a list or object. pydantic would otherwise keep an error for every
    entry and every member of a union, which takes thousands of times the request's size.
    """
    from fastapi.routing import APIRoute

    for route in app.routes:
        if isinstance(route, APIRoute):
            for field in route.dependant.body_params:
                schema = cast(CoreSchema, _with_fail_fast(TypeAdapter(field.field_info.annotation).core_schema))
                validator = SchemaValidator(schema, _use_prebuilt=False)  # else nested models keep their own validators
                field.validate = partial(_parse_body, validator, hook)


def list_tokenizer_arguments(app: "FastAPI") -> frozenset[str]:
    """Returns the keys of `chat_template_kwargs` that would be arguments of the tokenizer, not template variables.

    They come from the same signatures that vLLM reads, so new arguments and custom tokenizers are covered.
    `chat_template` is left out if the server trusts its clients' templates.
    """
    from transformers import PreTrainedTokenizerBase

    names: set[str] = set()
    for tokenizer in (PreTrainedTokenizerBase, app.state.online_renderer.renderer.tokenizer):
        if tokenizer is not None:
            names.update(inspect.signature(tokenizer.apply_chat_template).parameters)
    if app.state.args.trust_request_chat_template:
        names.remove("chat_template")
    return frozenset(names - _TEMPLATE_VARIABLES)


def restrict_image_formats() -> None:
    """Makes vLLM refuse uncommon image formats in this process. It has no setting for that.

    Their pixels can't be counted up front: Pillow decodes an ICO file on opening it, and ICNS understates its size.
    """
    from vllm.multimodal import image

    image.ALLOWED_IMAGE_FORMATS = _IMAGE_FORMATS


def count_pixels(encoded_image: str) -> int:
    """Returns the pixel count in a base64 image's header, or 0 if vLLM wouldn't decode it as an image."""
    from PIL import Image, PngImagePlugin
    from vllm.multimodal.image import open_image

    class PngHeader(PngImagePlugin.PngImageFile):
        def _seek(self, frame: int, rewind: bool = False) -> None:
            """Skips an animation's first frame, which Pillow would allocate before it checks the size."""

    try:
        content = base64.b64decode(encoded_image)
        open_header = PngHeader if content.startswith(b"\x89PNG") else open_image
        with open_header(BytesIO(content)) as image:
            return int(image.width * image.height)
    except Image.DecompressionBombError:
        return sys.maxsize
    except (OSError, SyntaxError, ValueError):
        return 0


def _parse_body(
    validator: SchemaValidator,
    hook: Callable[[BaseModel], None],
    body: object,
    _values: object,
    *,
    loc: tuple[int | str, ...],
) -> tuple[object, list[dict[str, object]]]:
    """Returns the parsed body and its errors, like FastAPI's `ModelField.validate`."""
    try:
        request = validator.validate_python(body, from_attributes=True)
    except ValidationError as error:
        return None, [{**details, "loc": loc + details["loc"]} for details in error.errors(include_url=False)]
    if isinstance(request, BaseModel):
        hook(request)
    return request, []


def _with_fail_fast(schema: object) -> object:
    """Returns a copy of a pydantic core schema in which every collection has `fail_fast`."""
    if isinstance(schema, list):
        return [_with_fail_fast(part) for part in schema]
    if not isinstance(schema, dict):
        return schema
    copy = {key: _with_fail_fast(part) for key, part in schema.items()}
    if schema.get("type") in ("list", "tuple", "set", "dict"):
        copy["fail_fast"] = True
    return copy
