"""Configuration for `raylm sweep`, the hyperparameter search: search space, search algorithm, scheduler and budget."""

import os
from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    GetPydanticSchema,
    ModelWrapValidatorHandler,
    SerializationInfo,
    SerializerFunctionWrapHandler,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    field_serializer,
    field_validator,
    model_validator,
)

from raylm.cluster.ray_internals import read_tune_arguments
from raylm.config.base import BaseConfig, LocalPath, Location, ValueT, name_objects
from raylm.config.metrics import infer_metric_mode
from raylm.config.placement import WorkerPlacementConfig
from raylm.config.search_space import (
    DottedSettings,
    Space,
    contains_distribution,
    convert_to_builtins,
    flag_grid_searches,
    flatten_overrides,
    list_tune_classes,
    may_be_list,
)
from raylm.config.train import TrainConfig
from raylm.storage.urls import hide_secrets

LEARNING_RATE_KEY = "optimizer.learning_rate"
"""The setting that a walk searches, and for which the optimizer table suggests a range."""
_TUNE_CLASSES = {"search": ("Searcher", "BasicVariantGenerator"), "scheduler": ("TrialScheduler",)}
"""Setting -> the classes of Ray Tune whose instances it accepts."""
_EXHAUSTIVE = ("grid", "walk")
"""Searches that try every combination, and so end by themselves."""
_COUNTERPARTS = {"run.output": "output", "export.enabled": "export_best"}
_SECRET_ENDINGS = ("key", "token", "secret", "password")
_MAX_DEPTH = 6
"""Levels of nested arguments that are described. Objects may refer to each other."""


class TuneObject:
    """A Ray Tune searcher or scheduler passed instead of a section. Only its description is saved to files.

    It isn't a dataclass, because `model_dump` would convert that to a dict.

    Args:
        description: Its class and arguments, such as `OptunaSearch(seed=1)`. Objects with the same one are equal.
        instance: The user's object, which is never changed. None if the description was read from a file.
    """

    def __init__(self, description: str, instance: object = None) -> None:
        self.description = description
        self.instance = instance

    @property
    def name(self) -> str:
        """Name of its class."""
        return self.description.partition("(")[0]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TuneObject) and other.description == self.description

    def __hash__(self) -> int:
        return hash(self.description)

    def __repr__(self) -> str:
        return self.description


def _describe_value(value: Any, depth: int = 0) -> str:
    """Returns a text that is equal in all processes for objects that were created with the same arguments."""
    value = convert_to_builtins(value)
    if value is None or isinstance(value, str | int | float | os.PathLike):
        return repr(hide_secrets(value))
    if hasattr(value, "__qualname__"):  # a function or a class
        return str(value.__name__)
    if depth == _MAX_DEPTH:
        return "..."
    if isinstance(value, list):
        return f"[{', '.join(_describe_value(item, depth + 1) for item in value)}]"
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(_describe_value(item, depth + 1) for item in value))}}}"
    if isinstance(value, Mapping):
        items = [
            f"{_describe_value(key, depth + 1)}: {_describe_value(item, depth + 1)}" for key, item in value.items()
        ]
        return f"{{{', '.join(sorted(items))}}}"
    arguments = [
        f"{name}={_describe_value(argument, depth + 1)}"
        for name, argument in sorted(read_tune_arguments(value).items())
        if argument is not None and not name.endswith(_SECRET_ENDINGS)
    ]
    return f"{type(value).__name__}({', '.join(arguments)})"


def _validate_as(section_class: type[BaseConfig]) -> GetPydanticSchema:
    """Returns an annotation that hides `TuneObject` from validation errors and from the JSON Schema."""
    return GetPydanticSchema(lambda _, handler: handler(section_class))


def _add_default_mode(values: ValueT) -> ValueT | dict[str, Any]:
    """Adds the default of `mode`, which depends on `metric`."""
    if isinstance(values, dict) and isinstance(values.get("metric"), str):
        return {"mode": infer_metric_mode(values["metric"]), **values}
    return values


