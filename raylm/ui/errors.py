"""Error responses, in OpenAI's format so that both the web UI and the `openai` client can show them."""

import json
from collections.abc import Mapping

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import Response
from starlette.exceptions import HTTPException

from raylm.errors import ColumnsError, ConfigError, DataError, RaylmError
from raylm.serving.middleware.asgi import make_error_body
from raylm.ui.fine_tuning.fields import LABELS
from raylm.ui.folder import InUseError, NotFoundError
from raylm.ui.new_run.advice import explain_error

_MAX_FAULTS = 10
_NUMBER_HINTS = {"float_type": "Write it like 0.001 or 1e-3, without commas", "int_type": "Use digits only, as in 1000"}


def add_error_handlers(app: FastAPI) -> None:
    """Replaces FastAPI's own responses to errors."""
    app.exception_handler(RaylmError)(_respond_with_error)
    app.exception_handler(RequestValidationError)(_respond_to_invalid_request)
    app.exception_handler(HTTPException)(_respond_with_status)
    app.exception_handler(Exception)(_respond_to_bug)


def make_error_response(
    status: int, message: str, *, param: str | None = None, headers: Mapping[str, str] | None = None
) -> Response:
    """Returns an OpenAI-compatible error response. `param` names the invalid request field."""
    error_type = "server_error" if status >= 500 else "invalid_request_error"
    return Response(make_error_body(message, error_type, status, param), status, headers, "application/json")


def _respond_with_error(request: Request, error: RaylmError) -> Response:
    """Responds with the problem, and advice that suits the sender."""
    message = str(error)
    if request.url.path.startswith("/views/new"):
        message = explain_error(error)
    elif request.url.path.startswith("/v1/fine_tuning/"):
        message = _explain_for_api(error)
    if isinstance(error, InUseError):
        return make_error_response(409, message, headers={"x-should-retry": "false"})  # OpenAI's clients retry a 409
    return make_error_response(404 if isinstance(error, NotFoundError) else 400, message)


def _explain_for_api(error: RaylmError) -> str:
    """Returns the command line's message, followed by the request fields that have other names there."""
    if isinstance(error, ColumnsError) and not error.overrides:
        example = f", such as {json.dumps(error.columns, ensure_ascii=False)}" if error.columns else ""
        return f"{error.where}: {error.problem} Set the request's columns field to the column for each role{example}."
    if isinstance(error, DataError) and not error.overrides:
        return f"{error} In a request, skip_bad_rows=true skips bad rows, and method.type sets the objective."
    if isinstance(error, ConfigError):
        return f"{error} In a request, recipe sets the method, and method.type the objective."
    return str(error)


def _respond_to_invalid_request(request: Request, error: RequestValidationError) -> Response:
    """Names each field that is wrong. The values are not repeated, because they can be large."""
    faults = error.errors()[:_MAX_FAULTS]
    if faults[0]["type"] == "json_invalid":
        return make_error_response(400, "The request body is not valid JSON.")
    # A location starts with the part of the request, such as `body` or `query`.
    fields = [".".join(map(str, fault["loc"][1:] or fault["loc"])) for fault in faults]
    if request.url.path.startswith("/views/"):
        fields = [LABELS.get(field.rpartition(".")[2], field) for field in fields]
    problems = [fault["msg"].removeprefix("Value error, ").rstrip(".") for fault in faults]
    for index, fault in enumerate(faults):
        if fault["type"] == "extra_forbidden":
            problems[index] = "raylm does not support this field. Remove it"
        elif fault["type"] in _NUMBER_HINTS and request.url.path.startswith("/views/new"):
            problems[index] += f". {_NUMBER_HINTS[fault['type']]}"
    message = " ".join(f"{field}: {problem}." for field, problem in zip(fields, problems, strict=True))
    return make_error_response(400, message, param=fields[0])


def _respond_with_status(request: Request, error: HTTPException) -> Response:
    message = f"{request.method} {request.url.path}: {error.detail}"
    return make_error_response(error.status_code, message, headers=error.headers)


def _respond_to_bug(request: Request, error: Exception) -> Response:
    """Starlette raises the error again after this response, so the server logs its traceback."""
    return make_error_response(500, "The request failed because of a bug in raylm. See the server log for details.")
