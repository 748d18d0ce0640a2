"""Loads a model and its adapter for inference with Transformers, on one GPU or on the CPU."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch

from raylm.cluster.gpus import list_avoided_gpus, read_visible_gpus
from raylm.config.inference import InferenceConfig
from raylm.config.score import ScoreConfig
from raylm.engines.precision import choose_inference_precision
from raylm.errors import ModelError
from raylm.models.experts.products import use_grouped_products
from raylm.models.experts.quantized import replace_with_nf4_experts
from raylm.models.files.opened import fetch_adapter
from raylm.models.files.weight_files import find_original_files, is_converted
from raylm.models.load import load_for_generation, read_stored_dtype
from raylm.models.lora.base_model import check_adapter_base, sample_base
from raylm.models.lora.load import attach_adapter
from raylm.models.nf4 import adopt_published_quantization, quantize_weights, replace_with_nf4_linears
from raylm.models.quantized_layers import decompress_layers
from raylm.models.structure import get_decoder_blocks
from raylm.utils.activity import track
from raylm.utils.cores import count_cores
from raylm.utils.device import check_gpu, has_usable_gpu
from raylm.utils.dtypes import DTYPES, has_native_bf16

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

logger = logging.getLogger(__name__)


def prepare_device(config: InferenceConfig | ScoreConfig) -> torch.device:
    """Returns the CPU or the first free GPU. Raises ClusterError if `use_gpu` is set but no GPU is usable."""
    torch.set_num_threads(min(torch.get_num_threads(), count_cores()))  # PyTorch ignores a container's quota
    if config.use_gpu is True:
        check_gpu(config.model, "To run on the CPU, set use_gpu=false.")
    if not (config.use_gpu and has_usable_gpu()):
        return torch.device("cpu")
    gpus = read_visible_gpus()
    if avoided := list_avoided_gpus(gpus, os.environ):
        torch.cuda.set_device(min(set(range(len(gpus))) - set(avoided)))
    return torch.device("cuda", torch.cuda.current_device())


def load_network(
    config: InferenceConfig, device: torch.device, tokenizer: "PreTrainedTokenizerBase"
) -> "PreTrainedModel | PeftModel":
    """Returns a model that's ready to generate. Raises ModelError if it can't be loaded or doesn't fit."""
    source = config.source
    if not find_original_files(source, download=False) and not is_converted(source):
        logger.info("downloading the weights of %s", source.path)
        find_original_files(source, download=True)  # with a progress bar, which loading hides
    dtype = DTYPES[choose_inference_precision([config], on_gpu=device.type == "cuda", has_bf16=has_native_bf16(device))]
    with explain_full_gpu(config):
        if config.load_in_4bit is not True:
            model = load_for_generation(source, device, dtype)
            if device.type == "cpu":
                decompress_layers(model, dtype)  # once, rather than for every token
            return adapt_and_quantize(model, config, tokenizer, device, dtype)
        stored_dtype = read_stored_dtype(source)  # keeps the files memory-mapped
        model = load_for_generation(source, torch.device("cpu"), stored_dtype)
        network = adapt_and_quantize(model, config, tokenizer, device, dtype)
        for name, weight in network.named_parameters():
            if weight.dtype == stored_dtype and not name.endswith(".scales"):
                weight.data = weight.data.to(dtype)
        return network


def adapt_and_quantize(
    model: "PreTrainedModel",
    config: InferenceConfig,
    tokenizer: "PreTrainedTokenizerBase",
    device: torch.device,
    dtype: torch.dtype,
) -> "PreTrainedModel | PeftModel":
    """Applies `adapter` and `load_in_4bit`. The latter moves the model to `device`, and gives it QLoRA's weights."""
    if config.load_in_4bit is True:
        adopt_published_quantization(model, config.source)
    base_weights = set(model.parameters())
    network = model
    if config.adapter:
        folder = fetch_adapter(config.adapter)
        # The plan can't check a Hub model that hasn't been downloaded.
        check_adapter_base(folder, sample_base(config.model, config.revision), config.adapter)
        network = attach_adapter(model, folder, tokenizer if (folder / "tokenizer_config.json").is_file() else None)
    if config.load_in_4bit is True:
        for weight in network.parameters():  # only frozen weights are quantized
            weight.requires_grad_(weight not in base_weights)
        del base_weights  # frees each original once it's quantized
        blocks = get_decoder_blocks(network)
        replace_with_nf4_linears(network, device, compute_dtype=dtype)
        replace_with_nf4_experts(blocks)
        use_grouped_products(network)
        for block in track(blocks, "quantizing"):
            quantize_weights(block, device)
        network.to(device)
    return network.requires_grad_(False).eval()


@contextmanager
def explain_full_gpu(config: InferenceConfig) -> Iterator[None]:
    """Turns an OOM while a model loads into a ModelError."""
    try:
        yield
    except torch.OutOfMemoryError:
        alternative = "use_gpu=false" if config.load_in_4bit is True else "load_in_4bit=true"
        remedy = f"Stop other programs on the GPU, or set {alternative}."
        raise ModelError(config.model, "doesn't fit in the GPU's free memory.", remedy) from None
