"""The defaults that an evaluation takes from its models: a run's validation set and data settings, and the exported
system prompt."""

import logging
from collections.abc import Sequence
from typing import Any

from raylm.cluster.ray_jobs import warn_about_job_files
from raylm.config.data import DataConfig, EvalSourceConfig, SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.data.formats.parse import FORMATS
from raylm.data.formats.renaming import get_mapped_columns, respell_columns
from raylm.data.schema import parse_if_json
from raylm.data.sources.readers import read_rows
from raylm.data.sources.resolve import list_files
from raylm.errors import ConfigError
from raylm.models.resolved import ResolvedModel
from raylm.models.template_defaults import read_default_system
from raylm.runs.run_dir import CONFIG_FILE
from raylm.runs.storage import open_existing_run

logger = logging.getLogger(__name__)


def add_run_defaults(config: EvaluateConfig, model: ResolvedModel | None) -> EvaluateConfig:
    """Adds the run's data settings, and its validation set if there's nothing else to evaluate.

    Raises:
        ConfigError: There's nothing to evaluate.
    """
    if config.data:
        return _add_run_columns(config, model)
    if config.tasks or config.suite:
        return config
    data_config = _read_run_data(model)
    if data_config is None or not data_config.eval:
        remedy = "Pass test rows with data=FILE, or train with data.eval_ratio=0.1 to hold some out. Or set tasks."
        if data_config and data_config.eval_ratio:  # only conversations, text and pairs are saved
            remedy = "Pass test rows with data=FILE, or set tasks."
        raise ConfigError("raylm evaluate", "has nothing to measure.", remedy)
    warn_about_job_files(source.path for source in data_config.eval)
    run_settings = {"data": data_config.eval, **get_row_settings(data_config)}
    update = {key: value for key, value in run_settings.items() if key not in config.model_fields_set}
    return config.model_copy(update=update)


def add_exported_system(config: EvaluateConfig, tokenizer_folder: str | None) -> EvaluateConfig:
    """Makes the new model's exported system prompt the default, so that both models get the same prompts."""
    if config.system or not tokenizer_folder:  # an empty one wouldn't stop the export's template from adding its own
        return config
    return config.model_copy(update={"system": read_default_system(tokenizer_folder)})


def get_row_settings(data_config: DataConfig) -> dict[str, Any]:
    """Returns the EvaluateConfig settings that render rows the way a run does."""
    settings = data_config.model_dump(include={"template", "role_map", "system", "loss_on", "allow_special_tokens"})
    return {**settings, "chat_template_kwargs": data_config.template_options}


def _add_run_columns(config: EvaluateConfig, model: ResolvedModel | None) -> EvaluateConfig:
    """Gives test files with a run's training columns its mapping and prompt settings. Explicit settings win."""
    try:
        data_config = _read_run_data(model)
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


def _read_run_data(model: ResolvedModel | None) -> DataConfig | None:
    if model is None or model.run is None:
        return None
    with open_existing_run(model.run, [CONFIG_FILE]) as run:
        return run.read_data_config()


def _find_matching_source(source: EvalSourceConfig, trained: Sequence[SourceConfig]) -> SourceConfig | None:
    """Returns the training dataset with the most specific mapping that fits a test file's first row."""
    file = list_files([source], "the data setting")[0]
    row = next((parse_if_json(raw.text) for raw in read_rows(file.path, file.options)), None)
    if not isinstance(row, dict):
        return None
    for candidate in sorted(trained, key=lambda candidate: -len(candidate.columns)):
        keys = FORMATS[candidate.format].keys if candidate.format in FORMATS else ()
        needed = respell_columns({**{key: key for key in keys}, **candidate.columns}, row)
        if all(row.keys() & get_mapped_columns({key: names}) for key, names in needed.items()):
            return candidate
    return None
