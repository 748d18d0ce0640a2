"""A sweep's search space: the values each hyperparameter can take.

Ray Tune distributions such as `tune.loguniform` are translated during validation, so a sweep can be stored as YAML and
resumed from the command line. Sampling still uses Tune's own distributions.
"""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, TypeGuard

from pydantic import AfterValidator, BeforeValidator, Field, JsonValue, model_validator
from pydantic_core import to_jsonable_python

from raylm.config.base import BaseConfig, ValueT, collect_types, name_objects
from raylm.config.names import find_field, flatten_sections, qualify_name
from raylm.config.train import TrainConfig

if TYPE_CHECKING:
    from ray.tune.search.sample import Domain

KINDS = ("choice", "uniform", "loguniform", "integers", "log_integers", "suggested")
"""Kinds of dimensions. Each dimension has exactly one."""
MAX_GRID = 100_000
"""The most combinations that a grid can have, and so the most values that a dimension can list."""
_LOGARITHMIC = ("loguniform", "log_integers")
_TUNE_KINDS = {
    ("Float", "Uniform"): "uniform",
    ("Float", "LogUniform"): "loguniform",
    ("Integer", "Uniform"): "integers",
    ("Integer", "LogUniform"): "log_integers",
    ("Categorical", "Uniform"): "choice",
}
"""Domain and sampler of a distribution of Ray Tune -> the kind of dimension."""
_USE_CONDITIONS = "For values that depend on other settings, list alternatives with `when` (docs/sweeps.md)"


def list_tune_classes(value: object) -> set[str]:
    """Returns the names of the Ray Tune classes that a value is an instance of, without importing Ray."""
    return {base.__name__ for base in type(value).__mro__ if base.__module__.startswith("ray.tune.")}


def contains_distribution(value: object) -> bool:
    """Returns whether a value is or contains a Ray Tune distribution or `grid_search`."""
    if isinstance(value, dict):
        return "grid_search" in value or any(map(contains_distribution, value.values()))
    if isinstance(value, list | tuple):
        return any(map(contains_distribution, value))
    return "Domain" in list_tune_classes(value)


def flag_grid_searches(space: object) -> list[bool]:
    """Returns, for each entry of a search space that hasn't been validated yet, whether it's a `tune.grid_search`."""
    if not isinstance(space, dict):
        return [False]
    flags = []
    for key, value in space.items():
        flags += [True] if str(key).endswith("grid_search") else flag_grid_searches(value)
    return flags


def convert_to_builtins(value: Any) -> Any:
    """Converts tuples, ranges and arrays to lists, and NumPy numbers to Python numbers, as a JSON round trip would."""
    if type(value).__module__ == "numpy" and hasattr(value, "tolist"):
        return value.tolist()
    if isinstance(value, list | tuple | range):
        return [convert_to_builtins(item) for item in value]
    if isinstance(value, dict):
        return {key: convert_to_builtins(item) for key, item in value.items()}
    return value


def _check_range(value: ValueT) -> ValueT:
    if not isinstance(value, list | tuple) or len(value) != 2:
        raise ValueError(f"needs [low, high], not {value!r}")
    return value


def _check_list(value: object) -> list[Any] | None:
    if isinstance(value, list | tuple | range) and len(value) > MAX_GRID:
        raise ValueError(f"has more than {MAX_GRID:,} values. Use a range, such as `integers`, with search.name=random")
    values = convert_to_builtins(value)
    if contains_distribution(values):
        raise ValueError(f"cannot contain Ray Tune distributions. {_USE_CONDITIONS}")
    if values is not None and not isinstance(values, list):
        raise ValueError(f"needs a list, not a {type(value).__name__}")
    return values


Range = Annotated[tuple[float, float], BeforeValidator(_check_range)]
IntegerRange = Annotated[tuple[int, int], BeforeValidator(_check_range)]
Values = Annotated[tuple[Any, ...] | None, BeforeValidator(_check_list), AfterValidator(name_objects)]


