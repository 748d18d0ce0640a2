"""Writes quantized models with compressed-tensors, as jobs/quantize.py does, but without calibration or downloads."""

from pathlib import Path

import torch
import transformers

from raylm.models.files.folder import copy_model_files

SCHEMES = {"int4": "W4A16", "int8": "W8A8", "fp8": "FP8_DYNAMIC"}
GROUP_SIZE = 32
LARGEST_CODES = {"int4": 7, "int8": 64, "fp8": 448}
"""CPUs without VNNI add two 8-bit products in 16 bits, which can overflow with weights above 64."""


@torch.no_grad()
def write_quantized(source: Path, target: Path, kind: str) -> Path:
    """Rounds the decoder's linear layers to one of SCHEMES, and returns `target`."""
    from compressed_tensors import ModelCompressor, QuantizationConfig
    from compressed_tensors.quantization import apply_quantization_config, preset_name_to_scheme

    (architecture,) = transformers.AutoConfig.from_pretrained(source).architectures
    model = getattr(transformers, architecture).from_pretrained(source)
    scheme = preset_name_to_scheme(SCHEMES[kind], ["Linear"])
    if kind == "int4":
        scheme.weights.group_size = GROUP_SIZE
    in_decoder = set(model.get_decoder().modules())
    ignore = [name for name, module in model.named_modules() if module not in in_decoder]
    apply_quantization_config(model, QuantizationConfig(config_groups={"group_0": scheme}, ignore=ignore))
    for layer in model.modules():
        if hasattr(layer, "weight_scale"):
            groups = layer.weight.unflatten(1, (layer.weight_scale.shape[1], -1))
            layer.weight_scale.copy_(groups.abs().amax(-1) / LARGEST_CODES[kind])
    compressor = ModelCompressor.from_pretrained_model(model)
    compressor.compress_model(model)
    target.mkdir()
    copy_model_files(source, target)
    model.save_pretrained(target)
    compressor.update_config(target)
    return target
