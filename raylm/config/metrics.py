"""The `metrics` section: trackers, and how runs appear in them."""

import re
from typing import Annotated, Literal, Self

from pydantic import Field, ValidationInfo, field_validator, model_validator

from raylm.config.base import BaseConfig, OptionalSection, ValueT

TrackerName = Literal["tensorboard", "wandb", "mlflow"]
Name = Annotated[str, Field(min_length=1, max_length=128)]
TASK_SCORE = re.compile("eval/(.+)/accuracy")
REWARD_SOURCE_METRIC = re.compile(r"(?:train|eval)/rewards/([^/]+)/mean")
"""Matches a reward source's mean. Group 1 is the source's name."""
_MAXIMIZED = ("/accuracy", "/reward", "/rewards/chosen", "/rewards/margins")


def infer_metric_mode(metric: str) -> Literal["min", "max"]:
    """Returns whether lower or higher is better for a metric such as `eval/piqa/accuracy`."""
    return "max" if metric.endswith(_MAXIMIZED) or REWARD_SOURCE_METRIC.fullmatch(metric) else "min"


def is_batch_metric(metric: str) -> bool:
    """Returns whether a metric comes from a single training batch, so that its best value is mostly luck."""
    return metric.startswith("train/")


class WandbConfig(BaseConfig):
    """Weights & Biases. Used if `metrics.report_to` contains `wandb`. The API key comes from WANDB_API_KEY or `wandb
    login`."""

    mode: Literal["online", "offline"] = "online"
    """`offline` writes to `output`/wandb and sends nothing; `wandb sync` uploads it later."""
    entity: Name | None = None
    """User or team that owns the project. Default: the API key's default entity."""


class MlflowConfig(BaseConfig):
    """MLflow. Used if `metrics.report_to` contains `mlflow`. Credentials come from MLflow's own environment
    variables."""

    tracking_uri: Name | None = None
    """URI of the tracking server. Default: MLFLOW_TRACKING_URI, or else mlflow.db in the run directory."""

    @field_validator("tracking_uri")
    @classmethod
    def check_tracking_uri(cls, uri: str | None) -> str | None:
        if uri is not None and re.match(r"[\w+.-]+://[^/]*@", uri):
            raise ValueError(
                "the URI contains credentials, which would be written to the run directory. Set "
                "MLFLOW_TRACKING_USERNAME and MLFLOW_TRACKING_PASSWORD, or put the URI in MLFLOW_TRACKING_URI"
            )
        return uri


class MetricsConfig(BaseConfig):
    """Trackers that receive the metrics (docs/metrics.md). metrics.jsonl and the report are always written."""

    report_to: tuple[TrackerName, ...] = ("tensorboard",)
    """Trackers: any of `tensorboard` (event files in the run directory), `wandb` and `mlflow`, or `none`."""
    log_interval_steps: int = Field(default=1, ge=1)
    """Log to metrics.jsonl every N steps. Metrics are only read from the device on those steps."""
    project: Name = "raylm"
    """W&B project or MLflow experiment."""
    run_name: Name | None = None
    """Name of the run in trackers and in its report. Default: the last part of `output`."""
    group: Name | None = None
    """Groups related runs. Sets the group in W&B and a `group` tag in MLflow."""
    tags: tuple[Name, ...] = ()
    """Tags such as `baseline` or `team=nlp`. MLflow stores the latter as name and value."""
    log_model: bool = False
    """Upload the run's export to its W&B or MLflow entry, after training and after `raylm export`."""
    wandb: OptionalSection[WandbConfig] = WandbConfig()
    mlflow: OptionalSection[MlflowConfig] = MlflowConfig()

    @field_validator("report_to", mode="before")
    @classmethod
    def read_none(cls, value: ValueT) -> ValueT | tuple[()]:
        return () if value == "none" else value

    @field_validator("report_to")
    @classmethod
    def check_sinks(cls, report_to: tuple[TrackerName, ...]) -> tuple[TrackerName, ...]:
        if len(set(report_to)) != len(report_to):
            raise ValueError("has a duplicate entry")
        return report_to

    @field_validator("project")
    @classmethod
    def check_project(cls, project: str, info: ValidationInfo) -> str:
        if "wandb" in info.data.get("report_to", ()) and (match := re.search(r"[/\\#?%:]", project)):
            raise ValueError(f"a W&B project's name cannot contain {match[0]!r}")
        return project

    @model_validator(mode="after")
    def check_tracker_sections(self) -> Self:
        for name in ("wandb", "mlflow"):
            if name in self.model_fields_set and name not in self.report_to:
                raise ValueError(
                    f"the metrics.{name} section needs {name} in metrics.report_to. Add it, or remove the section"
                )
        if self.log_model and not {"wandb", "mlflow"}.intersection(self.report_to):
            raise ValueError("metrics.log_model needs wandb or mlflow in metrics.report_to")
        return self
