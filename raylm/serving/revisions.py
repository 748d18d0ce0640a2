"""The plans that were deployed, without secrets, stored for each application for as long as the cluster runs.

They are in Ray's internal key-value store on the head node, where Serve stores its own state too, so any client of the
cluster can roll back. They do not say what runs (running_plan.py).
"""

import json
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from raylm.config.load import load_config
from raylm.config.serving import ModelArgs, ServeConfig
from raylm.errors import ServingError
from raylm.runs.attempts import FORMAT, OTHER_FORMAT_PROBLEM
from raylm.serving.middleware.admission import load_admission_settings
from raylm.serving.plan import ServePlan
from raylm.utils.ray_internals import read_from_cluster, write_to_cluster

MAX_REVISIONS = 10


@dataclass(frozen=True, slots=True)
class Revision:
    """One version of the application."""

    number: int
    at: str
    """Time in UTC, for example 2026-01-31T12:00:00Z."""
    settings: dict[str, Any]
    """A ServePlan as JSON."""
    has_key: bool
    """Whether clients need an API key."""
    format: int | None = FORMAT
    """Format of the settings. A revision of another format stays in the list, but cannot be deployed again."""

    def describes(self, plan: ServePlan) -> bool:
        """Returns whether a plan has the same replicas and limits, and needs a key if this one does."""
        versions = [model["version"] for model in self.settings["models"]]
        return (
            versions == [model.version for model in plan.models]
            and self.settings["config"]["limits"] == plan.admission.limits.model_dump(mode="json")
            and self.has_key == bool(plan.admission.keys)
        )

    def load_config(self, changes: Mapping[str, Any]) -> ServeConfig:
        """Returns the stored configuration with changes, by dotted key. Settings of a model change in every model.

        Raises ServingError if the application required a key and none is available, because it must not run without
        one, and if the revision has another format. Raises ConfigError for a setting that this version does not have.
        """
        if self.format != FORMAT:
            raise ServingError(f"revision {self.number}", OTHER_FORMAT_PROBLEM, "Deploy its model with raylm deploy.")
        model_changes = {
            key: value for key, value in changes.items() if key.partition(".")[0] in ModelArgs.model_fields
        }
        server_changes = {key: value for key, value in changes.items() if key not in model_changes}
        stored = self.settings["config"]
        entries = [load_config(ModelArgs, entry, model_changes) for entry in stored["models"]]
        config = load_config(ServeConfig, {**stored, "models": entries, "drop_names": []}, server_changes)
        if self.has_key and config.api_key_file is None and not load_admission_settings(config).keys:
            problem = "needs the API key in VLLM_API_KEY, which is not set."
            raise ServingError(f"revision {self.number}", problem, "Set it.")
        return config


def read(app_name: str) -> list[Revision]:
    """Returns the stored revisions of an application, oldest first."""
    stored = read_from_cluster(_make_key(app_name))
    return [Revision(**{"format": None, **fields}) for fields in json.loads(stored)] if stored else []


def read_with_running(app_name: str, running: ServePlan | None) -> list[Revision]:
    """Returns the stored revisions, followed by the running plan if it is not the last one.

    That happens if another program has deployed it, or if `raylm deploy` was killed.
    """
    stored = read(app_name)
    if running is None or (stored and stored[-1].describes(running)):
        return stored
    return add_revision(stored, running)


def add_revision(stored: list[Revision], plan: ServePlan) -> list[Revision]:
    """Returns the revisions with a plan as the newest one."""
    at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    number = stored[-1].number + 1 if stored else 1
    return [*stored, Revision(number, at, plan.model_dump(mode="json"), bool(plan.admission.keys))]


def append(plan: ServePlan) -> None:
    """Stores a plan as the newest revision of its application."""
    app_name = plan.config.app_name
    write(app_name, add_revision(read(app_name), plan))


def write(app_name: str, stored: list[Revision]) -> None:
    """Replaces the stored revisions of an application."""
    entries = [asdict(revision) for revision in stored[-MAX_REVISIONS:]]
    write_to_cluster(_make_key(app_name), json.dumps(entries).encode())


def _make_key(app_name: str) -> bytes:
    return f"plans/{app_name}".encode()
