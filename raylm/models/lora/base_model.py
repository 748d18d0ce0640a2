"""Records a few values from each weight of an adapter's base model, and refuses models that are known to differ.

Values match if rounding to 16 bits explains their difference, so a copy may have any dtype. Even a gentle fine-tune
fails this test, because weights near zero have almost no rounding error.
"""

from dataclasses import dataclass

from raylm.errors import ModelError
from raylm.models.files.export_record import find_record
from raylm.models.files.folder import read_json
from raylm.models.files.opened import locate_model, open_model
from raylm.models.files.weight_sample import sample_weights
from raylm.storage.endpoints import explain_unnamed, is_named
from raylm.storage.filesystem import format_path, get_scheme
from raylm.storage.paths import AnyPath, parse_path
from raylm.stored.reader import Stored

_BASE_WEIGHTS = Stored("base weights", dict[str, list[float]])
BASE_FILE = "base_weights.json"
_NUM_VALUES = 32
_RELATIVE_ERROR = 2**-8 + 2**-10  # rounding to bf16 and to fp16
_ABSOLUTE_ERROR = 2**-24  # fp16's smallest number


@dataclass(frozen=True, slots=True)
class BaseSample:
    """Identifies a model by its content. `run_started` identifies the run that exported it, if any."""

    model: str
    weights: dict[str, list[float]]
    run_started: float | None


def sample_base(model: str, revision: str | None = None) -> BaseSample:
    """Returns a model's sample. It has no weights if they're quantized, or on the Hub and not downloaded yet."""
    from raylm.models.files.dequantize import get_quantization  # imports PyTorch

    if not model:  # it was built in memory
        return BaseSample(model, {}, None)
    files = open_model(model, revision)
    files.check(needs_weights=False)
    # Quantizers also rescale the weights that they leave in floating point, so none can be compared.
    rows = {} if get_quantization(files.config) else sample_weights(files)
    started = find_record(files.fetch()).started
    return BaseSample(model, {name: row.decode(_NUM_VALUES) for name, row in rows.items()}, started)


def check_named_base(adapter: str, base: str, remedy: str) -> None:
    """Raises ModelError if an adapter's base isn't safe to open, or is a folder on its author's machine."""
    if not is_named(base, adapter):
        raise ModelError(format_path(adapter), explain_unnamed(base)[0], remedy)
    if not (get_scheme(base) or parse_path(base).is_dir()):
        try:
            locate_model(base)
        except ModelError:
            problem = f"names {base} as its base model, but there is no such folder."
            raise ModelError(format_path(adapter), problem, remedy) from None


def check_adapter_base(adapter: AnyPath, base: BaseSample, where: str) -> None:
    """Raises ModelError if the adapter in a folder is known to belong on another model."""
    if base.run_started and base.run_started == find_record(adapter).started:
        remedy = "Use that model alone, or the adapter with the run's base model."
        raise ModelError(where, f"is already merged into {base.model}.", remedy)
    for name, recorded in _BASE_WEIGHTS.parse(read_json(adapter / BASE_FILE)).items():
        pairs = zip(recorded, base.weights.get(name, ()), strict=False)
        if any(abs(old - new) > _RELATIVE_ERROR * abs(old) + _ABSOLUTE_ERROR for old, new in pairs):
            original = read_json(adapter / "adapter_config.json").get("base_model_name_or_path")
            problem = f"was trained on a model other than {base.model}: {name} differs."
            anyway = f"To apply it anyway, make a copy and delete the adapter's {BASE_FILE} there."
            raise ModelError(where, problem, f"Use {original} as it was during training. {anyway}")
