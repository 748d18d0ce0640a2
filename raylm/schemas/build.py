"""Builds the JSON Schemas in this folder from the configuration classes. tests/schemas/test_build.py writes the files.

pydantic's own schema describes a validated configuration. A file can also have short names, short forms and dotted
keys, and can omit settings that the command line provides. The schemas do not check rules between settings.
"""

from collections.abc import Callable

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import core_schema

from raylm.config.base import BaseConfig
from raylm.config.engine import DTYPES
from raylm.config.evaluation import TaskFile
from raylm.config.names import find_section, list_short_names, qualify_name
from raylm.config.reference import COMMAND_CONFIGS
from raylm.config.serving import ServeArgs
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.data.templates.presets import PRESETS, Preset
from raylm.errors import ConfigError
from raylm.serving.middleware.api_keys import ApiKeyEntry

_DIALECT = "https://json-schema.org/draft/2020-12/schema"
_TEXT = {"type": "string"}
_NONE = {"const": "none"}
_SUGGESTED = {"const": "suggested"}


def build_schemas() -> dict[str, JsonSchemaValue]:
    """Returns the schema of each kind of YAML file."""
    schemas = {command.split()[0]: _build_config_schema(kind) for command, kind in COMMAND_CONFIGS.items()}
    _add_training_settings(schemas["sweep"], schemas["train"])
    schemas["tasks"] = _build_config_schema(TaskFile)
    schemas["template"] = _build_template_schema()
    schemas["api-keys"] = {"type": "array", "items": ApiKeyEntry.model_json_schema(schema_generator=_FileSchema)}
    schemas["ray-serve"] = _build_ray_serve_schema()
    return {kind: {"$schema": _DIALECT, **schema} for kind, schema in schemas.items()}


def _accept_one_dimension(dimensions: JsonSchemaValue) -> list[JsonSchemaValue]:
    dimension = {"anyOf": [dimensions["items"], _SUGGESTED]}
    values = {**dimensions, "items": {"not": {"anyOf": [{"type": "object"}, _SUGGESTED]}}}
    return [dimension, {**dimensions, "items": dimension}, values]


def _accept_one_item(setting: JsonSchemaValue) -> list[JsonSchemaValue]:
    """Ranges have `prefixItems` instead of `items`, so they stay as they are."""
    items = [form["items"] for form in setting.get("anyOf", [setting]) if "items" in form]
    return [*items, setting]


_SHORT_FORMS: dict[str, Callable[[JsonSchemaValue], list[JsonSchemaValue]]] = {
    "read_value": _accept_one_item,
    "wrap_path_in_section": lambda section: [_TEXT, section],
    "_wrap_name_in_section": lambda section: [section["properties"]["name"], section],
    "_list_alternatives": _accept_one_dimension,
    "read_none": lambda limit: [limit, _NONE],
    "read_no_limits": lambda limits: [limits, _NONE],
    "read_resume": lambda checkpoint: [checkpoint, {"type": "boolean"}],
    "_read_precision": lambda dtype: [dtype, {"enum": list(DTYPES)}],
}
"""Name of a validator that accepts a short form -> function that turns the long form's schema into every form's."""


class _FileSchema(GenerateJsonSchema):
    """Adds short forms to pydantic's schema, and omits what an editor should not show or check."""

    def function_before_schema(self, schema: core_schema.BeforeValidatorFunctionSchema) -> JsonSchemaValue:
        long_form = super().function_before_schema(schema)
        list_forms = _SHORT_FORMS.get(schema["function"]["function"].__name__)
        if list_forms is None:
            return long_form
        resolved = self.resolve_ref_schema(long_form)
        return self.get_union_of_schemas([long_form if form is resolved else form for form in list_forms(resolved)])

    def default_schema(self, schema: core_schema.WithDefaultSchema) -> JsonSchemaValue:
        """An editor would insert all settings of the default of a section."""
        if isinstance(schema.get("default"), BaseModel):
            return self.generate_inner(schema["schema"])
        return super().default_schema(schema)

    def field_title_should_be_set(self, schema: object) -> bool:
        return False


def _build_config_schema(config_class: type[BaseConfig]) -> JsonSchemaValue:
    """Returns the schema of a file that `load_config` reads."""
    schema = config_class.model_json_schema(schema_generator=_FileSchema)
    schema["description"] = schema["description"].partition("\n\n")[0]  # without the example in Python
    _add_dotted_keys(schema, config_class, schema.get("$defs", {}))
    _add_main_settings(schema["properties"], config_class)
    _add_short_names(schema["properties"], config_class)
    return schema