def flatten_overrides(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns training settings by their full dotted keys."""
    flat: dict[str, Any] = {}
    for name, value in settings.items():
        flat |= flatten_sections(TrainConfig, {qualify_name(TrainConfig, str(name), value): value})
    return flat


def _flatten_mapping(value: ValueT) -> ValueT | dict[str, Any]:
    """Leaves other values to pydantic, which refuses them."""
    return flatten_overrides(value) if isinstance(value, dict) else value


DottedSettings = Annotated[dict[str, Any], BeforeValidator(_flatten_mapping), AfterValidator(name_objects)]


class DimensionConfig(BaseConfig):
    """The values of one setting. Set exactly one of choice, uniform, loguniform, integers, log_integers and
    suggested."""

    choice: Values = None
    """List of values to choose from. A grid search tries all of them."""
    uniform: Range | None = None
    """[low, high]: uniform distribution."""
    loguniform: Range | None = None
    """[low, high]: log-uniform distribution."""
    integers: IntegerRange | None = None
    """[low, high]: uniform over integers, both ends included."""
    log_integers: IntegerRange | None = None
    """[low, high]: log-uniform over integers, both ends included."""
    suggested: Literal[True] | None = None
    """Use a range centered on each trial's `auto` learning rate. Only for `optimizer.learning_rate`."""
    multiple_of: Annotated[float, Field(gt=0)] | None = None
    """Use only multiples of this number. The range's ends must be multiples too."""
    points: Annotated[int, Field(ge=2, le=MAX_GRID)] | None = None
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
                raise ValueError(f"{self.kind}: the lower bound {low:g} is not below the upper bound {high:g}")
            if self.kind in _LOGARITHMIC and low <= 0:
                raise ValueError(f"{self.kind} needs a lower bound above 0, not {low:g}. Raise it, or use uniform")
        return self

    @model_validator(mode="after")
    def check_values(self) -> Self:
        if self.choice == ():
            raise ValueError(f"{self.kind} has no values. Add some, or remove the key")
        seen: dict[object, list[object]] = {}
        for value in self.choice or ():
            similar = seen.setdefault((type(value), value if isinstance(value, str | int | float) else None), [])
            if value in similar:
                raise ValueError(f"{self.kind}: {value!r} is listed twice. Remove one of them")
            similar.append(value)
        return self

    @model_validator(mode="after")
    def check_multiples(self) -> Self:
        if self.multiple_of is None:
            return self
        if self.choice is not None or self.suggested:
            raise ValueError(f"multiple_of doesn't apply to {self.kind}. Remove it")
        if self.is_integer and not self.multiple_of.is_integer():
            raise ValueError(f"{self.kind} needs an integer as multiple_of, not {self.multiple_of:g}")
        for end in self.bounds:
            if not math.isclose(end, self.quantize(end)):
                raise ValueError(f"{self.kind}: {end:g} is not a multiple of {self.multiple_of:g}. Change one of them")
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
    def has_several_values(self) -> bool:
        """Whether there's anything to search."""
        return self.choice is None or len(self.choice) > 1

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
        """Whether values are sampled on a log scale."""
        return self.kind in _LOGARITHMIC

    def contains(self, value: JsonValue) -> bool:
        """Returns whether a search could choose this value. Not for `suggested`."""
        if self.choice is not None:
            return value in to_jsonable_python(self.choice)
        low, high = self.bounds
        return isinstance(value, int | float) and low <= value <= high and self.quantize(value) == value

    def quantize(self, value: float) -> float | int:
        """Returns the nearest value that `multiple_of` and the kind allow."""
        if self.multiple_of:
            value = float(f"{round(value / self.multiple_of) * self.multiple_of:.12g}")  # 0.3, not 0.30000000000000004
        return round(value) if self.is_integer else value


def build_distribution(dimension: DimensionConfig) -> "Domain":
    """Returns Ray Tune's distribution for a dimension, which must not be `suggested`."""
    from ray.tune.search.sample import Categorical, Float, Integer

    if dimension.choice:
        return Categorical(dimension.choice).uniform()
    unit = dimension.multiple_of
    low, high = dimension.bounds
    numbers: Float | Integer = Float(low, high)
    if dimension.is_integer:
        unit = int(unit) if unit and unit > 1 else None
        numbers = Integer(low, high if unit else high + 1)  # Tune includes the upper end only for multiples
    domain = numbers.loguniform() if dimension.is_logarithmic else numbers.uniform()
    return domain.quantized(unit) if unit else domain


def _translate_distribution(domain: "Domain") -> dict[str, Any]:
    """Returns the dimension that samples from the same distribution as Ray Tune."""
    from ray.tune.search import sample

    sampler = domain.get_sampler()
    multiple_of = None
    if isinstance(sampler, sample.Quantized):
        multiple_of = sampler.q
        sampler = sampler.sampler
    kind = _TUNE_KINDS.get((type(domain).__name__, str(sampler)))
    if kind is None or type(sampler).__module__ != sample.__name__:
        raise ValueError(
            "tune.sample_from and normal or custom distributions are not supported, because a sweep checks its space's "
            f"bounds before it starts. Use tune.choice or a range. {_USE_CONDITIONS}"
        )
    if isinstance(domain, sample.Categorical):
        return {kind: domain.categories}
    assert isinstance(domain, sample.Float | sample.Integer)
    ends = [domain.lower, domain.upper]
    if isinstance(domain, sample.Integer) and multiple_of in (None, 1):
        ends = [domain.lower, domain.upper - 1]
    elif isinstance(domain, sample.Integer):  # Tune includes the upper end only here
        ends = [math.ceil(domain.lower / multiple_of) * multiple_of, domain.upper // multiple_of * multiple_of]
    low, high = convert_to_builtins(ends)
    if low > high:
        raise ValueError(f"the distribution between {domain.lower:g} and {domain.upper:g} has no values. Widen it")
    if low == high:
        return {"choice": [low]}
    if multiple_of is None:
        return {kind: [low, high]}
    return {kind: [low, high], "multiple_of": float(multiple_of)}


def _list_alternatives(value: Any) -> list[Any]:
    """Accepts a single dimension in place of a list, and `suggested`, a list of values or a distribution of Ray Tune in
    place of a mapping."""
    if "Domain" in list_tune_classes(value):
        return [_translate_distribution(value)]
    members = list(value) if isinstance(value, list | tuple) else [value]
    if any(contains_distribution(member) for member in members if not isinstance(member, dict)):
        raise ValueError(
            "a list cannot contain Ray Tune distributions. Use a single distribution, such as a tune.choice of lists"
        )
    if _lists_values(value):
        return [{"choice": members}]
    dimensions = [{"suggested": True} if member == "suggested" else member for member in members]
    for dimension in dimensions:
        if not isinstance(dimension, dict | DimensionConfig):
            raise ValueError(
                f"{dimension!r} is not a dimension. Write {{choice: {members}}}, or one of {', '.join(KINDS[1:])}"
            )
    return dimensions


def _lists_values(value: object) -> TypeGuard[list[Any]]:
    """Tells the values to try from a list of alternative dimensions."""
    if not isinstance(value, list):
        return False
    return not any(isinstance(item, dict | DimensionConfig) or item == "suggested" for item in value)


def may_be_list(key: str) -> bool:
    """Returns whether a list can be a training setting's value, as with `lora.target_modules`."""
    field = find_field(TrainConfig, key) or find_field(TrainConfig, key.rpartition(".")[0])  # or a mapping's entry
    return bool(field and collect_types(field.annotation) & {list, tuple, Any})


def _check_unambiguous(key: str, values: list[Any]) -> None:
    """Raises ValueError if the values to try could also be meant as one value."""
    if may_be_list(key) and values and not any(isinstance(item, list) for item in values):
        raise ValueError(f"{key} may be a list. To try each item, write {{choice: {values}}}. To use all, [{values}]")


def _find_first_choice(dimension: object) -> object:
    """Returns a value of a dimension that lists them, which shows whether `optimizer` means a section or its name."""
    if _lists_values(dimension):
        return next(iter(dimension), None)
    if isinstance(dimension, list):  # alternatives
        dimension = dimension[0]
    choices = getattr(dimension, "categories", None)
    if isinstance(dimension, dict):
        choices = dimension.get("choice", dimension.get("grid_search"))
    return next(iter(choices), None) if isinstance(choices, list | tuple) else choices


def _flatten_space(space: ValueT) -> ValueT | dict[str, Any]:
    """Returns the space by dotted key. As in Ray Tune, a distribution can also be an item of a mapping, such as
    `optimizer.kwargs`, and a `tune.grid_search`, which becomes a `choice`, can list whole sections."""
    if not isinstance(space, dict):
        return space
    flat: dict[str, Any] = {}
    entries = convert_to_builtins(space).items()
    named = {qualify_name(TrainConfig, str(name), _find_first_choice(value)): value for name, value in entries}
    for key, value in flatten_sections(TrainConfig, named).items():
        if _lists_values(value):
            _check_unambiguous(key, value)
        if key.endswith(".grid_search"):
            flat[key.removesuffix(".grid_search")] = {"choice": value}
        elif isinstance(value, dict) and value.keys() == {"grid_search"}:
            flat[key] = {"choice": value["grid_search"]}
        elif isinstance(value, dict) and value.keys().isdisjoint(KINDS) and contains_distribution(value):
            flat |= _flatten_space({f"{key}.{name}": item for name, item in value.items()})
        else:
            flat[key] = value
    return flat


Alternatives = Annotated[tuple[DimensionConfig, ...], Field(min_length=1), BeforeValidator(_list_alternatives)]
Space = Annotated[dict[str, Alternatives], BeforeValidator(_flatten_space)]
