"""The defaults that an evaluation takes from its models: a run's validation set and data settings, and the exported
system prompt."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from raylm.cluster.ray_jobs import warn_about_job_files
from raylm.config.data import DataConfig, EvalSourceConfig, SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.data.formats.parse import FORMATS
from raylm.data.formats.renaming import get_mapped_columns
from raylm.data.schema import parse_if_json
from raylm.data.sources.readers import read_rows
from raylm.data.sources.resolve import list_files
from raylm.data.templates.resolve import AUTO
from raylm.engines.tool_parsers import find_tokenizer_folder, lacks_chat_template
from raylm.errors import ConfigError
from raylm.evaluation.api_client import connect_to_model, is_server_url, strip_url_secrets
from raylm.evaluation.server_scorer import ServedModel
from raylm.models.files.folder import resolve_model_folder
from raylm.models.template_defaults import TemplateValue, read_default_system, read_default_variables
from raylm.runs.resolve import resolve_model
from raylm.runs.run_dir import CONFIG_FILE
from raylm.runs.storage import open_existing_run

logger = logging.getLogger(__name__)


def add_default_data(config: EvaluateConfig) -> EvaluateConfig:
    """Adds the run's validation set and data settings if there is nothing else to evaluate. Raises ConfigError."""
    if config.tasks or config.data or config.suite:
        return config
    data_config = _read_run_data(config.model)
    if data_config is None or not data_config.eval:
        raise ConfigError("raylm evaluate", "has nothing to measure.", "Set data, tasks or suite.")
    warn_about_job_files(source.path for source in data_config.eval)
    run_settings = {"data": data_config.eval, **get_row_settings(data_config)}
    update = {key: value for key, value in run_settings.items() if key not in config.model_fields_set}
    return config.model_copy(update=update)


def add_run_columns(config: EvaluateConfig) -> EvaluateConfig:
    """Gives test files with a run's training columns its mapping and prompt settings. Explicit settings win."""
    try:
        data_config = _read_run_data(config.model) if config.data else None
    except ConfigError as error:  # the model is still usable
        logger.warning("Evaluating without the run's data settings. %s", error)
        return config
    if data_config is None:
        return config
    sources = []
    settings: dict[str, Any] = {}
    for source in config.data:
        if trained := _find_matching_source(source, data_config.train):
            settings = data_config.model_dump(
                include={"system", "role_map", "chat_template_kwargs"} - config.model_fields_set
            )
            if not source.columns and source.format == "auto":
                source = source.model_copy(update={"columns": trained.columns, "format": trained.format})
        sources.append(source)
    return config.model_copy(update={**settings, "data": tuple(sources)})


def get_row_settings(data_config: DataConfig) -> dict[str, Any]:
    """Returns the EvaluateConfig settings that render rows the way a run does."""
    settings = data_config.model_dump(include={"template", "role_map", "system", "loss_on", "allow_special_tokens"})
    return {**settings, "chat_template_kwargs": data_config.template_options}


def locate_model_files(model: str, served: Mapping[str, ServedModel]) -> str | None:
    """Returns the folder or Hub ID with a model's tokenizer, or None for a server that isn't in `served`."""
    if model in served:
        return served[model].tokenizer_folder
    return None if is_server_url(model) else resolve_model_folder(resolve_model(model).require_weights())


def share_system_prompt(config: EvaluateConfig, folders: Sequence[str | None]) -> EvaluateConfig:
    """Makes the model's exported system prompt the default of `system`, so that `against` gets the same prompts.

    Args:
        folders: From `locate_model_files`, the new model last.
    """
    prompts = [read_default_system(find_tokenizer_folder(folder, {})) if folder else None for folder in folders]
    if not config.system:  # an empty one wouldn't stop the export's template from adding its own
        config = config.model_copy(update={"system": prompts[-1]})
    if config.against and prompts[0] not in (None, config.system):
        against = strip_url_secrets(config.against)
        logger.warning("%s was trained with a different system prompt, which can skew the comparison.", against)
    return config


def share_template_variables(
    config: EvaluateConfig, folder: str | None, explicit: Mapping[str, TemplateValue]
) -> EvaluateConfig:
    """Returns the settings for `against` with the model's template variables, so that both think or neither does.

    Args:
        config: The settings, including those taken from the model's run.
        folder: The model's files, from `locate_model_files`.
        explicit: The variables that the user set. Servers other than vLLM get only these, since they may reject any.
    """
    exported = read_default_variables(find_tokenizer_folder(folder, {})) if folder else {}
    variables = exported | config.chat_template_kwargs
    if variables == explicit:
        return config
    against = str(config.against)
    if is_server_url(against) and not connect_to_model(config, against).is_vllm:
        variables = dict(explicit)
    return config.model_copy(update={"chat_template_kwargs": variables})


def prefer_own_template(config: EvaluateConfig, folder: str | None) -> EvaluateConfig:
    """Returns the settings for `against`, which would look worse than it is in the run's chat template.

    Args:
        folder: From `locate_model_files`. A base model without a template keeps the run's.
    """
    if folder and lacks_chat_template(folder, {}):
        return config
    return config.model_copy(update={"template": AUTO})


def _read_run_data(model: str) -> DataConfig | None:
    if is_server_url(model) or not (location := resolve_model(model).run):
        return None
    with open_existing_run(location, [CONFIG_FILE]) as run:
        return run.read_data_config()


def _find_matching_source(source: EvalSourceConfig, trained: Sequence[SourceConfig]) -> SourceConfig | None:
    """Returns the training dataset with the most specific mapping that fits a test file's first row."""
    file = list_files([source], "the data setting")[0]
    row = next((parse_if_json(raw.text) for raw in read_rows(file.path, file.options)), None)
    if not isinstance(row, dict):
        return None
    for candidate in sorted(trained, key=lambda candidate: -len(candidate.columns)):
        keys = FORMATS[candidate.format].keys if candidate.format in FORMATS else ()
        needed = {**{key: key for key in keys}, **candidate.columns}
        if all(row.keys() & get_mapped_columns({key: names}) for key, names in needed.items()):
            return candidate
    return None
