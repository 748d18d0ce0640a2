"""The defaults that an evaluation takes from its models: a run's validation set and data settings, and the exported
system prompt."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.data.templates.resolve import AUTO
from raylm.engines.tool_parsers import find_tokenizer_folder, lacks_chat_template
from raylm.errors import ConfigError
from raylm.evaluation.api_client import is_server_url, strip_url_secrets
from raylm.evaluation.server_scorer import ServedModel
from raylm.models.folder import find_exported_model, resolve_model_folder
from raylm.models.template_defaults import read_default_system
from raylm.runs.run_dir import CONFIG_FILE
from raylm.runs.storage import find_run, open_existing_run
from raylm.utils.ray_jobs import warn_about_job_files

logger = logging.getLogger(__name__)


def add_default_data(config: EvaluateConfig) -> EvaluateConfig:
    """Adds the run's validation set and data settings if there is nothing else to evaluate. Raises ConfigError."""
    if config.tasks or config.data or config.suite:
        return config
    data_config = None
    if not is_server_url(config.model) and (location := find_run(config.model, CONFIG_FILE)):
        with open_existing_run(location, [CONFIG_FILE]) as run:
            data_config = run.read_data_config()
    if data_config is None or not data_config.eval:
        raise ConfigError("raylm evaluate", "has nothing to measure.", "Set data, tasks or suite.")
    warn_about_job_files(source.path for source in data_config.eval)
    run_settings = {"data": data_config.eval, **get_row_settings(data_config)}
    update = {key: value for key, value in run_settings.items() if key not in config.model_fields_set}
    return config.model_copy(update=update)


def get_row_settings(data_config: DataConfig) -> dict[str, Any]:
    """Returns the EvaluateConfig settings that render rows the way a run does."""
    settings = data_config.model_dump(include={"template", "role_map", "system", "loss_on", "allow_special_tokens"})
    return {**settings, "chat_template_kwargs": data_config.template_options}


def locate_model_files(model: str, served: Mapping[str, ServedModel]) -> str | None:
    """Returns the folder or Hub ID with a model's tokenizer, or None for a server that isn't in `served`."""
    if model in served:
        return served[model].tokenizer_folder
    return None if is_server_url(model) else resolve_model_folder(find_exported_model(model))


def share_system_prompt(config: EvaluateConfig, folders: Sequence[str | None]) -> EvaluateConfig:
    """Makes the model's exported system prompt the default of `system`, so that `against` gets the same prompts.

    folders: from `locate_model_files`, the new model last.
    """
    prompts = [read_default_system(find_tokenizer_folder(folder, {})) if folder else None for folder in folders]
    if not config.system:  # an empty one wouldn't stop the export's template from adding its own
        config = config.model_copy(update={"system": prompts[-1]})
    if config.against and prompts[0] not in (None, config.system):
        against = strip_url_secrets(config.against)
        logger.warning("%s was trained with a different system prompt, which can skew the comparison.", against)
    return config


def prefer_own_template(config: EvaluateConfig, folder: str | None) -> EvaluateConfig:
    """Returns the settings for `against`, which would look worse than it is in the run's chat template.

    folder: from `locate_model_files`. A base model without a template keeps the run's.
    """
    if folder and lacks_chat_template(folder, {}):
        return config
    return config.model_copy(update={"template": AUTO})
