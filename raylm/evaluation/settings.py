"""The defaults that an evaluation takes from its models: a run's validation set and data settings, and the exported
system prompt."""

import json
import logging
from contextlib import suppress

from raylm.cluster.ray_jobs import check_outlasts_job, warn_about_job_files
from raylm.config.evaluation import EvaluateConfig
from raylm.config.rollout import RewardSources
from raylm.config.train import TrainConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.schema import MESSAGE_LISTS
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import ConfigError, DataError, RaylmError, StorageError
from raylm.evaluation.results import Results, list_dataset_tasks
from raylm.inference.plan import EnginePlan
from raylm.inference.reading import INHERITED_SETTINGS, read_like_run
from raylm.models.files.export_record import find_record
from raylm.models.resolved import ResolvedModel
from raylm.runs.outputs import check_uploads, parse_output
from raylm.runs.run_dir import CONFIG_FILE
from raylm.runs.storage import open_existing_run
from raylm.runs.untrusted import check_locations
from raylm.storage.absolute_paths import make_path_absolute
from raylm.storage.filesystem import get_scheme, is_in_bucket, join_url
from raylm.storage.paths import AnyPath
from raylm.user_code.imports import is_object_name
from raylm.utils.formatting import quote_argument

logger = logging.getLogger(__name__)


def add_run_defaults(config: EvaluateConfig, plan: EnginePlan) -> EvaluateConfig:
    """Adds the run's data settings, and its validation set if there's nothing else to evaluate.

    Its rewards are never added, because a run directory may come from anyone and they can name any code.

    Raises:
        ConfigError: There's nothing to evaluate, or an online run has neither rewards nor metrics.
    """
    if not config.data and (config.tasks or config.suite):
        return config
    run = None
    if plan.model and plan.model.run and (plan.record.is_online or not config.data):  # for its files and rewards
        with open_existing_run(plan.model.run, [CONFIG_FILE]) as run_dir:
            run = run_dir.read_evaluation_settings()
            if not config.data:
                check_locations(run_dir.store, run.model, run.data.eval, named=config)
    if run and run.objective.is_online:
        config = _add_online_settings(config, run)
    if not config.data:
        return _add_validation_set(config, run)
    return read_like_run(config, plan.record, as_prompts=bool(config.rewards) and not (config.tasks or config.suite))


def choose_output(config: EvaluateConfig, explicit: EvaluateConfig, model: ResolvedModel | None) -> AnyPath:
    """Returns where the results go. A run in a bucket gets them by default, so that they outlast the cluster.

    Results contain the rows and both models' answers, and the bucket may be a stranger's. So that only happens if the
    rows are public or already in that bucket, and the user has added nothing of their own.

    Args:
        explicit: The user's own settings, without the run's defaults.
    """
    is_default = "output" not in config.model_fields_set
    if is_default and model and model.run and get_scheme(model.run):
        uri = join_url(model.run, "evals")
        has_other_rows = not all(is_in_bucket(source.path, uri) for source in config.data)
        has_own_tasks = any(task.endswith((".yaml", ".yml")) or task.startswith("lm_eval:") for task in config.tasks)
        has_own_model = explicit.against not in ("auto", None)
        has_own_inputs = has_own_model or explicit.task_data or explicit.system or explicit.judge or explicit.rewards
        if has_other_rows or has_own_tasks or has_own_inputs:
            message = "The results stay on this machine, since they may contain text from outside the run's bucket. "
            logger.warning("%sTo store them with the run, set output=%s.", message, quote_argument(uri))
        else:
            try:
                check_uploads(parse_output(uri))
                return parse_output(uri)
            except StorageError as error:
                logger.warning("The results stay on this machine. %s %s", error.where, error.problem)
    check_outlasts_job(config.output, "output", is_default=is_default)
    output = parse_output(config.output)
    check_uploads(output)
    return output


