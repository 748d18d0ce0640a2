"""Checks `image_processor` options by trying them, since Transformers ignores many options without a warning."""

from collections.abc import Mapping
from copy import copy, deepcopy
from typing import TYPE_CHECKING, Any

from raylm.config.shared import ModelConfig
from raylm.errors import ConfigError, first_line
from raylm.models.files.opened import locate_model, open_model
from raylm.models.tokenizer import get_placeholder_token, load_processor, read_image_settings

if TYPE_CHECKING:
    from torch import Tensor
    from transformers import ProcessorMixin

_SMALL_SIZES = ((30, 20), (600, 900))
_SIZES = (*_SMALL_SIZES, (5000, 3500))
"""Width and height. The last image exceeds Qwen-VL's default limit, and is only tried if the others show no effect."""


def check_image_options(config: ModelConfig, setting: str = "model.image_processor") -> None:
    """Raises ConfigError for an option that's unknown, invalid or ignored. Repeating the model's own value is fine."""
    options = config.image_processor
    if not options:
        return
    folder = locate_model(config.path, needs_weights=False)
    processor = None
    if open_model(folder, config.revision).has_vision_tower:
        processor = load_processor(folder, revision=config.revision, trust_remote_code=config.trust_remote_code)
    if processor is None or not hasattr(processor, "image_processor"):
        raise ConfigError(setting, f"is set, but {config.path} has no image processor.", "Remove it.")
    known = processor.image_processor.valid_kwargs.__annotations__
    if unknown := sorted(options.keys() - known.keys()):
        remedy = f"Use one of: {', '.join(sorted(known))}."
        raise ConfigError(f"{setting}.{unknown[0]}", "isn't an option of this model's image processor.", remedy)
    stored = read_image_settings(folder, config.revision)
    probe = _ImageProbe(processor, stored, setting)
    widths = probe.measure_widths({})
    if probe.measure_widths(options) != widths and len(widths) == 1:
        problem = "changes the size of the tiles or patches, which the vision tower can't accept."
        raise ConfigError(setting, problem, "Limit their number instead (docs/vision.md#image-resolution).")
    current = processor.image_processor.to_dict() | stored
    for name, value in options.items():
        others = {key: options[key] for key in options if key != name}
        if value == current.get(name) or probe.differs(options, others):
            continue
        if not (others and probe.differs({name: value}, {})):  # two options may achieve the same thing
            raise ConfigError(f"{setting}.{name}", "has no effect on this model's images.", "Remove it.")


class _ImageProbe:
    """Runs a processor on test images, with options on top of its `stored` settings."""

    def __init__(self, processor: "ProcessorMixin", stored: Mapping[str, Any], setting: str) -> None:
        self._processor = processor
        self._stored = stored
        self._setting = setting

    def measure_widths(self, options: Mapping[str, Any]) -> set[int]:
        """Returns the widths of the vision tower's inputs. There's only one if it takes fixed-size tiles or patches."""
        return {self._compute_pixels(options, size).shape[-1] for size in _SMALL_SIZES}

    def differs(self, first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
        """Returns whether two sets of options give the model different pixels."""
        return any(not self._compute_pixels(first, size).equal(self._compute_pixels(second, size)) for size in _SIZES)

    def _compute_pixels(self, options: Mapping[str, Any], size: tuple[int, int]) -> "Tensor":
        from PIL import Image

        image = Image.radial_gradient("L").resize(size).convert("RGB")
        processor = copy(self._processor)
        try:
            processor.image_processor = processor.image_processor.from_dict(deepcopy({**self._stored, **options}))
            inputs = processor(text=[get_placeholder_token(processor)], images=[[image]], return_tensors="pt")
        except Exception as error:  # each processor fails in its own way
            problem = f"the image processor fails with {options}: {first_line(error)}"
            raise ConfigError(self._setting, problem, "Compare with the model's preprocessor_config.json.") from None
        pixels: Tensor = inputs["pixel_values"]
        return pixels