def _add_dotted_keys(schema: JsonSchemaValue, section: type[BaseConfig], definitions: JsonSchemaValue) -> None:
    """Lets a section and its inner sections have dotted keys, and omit any key."""
    schema.pop("required", None)
    for name, field in section.model_fields.items():
        if field.exclude_if:  # null unsets an OptionalSection
            schema["properties"][name] = {"anyOf": [schema["properties"][name], {"type": "null"}]}
        if inner_section := find_section(section, name):
            inner_schema = definitions[inner_section.__name__]
            _add_dotted_keys(inner_schema, inner_section, definitions)
            for key in inner_schema["properties"]:
                schema["properties"][f"{name}.{key}"] = {"$ref": f"#/$defs/{inner_section.__name__}/properties/{key}"}


def _add_main_settings(settings: JsonSchemaValue, config_class: type[BaseConfig]) -> None:
    """Lets a section at the top of a file have a plain value, as in `optimizer: lion`."""
    for key, section in settings.items():
        main_key = qualify_name(config_class, key, "")
        if main_key != key:
            # A mapping is the section itself, unless it has a path, as in `data: {path: FILE}`.
            settings[key] = {"anyOf": [section, {**settings[main_key], "required": ["path"]}]}


def _add_short_names(settings: JsonSchemaValue, config_class: type[BaseConfig]) -> None:
    """Lets the top of a file leave out the sections before a unique name, as in `method` and `rope.factor`."""
    keys = list(settings)
    for name, key in list_short_names(config_class).items():
        settings[name] = settings.get(key, {"description": f"Sets `{key}`."})  # vLLM's options have no schema
        for inner_key in keys:
            if inner_key.startswith(f"{key}."):
                settings[name + inner_key.removeprefix(key)] = settings[inner_key]


def _add_training_settings(sweep: JsonSchemaValue, train: JsonSchemaValue) -> None:
    """Describes a training run's keys in a sweep: in `base`, `set` and `space`, and at the top of the file."""
    settings = sweep["properties"]
    training = {key: {"$ref": f"train.json#/properties/{key}"} for key in train["properties"]}
    settings |= {key: schema for key, schema in training.items() if _is_passed_on(key)}
    settings["base"]["anyOf"] = [_TEXT, {"$ref": "train.json"}]
    settings["set"]["properties"] = training
    sweep["$defs"]["Values"] = settings["space"].pop("additionalProperties")
    values = {"$ref": "#/$defs/Values"}
    nested_values = {"anyOf": [values, {"$ref": "#/$defs/Section"}]}
    sweep["$defs"]["Section"] = {"type": "object", "additionalProperties": nested_values}
    sections = {key for key in training if find_section(TrainConfig, qualify_name(TrainConfig, key))}
    settings["space"]["properties"] = {key: nested_values if key in sections else values for key in training}
    # A longer key is inside a mapping, such as optimizer.kwargs.momentum.
    inner_key = r"^[^.]+\.[^.]+\."
    settings["space"] |= {"patternProperties": {inner_key: values}, "additionalProperties": False}
    settings["set"] |= {"patternProperties": {inner_key: {}}, "additionalProperties": False}


def _is_passed_on(name: str) -> bool:
    """Returns whether a sweep gives a name to its trials, rather than using it itself."""
    try:
        return qualify_name(SweepConfig, name).startswith("set.")
    except ConfigError:  # it's ambiguous
        return False


def _build_template_schema() -> JsonSchemaValue:
    schema = _build_config_schema(Preset)
    schema["properties"]["base"] = {"enum": list(PRESETS), "description": "Preset that supplies the other parts."}
    schema["properties"]["prompt"] = {**_TEXT, "description": "`user` and `header` in one line, with {input_text}."}
    return schema


def _build_ray_serve_schema() -> JsonSchemaValue:
    """Returns the schema of a file for `serve deploy`. It checks only the `args` of raylm's applications."""
    args = _build_config_schema(ServeArgs)
    definitions = args.pop("$defs")
    application = {
        "if": {"properties": {"import_path": {"const": "raylm.serving:build_app"}}},
        "then": {"properties": {"args": args}},
    }
    return {"properties": {"applications": {"type": "array", "items": application}}, "$defs": definitions}