def mark_choosing_rows(config: EvaluateConfig, model: ResolvedModel | None, results: Results) -> Results:
    """Returns a model's results with `chose_model` on the validation rows, if they picked its checkpoint or trial."""
    names = set()
    if model and model.run and config.data:
        with suppress(RaylmError), open_existing_run(model.run, [CONFIG_FILE]) as run_dir:  # it's only a note
            run = run_dir.read_evaluation_settings()
            if run.exports_best:  # as a sweep's trials do
                paths = {make_path_absolute(source.path) for source in run.data.eval}
                names = {source.metric_name for source in config.data if make_path_absolute(source.path) in paths}
    return {
        task: [line | {"chose_model": True} for line in lines] if task in list_dataset_tasks(names) else lines
        for task, lines in results.items()
    }


def add_exported_system(config: EvaluateConfig, tokenizer_folder: str | None) -> EvaluateConfig:
    """Makes the new model's exported system prompt the default, so that both models get the same prompts."""
    if config.system or not tokenizer_folder:  # an empty one wouldn't stop the export's template from adding its own
        return config
    return config.replace({"system": find_record(tokenizer_folder).system})


def _add_row_settings(config: EvaluateConfig, run: TrainConfig) -> EvaluateConfig:
    names = {"template", "loss_on", "plain_values", *INHERITED_SETTINGS}
    defaults = run.data.model_dump(include=names - config.model_fields_set)
    variables = run.data.template_options | config.chat_template_kwargs
    return config.replace({**defaults, "chat_template_kwargs": variables})


def _add_online_settings(config: EvaluateConfig, run: TrainConfig) -> EvaluateConfig:
    assert run.rollout is not None
    if not (config.rewards or config.metrics or config.judge):
        raise ConfigError("rewards", "must be set to evaluate an online run.", _suggest_rewards(run.rollout.rewards))
    if run.rollout.is_multi_turn:
        logger.warning("Evaluating single replies, without the run's agent or environment.")
    return _add_row_settings(config, run)


def _suggest_rewards(sources: RewardSources) -> str:
    if not sources or any(is_object_name(source.path) for source in sources):
        return "Add rewards=file.py:name (in Python, the functions themselves)."
    sections = [source.model_dump(mode="json", exclude_defaults=True) for source in sources]
    value = json.dumps([section if len(section) > 1 else section["path"] for section in sections])
    return f"If you trust the run's own, add rewards={quote_argument(value)}"


def _add_validation_set(config: EvaluateConfig, run: TrainConfig | None) -> EvaluateConfig:
    if run is None or not run.data.eval:
        remedy = "Pass test rows with data=FILE, or train with eval_ratio=0.1 to hold some out. Or set tasks."
        if run and run.data.eval_ratio:  # nothing was held out, or only labeled completions, which aren't saved
            remedy = "Pass test rows with data=FILE, or set tasks."
        raise ConfigError("raylm evaluate", "has nothing to measure.", remedy)
    warn_about_job_files(source.path for source in run.data.eval)
    if not run.data.allow_image_paths:
        _refuse_image_paths(run)
    return _add_row_settings(config.replace({"data": run.data.eval}), run)


def _refuse_image_paths(run: TrainConfig) -> None:
    """Training may have skipped such validation rows, but evaluation would open their files and URLs."""
    model = TokenizerSource(run.model.path, run.model.path, run.model.revision)
    for file_row in open_dataset(run.data.eval, Use.EXAMPLES, "data.eval", config=run.data, model=model).read_rows():
        fields = file_row.row.fields if file_row.row and file_row.row.has_images else {}
        messages = [message for key in MESSAGE_LISTS for message in fields.get(key, ())]
        if any(not image.startswith("data:") for message in messages for image in message.get("images", ())):
            problem = "names an image by a path or URL, which the run's allow_image_paths=false forbids."
            raise DataError(file_row.where, problem, "If you trust this file, pass it with data=FILE.")
