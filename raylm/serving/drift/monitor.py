"""Counts the chat requests of a replica that differ from the training rows of their model or adapter.

A request is compared when it reaches the engine. vLLM has then parsed and accepted its body, and the engine's state has
its adapter and the length of its prompt. So nothing is parsed or tokenized twice, refused requests are not counted,
and neither are the replica's own checks, which call the engine directly.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import JsonValue

from raylm.data.templates.traits import TemplateDefaults, find_defaults
from raylm.errors import ModelError
from raylm.models.export.input_profile import ABSENT, InputProfile, read_input_profile
from raylm.serving.drift.differences import RequestComparer, RequestDifference
from raylm.serving.drift.reports import DriftCount, DriftListing, append_warning
from raylm.serving.middleware.metrics import make_drift_counter
from raylm.serving.middleware.usage import call_at_first_engine_request

if TYPE_CHECKING:
    from raylm.engines.vllm_types import RequestState

logger = logging.getLogger("ray.serve")  # the replica's log


@dataclass(slots=True)
class _Tally:
    """The requests to one model that differ for one reason. is_logged: whether its current version has had one."""

    message: str = ""
    count: int = 0
    is_logged: bool = False


class DriftMonitor:
    """Compares, counts and logs. It never changes or refuses a request.

    model: the served name, without an adapter.
    read_template: returns the server's chat template. It is called when the first profile is found.
    server_variables: vLLM's `default_chat_template_kwargs`.
    warnings_file: see reports.py. None outside of Ray Serve.
    """

    def __init__(
        self,
        model: str,
        read_template: Callable[[], str],
        server_variables: Mapping[str, JsonValue] | None = None,
        warnings_file: Path | None = None,
    ) -> None:
        self._model = model
        self._read_template = read_template
        self._server_variables = server_variables
        self._warnings_file = warnings_file
        self._comparer: RequestComparer | None = None
        self._profiles: dict[str, InputProfile] = {}
        self._tallies: dict[tuple[str, str], _Tally] = {}
        self._count_in_metric = make_drift_counter()

    def load_profile(self, folder: Path, adapter: str = "") -> None:
        """Reads the profile of the model, or of a new version of an adapter, whose differences are logged again."""
        name = f"{self._model}:{adapter}" if adapter else self._model
        for (model, _), tally in self._tallies.items():
            tally.is_logged = tally.is_logged and model != name
        profile = read_input_profile(folder)
        if profile is None:
            self._profiles.pop(name, None)
            return
        self._comparer = self._comparer or RequestComparer(self._find_defaults(), self._server_variables)
        self._profiles[name] = profile

    def watch(self, body: Mapping[str, Any]) -> None:
        """Compares the current HTTP request if it reaches the engine. body: of a request to /v1/chat/completions."""
        if self._profiles:
            call_at_first_engine_request(partial(self._observe, body))

    async def list_counts(self) -> DriftListing:
        """Lists the chat requests since the start that differ from the training rows, by model and reason."""
        counts = [
            DriftCount(model=model, reason=reason, count=tally.count, message=tally.message)
            for (model, reason), tally in sorted(self._tallies.items())
        ]
        return DriftListing(data=counts)

    def _observe(self, body: Mapping[str, Any], model: str, state: "RequestState") -> None:
        profile = self._profiles.get(model)
        if profile is None or self._comparer is None:
            return
        try:
            for difference in self._comparer.compare(profile, body, state.prompt_len):
                self._count(model, difference)
        except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
            # vLLM accepts more than OpenAI's format. The text of the error could quote the request.
            logger.debug("a request to %s is not compared with its training: %s", model, type(error).__name__)

    def _count(self, model: str, difference: RequestDifference) -> None:
        key = (model, difference.reason)
        tally = self._tallies.get(key) or self._tallies.setdefault(key, _Tally())
        tally.count += 1
        self._count_in_metric(model, difference.reason)
        if tally.is_logged:
            return
        tally.is_logged = True
        tally.message = f"{model} was trained {difference.text}"
        warning = f"{tally.message}. Further requests like it are only counted ({difference.reason})."
        logger.warning("%s", warning)
        if self._warnings_file:
            append_warning(self._warnings_file, warning)

    def _find_defaults(self) -> TemplateDefaults:
        try:
            return find_defaults(self._read_template())
        except (ModelError, OSError):  # vLLM reports a template that it cannot use
            return TemplateDefaults(ABSENT, {}, shows_tools=True)
