"""Plans a rollback: the running plan, with the version that each model had before (versions.py).

Nothing is planned again, so a Hub model keeps its commit, and the API keys are the ones that the server has now, even
if their file or variable is out of this command's reach.
"""

from collections.abc import Sequence

from raylm.errors import RaylmError, ServingError, first_line, join_names
from raylm.runs.fingerprint import UNKNOWN
from raylm.serving.plan import ModelVersion, PlannedModel, ServePlan, compute_replica_version, may_use_all_cores
from raylm.serving.versions import add_adapter_fingerprint, fingerprint_files, keep_server_settings
from raylm.storage.filesystem import format_path

_COMMAND = "raylm deploy --rollback"
_DEPLOY_INSTEAD = "Nothing was changed. To serve a model as it is now, deploy it by its path."


def is_rolled_back(plan: ServePlan) -> bool:
    """Returns whether a rollback was the latest change to a plan's models."""
    return any(model.is_restored for model in _list_latest(plan))


def plan_rollback(running: Sequence[ServePlan], *, time: float) -> ServePlan:
    """Returns the plan that takes back the latest upgrade. Models that it didn't touch stay as they are.

    If a rollback has already done so or is under way, returns that plan, so repeating the command is safe.

    Args:
        running: The result of `read_running_plans`.
        time: Unix time of the rollback.

    Raises:
        ServingError: There's no earlier version, its files have changed, or an upgrade is unfinished.
    """
    plan = running[-1]
    if is_rolled_back(plan):
        return plan
    if len(running) > 1:
        remedy = "Wait for it to finish, or deploy the model that you want by its path."
        raise ServingError(_COMMAND, "can't take back an upgrade that's still in progress.", remedy)
    latest = _list_latest(plan)
    if not any(model.previous for model in latest):
        names = join_names(model.names[0] for model in latest)
        raise ServingError(_COMMAND, f"knows no earlier version of {names}.", _DEPLOY_INSTEAD)
    models = [
        _restore(model, model.previous, plan, time) if model.previous and model in latest else model
        for model in plan.models
    ]
    return plan.replace({"models": tuple(models)})


def _list_latest(plan: ServePlan) -> list[PlannedModel]:
    latest_time = max(model.deployed_at or 0 for model in plan.models)
    return [model for model in plan.models if (model.deployed_at or 0) == latest_time]


def _restore(model: PlannedModel, earlier: ModelVersion, plan: ServePlan, time: float) -> PlannedModel:
    files = _check_files(earlier)
    args = keep_server_settings(earlier.args, model.args)
    uses_all_cores = may_use_all_cores(args, earlier.num_gpus, is_alone=len(plan.models) == 1)
    admission = None if plan.has_gateway else plan.admission
    return model.replace(
        {
            **dict(earlier),
            "args": args,
            "requested": keep_server_settings(earlier.requested, model.requested),
            "files": files,
            "deployed_at": time,
            "previous": model.retire(),
            "is_restored": True,
            "uses_all_cores": uses_all_cores,
            "version": compute_replica_version(args, admission, uses_all_cores=uses_all_cores),
        }
    )


def _check_files(earlier: ModelVersion) -> dict[str, str]:
    """Returns a version's `fingerprint_files`. Raises ServingError unless they're the files that it served."""
    where = format_path(earlier.args.model)
    if not earlier.files:
        problem = "was deployed by an earlier raylm, so there's no telling whether its files have changed."
        raise ServingError(where, problem, _DEPLOY_INSTEAD)
    try:
        files = fingerprint_files(earlier.args)
    except (RaylmError, OSError) as error:
        raise ServingError(where, f"can't be restored: {first_line(error)}", _DEPLOY_INSTEAD) from None
    found = add_adapter_fingerprint(files, earlier.args)
    if changed := [key for key, served in earlier.files.items() if served == UNKNOWN or found.get(key) != served]:
        problem = f"can't be restored: the files of its {join_names(changed)} have changed since it was served."
        raise ServingError(where, problem, _DEPLOY_INSTEAD)
    return files