def _take_from_set(values: ValueT) -> ValueT | dict[str, Any]:
    """Moves training settings to where they apply in a sweep. A list in place of a single value joins the space."""
    if not (isinstance(values, dict) and isinstance(values.get("set"), dict)):
        return values
    settings = flatten_overrides(values["set"])
    own = {name: settings.pop(key) for key, name in _COUNTERPARTS.items() if key in settings}
    space = values.get("space", {})
    if isinstance(space, dict):
        lists = [key for key, value in settings.items() if isinstance(value, list | tuple) and not may_be_list(key)]
        space = space | {key: settings.pop(key) for key in lists}
    return own | values | {"set": settings, "space": space}


def _wrap_name_in_section(value: ValueT) -> ValueT | dict[str, str]:
    """Accepts a name in place of a section."""
    return {"name": value} if isinstance(value, str) else value


class SearchConfig(BaseConfig):
    """How each trial's hyperparameters are chosen."""

    name: Literal["auto", "walk", "grid", "random", "optuna"] = "auto"
    """`walk`: finds the best learning rate for each combination of the other settings. `grid`: all combinations.
    `random`: random samples. `optuna`: learns from earlier trials (TPE, arXiv:1206.2944 and 2304.11127). `auto`:
    `random` for ranges, `grid` if the space lists the learning rates or there's a scheduler, and otherwise `walk`."""
    max_rates: int = Field(default=6, ge=1)
    """`walk`: maximum number of learning rates for each combination."""
    startup_trials: int = Field(default=8, ge=1)
    """`optuna`: number of trials to run before it starts to learn from them."""


class SchedulerConfig(BaseConfig):
    """Stops unpromising trials early, based on their metrics."""

    name: Literal["none", "asha"] = "none"
    """`asha` (arXiv:1810.05934): at each rung, stops a trial that is not among the best 1/reduction_factor."""
    grace_percent: float = Field(default=1.0, gt=0, lt=100)
    """Percentage of its steps that a trial runs before it can be stopped. This is the first rung, and each later rung
    is `reduction_factor` times as far in."""
    reduction_factor: float = Field(default=3.0, gt=1)
    """After a rung, 1/reduction_factor of the trials continue."""

    @model_validator(mode="after")
    def check_settings(self) -> Self:
        if self.name == "none" and self.model_fields_set - {"name"}:
            raise ValueError("grace_percent and reduction_factor are for asha. Set name=asha, or remove them")
        return self


class BudgetConfig(BaseConfig):
    """Limits for the whole sweep, which ends at whichever comes first."""

    trials: Annotated[int, Field(ge=1)] | None = None
    """Number of trials. Default for a grid or a walk: as many as it takes."""
    time_s: Annotated[float, Field(gt=0)] | None = None
    """Wall-clock limit in seconds, including time spent before resuming."""
    tokens: Annotated[int, Field(ge=1)] | None = None
    """Total number of tokens to train on."""


class ResourcesConfig(WorkerPlacementConfig):
    """Resources per trial. Placement options override their counterparts in the base's `cluster` section."""

    num_workers: Annotated[int, Field(ge=1)] | None = None
    """Number of training workers. Default: `cluster.num_workers` from `base`, whose `auto` takes the fewest GPUs
    that a trial fits on."""
    cpus_per_worker: Annotated[int, Field(ge=1)] | None = None
    """CPUs per worker. Without a GPU, also sets the thread count. Default: `cluster.cpus_per_worker` from `base`, or
    1."""
    gpus_per_worker: Annotated[float, Field(ge=0)] | None = None
    """GPUs per worker. With a fraction such as 0.5, several trials share a GPU. Default: 1 if the nodes have GPUs."""

    @model_validator(mode="after")
    def check_gpus(self) -> Self:
        if (self.gpus_per_worker or 0) > 1:
            raise ValueError(
                f"gpus_per_worker={self.gpus_per_worker:g}: a worker can use only one GPU. Increase num_workers"
            )
        return self


