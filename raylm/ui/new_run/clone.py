"""Fills in the form from an earlier job."""

from pydantic import JsonValue

from raylm.config.load import read_yaml
from raylm.ui.fine_tuning.jobs import FineTuneJob
from raylm.ui.fine_tuning.recipes import get_default_recipe

DEFAULT_EVAL_RATIO = 0.1


def read_form_values(job: FineTuneJob) -> dict[str, JsonValue]:
    """Returns a job's values by control name. Anything left on `auto` is omitted, so it adapts to the new run."""
    request = job.record.request
    values = request.model_dump(exclude_none=True) | request.options.model_dump(exclude_none=True)
    values["method"] = request.method.type if request.method else "supervised"
    values["recipe"] = request.recipe or get_default_recipe(request.model)
    if request.validation_file:  # the form only sends the split once the file is deselected
        values["eval_ratio"] = DEFAULT_EVAL_RATIO
    if request.options.learning_rate_multiplier:  # only the API has it
        values["learning_rate"] = float(read_yaml(job.folder.yaml)["optimizer"]["learning_rate"])
    return values
