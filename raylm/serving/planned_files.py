"""Gives a replica the files that were planned, however long after the deployment it starts.

A bucket model comes from the node's cache, or else from objects that still have their planned versions. A folder has no
second copy, so its content is compared with the plan. A Hub model is pinned by its commit. Adapters follow their files.
"""

import os

from raylm.config.base import list_texts
from raylm.config.serving import ModelArgs
from raylm.errors import RaylmError, ServingError, first_line, join_names
from raylm.models.files.hub_snapshot import is_hub_id
from raylm.models.files.opened import BucketFiles, hold_models, open_model
from raylm.serving.plan import PlannedModel
from raylm.serving.versions import drop_server_options, fingerprint_files, list_models


def fetch_planned_files(model: PlannedModel, *, weights: bool) -> ModelArgs:
    """Returns a model's arguments with this node's copies in place of URIs. A cached model needs no request.

    Raises:
        ServingError: The planned files are gone, changed or out of reach.
    """
    args = model.args
    try:
        with hold_models(BucketFiles.reopen(location, versions) for location, versions in model.objects.items()):
            changed = _list_changed_files(model)
            opened = {setting: open_model(path) for setting, path in list_models(args).items()}
            buckets = {setting: files for setting, files in opened.items() if isinstance(files, BucketFiles)}
            if not changed:
                return args.replace({setting: str(files.fetch(weights=weights)) for setting, files in buckets.items()})
    except (RaylmError, OSError) as error:
        raise ServingError(args.model, f"can't be loaded as it was deployed: {first_line(error)}") from error
    problem = f"the files of its {join_names(changed)} have changed since it was deployed."
    raise ServingError(args.model, problem, "Put them back, or deploy the model again.")


def _list_changed_files(model: PlannedModel) -> list[str]:
    """Returns the settings whose files differ from the plan's. A path that only the driver's node has is left to vLLM,
    which may not need it, and a Hub draft model may change, since that changes no answer. Modules aren't checked,
    because each process has its own import path: the driver may see a checkout of what this node has installed."""
    args = drop_server_options(model.args)
    paths = {key: value for key, value in args.engine.items() if any(map(os.path.isabs, list_texts(value)))}
    found = fingerprint_files(args.replace({"engine": {**paths, "revision": args.engine.get("revision")}}))
    on_hub = [setting for setting, path in list_models(model.args).items() if is_hub_id(path)]
    return [key for key, planned in model.files.items() if key not in on_hub and found.get(key, planned) != planned]