class SweepConfig(BaseConfig):
    """Configuration for `raylm sweep`.

    Example:
        ranks = raylm.DimensionConfig(choice=(8, 16))
        config = raylm.SweepConfig(base="run.yaml", space={"lora.rank": (ranks,)}, budget=raylm.BudgetConfig(trials=2))
    """

    KIND = "sweep"
    PASSES_ON = ("set", TrainConfig)

    base: LocalPath | Annotated[dict[str, Any], AfterValidator(name_objects)] = {}
    """Training configuration that all trials share: a YAML file or a mapping."""
    set: DottedSettings = {}
    """Overrides for `base`, by dotted key. On the command line, just pass `key=value`."""
    output: Location = Field(default="auto", min_length=1)
    """Folder for trials, results and the best checkpoint. It can be a URI or relative to `run.storage_path`, like
    `run.output`. `auto`: the first unused of runs/sweep, runs/sweep-2, and so on."""
    space: Space = {}
    """Search space, mapping dotted training settings to the values to try. In a list of alternatives, the first whose
    `when` matches is used. On the command line, `optimizer=[adamw,lion]` adds a setting too."""
    metric: str | None = None
    """Metric from metrics.jsonl that ranks the trials. Default: `checkpoint.metric`, which is `eval/loss`, on rows
    that are held out if there's no validation set. With `data.eval_ratio=0`, or for `online_distill` without rewards,
    it's the last step's `train/loss`, which is noisy."""
    mode: Literal["min", "max"] = "min"
    """Whether the metric is minimized or maximized. Default: `max` for accuracies and rewards, otherwise `min`."""
    search: Annotated[SearchConfig | TuneObject, _validate_as(SearchConfig), BeforeValidator(_wrap_name_in_section)] = (
        SearchConfig()
    )
    scheduler: Annotated[
        SchedulerConfig | TuneObject, _validate_as(SchedulerConfig), BeforeValidator(_wrap_name_in_section)
    ] = SchedulerConfig()
    budget: BudgetConfig = BudgetConfig()
    resources: ResourcesConfig = ResourcesConfig()
    max_concurrent_trials: Annotated[int, Field(ge=1)] | Literal["auto"] = "auto"
    """Maximum number of trials to run at once. `auto`: as many as fit on the cluster."""
    keep: Literal["best", "all"] = "best"
    """Which trials keep their best and latest checkpoints."""
    export_best: bool = True
    """Export the best checkpoint to `output`/best/export."""

    _add_mode = model_validator(mode="before")(_add_default_mode)
    _take_settings = model_validator(mode="before")(_take_from_set)

    @property
    def search_name(self) -> str:
        """`search.name`, or what `auto` stands for."""
        if self.search.name != "auto":
            return self.search.name
        if any(one.is_range and not one.points for alternatives in self.space.values() for one in alternatives):
            return "random"
        # A single rate for some of the combinations is where their walks start.
        lists_rates = any(one.has_several_values or not one.when for one in self.space.get(LEARNING_RATE_KEY, ()))
        return "grid" if lists_rates or (self.space and self.scheduler.name != "none") else "walk"

    @property
    def searched_keys(self) -> list[str]:
        """The training settings that a trial gets from the search."""
        return list(dict.fromkeys([*self.space, LEARNING_RATE_KEY] if self.search_name == "walk" else self.space))

    @field_validator("search", "scheduler", mode="wrap")
    @classmethod
    def accept_tune_object(cls, value: Any, validate: ValidatorFunctionWrapHandler, info: ValidationInfo) -> Any:
        if isinstance(value, TuneObject):
            return value
        if isinstance(value, dict) and value.keys() == {"object"}:
            return TuneObject(str(value["object"]))
        tune_classes = list_tune_classes(value)
        if not tune_classes:
            return validate(value)
        accepted = _TUNE_CLASSES[str(info.field_name)]
        if tune_classes.isdisjoint(accepted):
            raise ValueError(f"needs a Ray Tune {' or '.join(accepted)}, not {type(value).__name__}")
        if type(value).__name__ == "FIFOScheduler":
            return SchedulerConfig()
        return TuneObject(_describe_value(value), value)

    @field_serializer("search", "scheduler", mode="wrap")
    def dump_tune_object(self, value: Any, dump: SerializerFunctionWrapHandler, info: SerializationInfo) -> Any:
        if not isinstance(value, TuneObject):
            return dump(value)
        return {"object": value.description} if info.mode_is_json() else value

    @model_validator(mode="wrap")
    @classmethod
    def accept_grid_search(cls, values: object, validate: ModelWrapValidatorHandler[Self]) -> Self:
        if not isinstance(values, dict) or not any(is_grid := flag_grid_searches(values.get("space"))):
            return validate(values)
        if "search" not in values and not all(is_grid):
            raise ValueError("tune.grid_search can't be mixed with random values. Use tune.choice, or search=grid")
        config = validate({"search": "grid", **values})
        if config.search_name not in _EXHAUSTIVE:
            raise ValueError(
                f"tune.grid_search doesn't work with {config.search_name}. Use tune.choice, or search=grid"
            )
        return config

    @model_validator(mode="after")
    def check_fixed_settings(self) -> Self:
        base = flatten_overrides(self.base) if isinstance(self.base, dict) else {}
        for key, value in (*base.items(), *self.set.items()):
            if contains_distribution(value):
                raise ValueError(f"{key}: a Ray Tune distribution belongs in the search space. Set space.{key}")
        return self

    @model_validator(mode="after")
    def check_search(self) -> Self:
        name = self.search_name
        if name != "walk" and not self.space:
            raise ValueError(f"search={name} needs a space. Add one, or remove search to find the learning rate")
        if name not in _EXHAUSTIVE and self.budget == BudgetConfig():
            raise ValueError(f"search.name={name} needs a limit. Set budget.trials, time_s or tokens")
        given = self.search.model_fields_set if isinstance(self.search, SearchConfig) else ()
        for setting, owner in (("startup_trials", "optuna"), ("max_rates", "walk")):
            if setting in given and name != owner:
                raise ValueError(f"search: {setting} is for {owner}, not {name}. Remove it")
        return self

    @model_validator(mode="after")
    def check_walk(self) -> Self:
        if self.search_name != "walk":
            return self
        if self.scheduler.name != "none":
            raise ValueError(
                "search=walk can't be combined with a scheduler, because the best learning rate often trails early in "
                "a run. Remove the scheduler, or list the rates to try with search=grid"
            )
        if any(dimension.has_several_values for dimension in self.space.get(LEARNING_RATE_KEY, ())):
            raise ValueError(
                f"space.{LEARNING_RATE_KEY}: search=walk only takes a rate to start from. Give one, or set search=grid"
            )
        return self

    @model_validator(mode="after")
    def check_points(self) -> Self:
        name = self.search_name
        for key, alternatives in self.space.items():
            for dimension in alternatives:
                if name in _EXHAUSTIVE and dimension.is_range and dimension.points is None:
                    raise ValueError(
                        f"space.{key}: search.name={name} needs points for a range. Set points, or use choice"
                    )
                if name not in _EXHAUSTIVE and dimension.points is not None:
                    raise ValueError(f"space.{key}: points is for search.name=grid, not {name}. Remove it")
        return self

    @model_validator(mode="after")
    def check_alternatives(self) -> Self:
        for key, alternatives in self.space.items():
            if any(not dimension.when for dimension in alternatives[:-1]):
                raise ValueError(
                    f"space.{key}: alternatives after one without `when` are never used. Move that one to the end"
                )
            if key != LEARNING_RATE_KEY and any(dimension.suggested for dimension in alternatives):
                raise ValueError(f"space.{key}: suggested is only for {LEARNING_RATE_KEY}. Use a choice or a range")
        return self
