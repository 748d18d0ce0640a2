"""Configuration of `raylm sweep`, the hyperparameter search: search space, search algorithm, scheduler and budget."""

from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from raylm.config.base import BaseConfig, Location, ValueT
from raylm.config.metrics import infer_metric_mode
from raylm.config.migration import refuse_former_metric
from raylm.config.search_space import DottedSettings, Space

LEARNING_RATE_KEY = "optimizer.learning_rate"
"""The setting for which the optimizer table suggests a range."""


def _add_default_mode(values: ValueT) -> ValueT | dict[str, Any]:
    """Adds the default of `mode`, which depends on `metric`."""
    if isinstance(values, dict) and isinstance(values.get("metric"), str):
        return {"mode": infer_metric_mode(values["metric"]), **values}
    return values


def _wrap_name_in_section(value: ValueT) -> ValueT | dict[str, str]:
    """Accepts a name in place of a section."""
    return {"name": value} if isinstance(value, str) else value


class SearchConfig(BaseConfig):
    """How the hyperparameters of the next trial are chosen."""

    name: Literal["grid", "random", "optuna"] = "random"
    """`grid`: all combinations. `random`: random samples. `optuna`: learns from earlier trials (TPE, arXiv:1206.2944
    and 2304.11127)."""
    startup_trials: int = Field(8, ge=1)
    """`optuna`: number of random trials before it learns."""

    @model_validator(mode="after")
    def check_settings(self) -> Self:
        if "startup_trials" in self.model_fields_set and self.name != "optuna":
            raise ValueError(f"startup_trials is for optuna, not {self.name}. Remove it")
        return self


class SchedulerConfig(BaseConfig):
    """Stops trials while they run, based on the metrics that they report."""

    name: Literal["none", "asha"] = "none"
    """`asha` (arXiv:1810.05934): at each rung, stops a trial that is not among the best 1/reduction_factor."""
    grace_percent: float = Field(1.0, gt=0, lt=100)
    """Minimum progress of a trial before it can be stopped, in percent of its steps. This is the first rung, and
    each further rung is at `reduction_factor` times the progress."""
    reduction_factor: float = Field(3.0, gt=1)
    """After a rung, 1/reduction_factor of the trials continue."""

    @model_validator(mode="after")
    def check_settings(self) -> Self:
        if self.name == "none" and self.model_fields_set - {"name"}:
            raise ValueError("grace_percent and reduction_factor are for asha. Set name=asha, or remove them")
        return self


class BudgetConfig(BaseConfig):
    """Limits for all trials together. The sweep ends when it reaches the first one."""

    trials: Annotated[int, Field(ge=1)] | None = None
    """Number of trials. Default for a grid search: all combinations."""
    time_s: Annotated[float, Field(gt=0)] | None = None
    """Wall time in seconds. The time before a sweep is resumed counts too."""
    tokens: Annotated[int, Field(ge=1)] | None = None
    """Number of trained tokens."""


class ResourcesConfig(BaseConfig):
    """Resources of one trial."""

    num_workers: Annotated[int, Field(ge=1)] | None = None
    """Number of training workers. Default: `cluster.num_workers` of the base."""
    cpus_per_worker: Annotated[int, Field(ge=1)] | None = None
    """CPUs per worker. Without GPU, also its number of threads. Default: `cluster.cpus_per_worker` of the base, else 1.
    """
    gpus_per_worker: Annotated[float, Field(ge=0)] | None = None
    """GPUs per worker. With a fraction such as 0.5, several trials share a GPU. Default: 1 if the cluster has GPUs."""

    @model_validator(mode="after")
    def check_gpus(self) -> Self:
        if (self.gpus_per_worker or 0) > 1:
            raise ValueError(
                f"gpus_per_worker={self.gpus_per_worker:g}: a worker can use only one GPU. Increase num_workers"
            )
        return self


class SweepConfig(BaseConfig):
    """Configuration of `raylm sweep`.

    Example:
        ranks = raylm.DimensionConfig(choice=(8, 16))
        config = raylm.SweepConfig(base="run.yaml", space={"lora.rank": (ranks,)}, budget=raylm.BudgetConfig(trials=2))
    """

    base: Location | dict[str, Any]
    """Training configuration that all trials share: a YAML file or a mapping."""
    set: DottedSettings = {}
    """Overrides of the base, by dotted key. On the command line, `key=value` is enough."""
    dir: Location = Field("runs/sweep", min_length=1)
    """Folder for trials, results and the best checkpoint. On a cluster, all nodes need access to it."""
    space: Space = Field(min_length=1)
    """Search space: dotted key of the training configuration -> its values. In a list of alternatives, the first one
    whose `when` matches is used."""
    metric: Annotated[str | None, AfterValidator(refuse_former_metric)] = None
    """Metric of metrics.jsonl by which trials are compared. Default: `eval/loss` with `data.eval`, else `train/loss`,
    which is less reliable because it is the loss of a single step."""
    mode: Literal["min", "max"] = "min"
    """Whether the metric is minimized or maximized. Default: `max` for accuracies and rewards, otherwise `min`."""
    search: Annotated[SearchConfig, BeforeValidator(_wrap_name_in_section)] = SearchConfig()
    scheduler: Annotated[SchedulerConfig, BeforeValidator(_wrap_name_in_section)] = SchedulerConfig()
    budget: BudgetConfig = BudgetConfig()
    resources: ResourcesConfig = ResourcesConfig()
    max_concurrent_trials: Annotated[int, Field(ge=1)] | Literal["auto"] = "auto"
    """Maximum number of trials that run at the same time. `auto`: as many as fit into the cluster."""
    seed: int = Field(0, ge=0, lt=2**31)
    """Seed of the search. The trainings use `run.seed` of the base."""
    keep: Literal["best", "all"] = "best"
    """Trials whose checkpoints are kept."""
    export_best: bool = True
    """Export the model of the best checkpoint to `dir`/best/export."""

    _add_mode = model_validator(mode="before")(_add_default_mode)

    @model_validator(mode="after")
    def check_budget(self) -> Self:
        if self.search.name != "grid" and self.budget == BudgetConfig():
            raise ValueError(f"search.name={self.search.name} needs a limit. Set budget.trials, time_s or tokens")
        return self

    @model_validator(mode="after")
    def check_points(self) -> Self:
        for key, alternatives in self.space.items():
            for dimension in alternatives:
                if self.search.name == "grid" and dimension.is_range and dimension.points is None:
                    raise ValueError(
                        f"space.{key}: search.name=grid needs points for a range. Set points, or use choice"
                    )
                if self.search.name != "grid" and dimension.points is not None:
                    raise ValueError(f"space.{key}: points is for search.name=grid, not {self.search.name}. Remove it")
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
