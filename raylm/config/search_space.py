"""The search space of a sweep: the values that each hyperparameter can have."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from raylm.config.base import BaseConfig, ValueT, name_objects
from raylm.config.load import find_section
from raylm.config.train import TrainConfig

KINDS = ("choice", "uniform", "loguniform", "integers", "log_integers", "suggested")
"""Kinds of dimensions. Each dimension has exactly one."""
_LOGARITHMIC = ("loguniform", "log_integers")


def _check_range(value: ValueT) -> ValueT:
    if not isinstance(value, list | tuple) or len(value) != 2:
        raise ValueError(f"needs [low, high], not {value!r}")
    return value


def _check_list(value: ValueT) -> ValueT:
    if value is not None and not isinstance(value, list | tuple):
        raise ValueError(f"needs a list, such as [{value}]")
    return value


Range = Annotated[tuple[float, float], BeforeValidator(_check_range)]
IntegerRange = Annotated[tuple[int, int], BeforeValidator(_check_range)]
Values = Annotated[tuple[Any, ...] | None, BeforeValidator(_check_list), AfterValidator(name_objects)]


def flatten_overrides(settings: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Returns sections of a training configuration as dotted keys. Mappings such as `optimizer.learning_rates` are
    values."""
    flat: dict[str, Any] = {}
    for name, value in settings.items():
        key = f"{prefix}{name}"
        if isinstance(value, dict) and value and find_section(TrainConfig, key) is not None:
            flat |= flatten_overrides(value, f"{key}.")
        else:
            flat[key] = value
    return flat


def _flatten_mapping(value: ValueT) -> ValueT | dict[str, Any]:
    """Leaves other values to pydantic, which refuses them."""
    return flatten_overrides(value) if isinstance(value, dict) else value


DottedSettings = Annotated[dict[str, Any], BeforeValidator(_flatten_mapping), AfterValidator(name_objects)]


class DimensionConfig(BaseConfig):
    """The values of one setting. Set exactly one of choice, uniform, loguniform, integers, log_integers and
    suggested."""

    choice: Values = None
    """List of values to choose from."""
    uniform: Range | None = None
    """[low, high]: uniform distribution."""
    loguniform: Range | None = None
    """[low, high]: uniform distribution of the logarithm."""
    integers: IntegerRange | None = None
    """[low, high]: uniform over integers, both ends included."""
    log_integers: IntegerRange | None = None
    """[low, high]: integers with a uniform distribution of the logarithm, both ends included."""
    suggested: Literal[True] | None = None
    """Use the range that raylm suggests for the chosen optimizer and method. Only for `optimizer.learning_rate`."""
    points: Annotated[int, Field(ge=2)] | None = None
    """Number of values that a grid search takes from a range, ends included."""
    when: DottedSettings = {}
    """Use this dimension only if other settings have these values: key -> value or list of values."""

    @model_validator(mode="after")
    def check_kind(self) -> Self:
        kinds = [name for name in KINDS if getattr(self, name) is not None]
        if len(kinds) != 1:
            raise ValueError(f"set exactly one of {', '.join(KINDS)}, not {' and '.join(kinds) or 'none'}")
        return self

    @model_validator(mode="after")
    def check_range(self) -> Self:
        if self.is_range and self.kind != "suggested":
            low, high = self.bounds
            if low >= high:
                raise ValueError(f"{self.kind}: the lower end {low:g} is not below the upper end {high:g}")
            if self.kind in _LOGARITHMIC and low <= 0:
                raise ValueError(f"{self.kind} needs a lower end above 0, not {low:g}. Raise it, or use uniform")
        return self

    @model_validator(mode="after")
    def check_values(self) -> Self:
        if self.choice == ():
            raise ValueError("choice has no values. Add some, or remove the key")
        for position, value in enumerate(self.choice or ()):
            if any(type(value) is type(other) and value == other for other in (self.choice or ())[:position]):
                raise ValueError(f"choice: {value!r} is listed twice. Remove one of them")
        return self

    @model_validator(mode="after")
    def check_points(self) -> Self:
        if self.points is not None and not self.is_range:
            raise ValueError(f"points is for ranges, not {self.kind}. Remove it")
        return self

    @property
    def kind(self) -> str:
        """The kind of the dimension, one of KINDS."""
        return next(name for name in KINDS if getattr(self, name) is not None)

    @property
    def is_range(self) -> bool:
        """Whether the dimension is a range of numbers."""
        return self.choice is None

    @property
    def bounds(self) -> tuple[float, float]:
        """Lower and upper end of a range. Not for `suggested`."""
        low, high = getattr(self, self.kind)
        return low, high

    @property
    def is_integer(self) -> bool:
        """Whether all values are integers."""
        return self.kind in ("integers", "log_integers")

    @property
    def is_logarithmic(self) -> bool:
        """Whether values are sampled by their logarithm."""
        return self.kind in _LOGARITHMIC


def _list_alternatives(value: object) -> list[Any]:
    """Accepts a single dimension in place of a list, and `suggested` in place of a mapping."""
    members = list(value) if isinstance(value, list | tuple) else [value]
    dimensions = [{"suggested": True} if member == "suggested" else member for member in members]
    for dimension in dimensions:
        if not isinstance(dimension, dict | DimensionConfig):
            raise ValueError(
                f"{dimension!r} is not a dimension. Write {{choice: {members}}}, or one of {', '.join(KINDS[1:])}"
            )
    return dimensions


Alternatives = Annotated[tuple[DimensionConfig, ...], Field(min_length=1), BeforeValidator(_list_alternatives)]
Space = Annotated[dict[str, Alternatives], BeforeValidator(_flatten_mapping)]
