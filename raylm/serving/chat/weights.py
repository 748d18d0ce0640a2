"""Loads a chat's model, adapter and tokenizer into this process, on one GPU or on the CPU."""

import logging
from collections.abc import Mapping
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import torch
from transformers import CONFIG_MAPPING

from raylm.config.chat import ChatConfig
from raylm.config.shared import ModelConfig
from raylm.engines.installation import explain_missing_vllm
from raylm.engines.precision import SHORT_NAMES, choose_inference_precision, warn_if_change_is_lost
from raylm.errors import ModelError
from raylm.models.export.probe import PROBE_FILE
from raylm.models.files.dequantize import get_quantization, needs_conversion
from raylm.models.files.download import fetch_adapter
from raylm.models.files.folder import (
    fetch_model_files,
    has_score_head,
    is_embedding_model,
    read_config_json,
    read_json,
    resolve_commit,
    resolve_model_folder,
)
from raylm.models.files.generation_config import GENERATION_FILE, add_default_sampling, list_eos_token_ids
from raylm.models.files.weight_files import find_original_files, is_converted
from raylm.models.load import (
    build_meta_model,
    check_quantization,
    hide_transformers_warnings,
    load_for_generation,
    load_model_config,
)
from raylm.models.lora.base_model import check_adapter_base, sample_base
from raylm.models.lora.files import read_adapter
from raylm.models.lora.load import attach_adapter
from raylm.models.quantized_layers import COMPRESSED_TENSORS, decompress_layers
from raylm.models.tokenizer import load_processor, load_tokenizer
from raylm.utils.cores import count_cores
from raylm.utils.device import has_usable_gpu
from raylm.utils.dtypes import DTYPES

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel, ProcessorMixin

logger = logging.getLogger(__name__)


@hide_transformers_warnings()
def open_chat_model(config: ChatConfig) -> "LocalModel | None":
    """Returns a model whose weights load on first use, or None if it needs a server. Raises ModelError."""
    folder = resolve_model_folder(config.model)
    source = ModelConfig(
        path=folder,
        revision=resolve_commit(folder, config.engine.get("revision")),  # a commit's cached files need no requests
        trust_remote_code=config.engine.get("trust_remote_code", False),
        rope=config.rope,
    )
    if reason := explain_need_for_vllm(read_config_json(folder, source.revision), has_gpu=has_usable_gpu()):
        logger.info("%s %s, so it runs on a vLLM server", config.model, reason)
        return None
    return LocalModel(source, config)


def explain_need_for_vllm(config_json: Mapping[str, Any], *, has_gpu: bool) -> str:
    """Returns why a model should run on vLLM rather than Transformers, or an empty string. config_json: the model's."""
    if explain_missing_vllm():  # Transformers is the only chance, and says what it lacks
        return ""
    model_type = config_json.get("model_type")
    if model_type and model_type not in CONFIG_MAPPING and "auto_map" not in config_json:
        return "has an architecture that Transformers doesn't know"
    method = get_quantization(config_json).get("quant_method")
    if method is None:
        return ""
    is_readable = needs_conversion(config_json) or (method == COMPRESSED_TENSORS and find_spec("compressed_tensors"))
    # Transformers would dequantize the weights, and a GPU may have no room for that.
    return "is quantized" if has_gpu or not is_readable else ""


class LocalModel:
    """A language model and its tokenizer. Only the constructor's checks run until `network` is used."""

    def __init__(self, source: ModelConfig, config: ChatConfig) -> None:
        """Raises ModelError if the model or its adapter can't generate text."""
        self.source = source
        self.hf_config = load_model_config(source)
        self.device = torch.device("cuda" if has_usable_gpu() else "cpu")
        names = ("config.json", GENERATION_FILE, PROBE_FILE, "modules.json")
        self._small_files = fetch_model_files(names, source.path, source.revision)
        self._dtype = config.dtype
        check_quantization(self.hf_config, config.model)
        if has_score_head(self.hf_config.architectures):
            raise ModelError(config.model, "is a reward model, so it can't chat.", "Use it with raylm score.")
        if is_embedding_model(self._small_files):
            raise ModelError(config.model, "is an embedding model, so it can't chat.", "Use it with raylm serve.")
        self._adapter = None
        if config.adapter:
            self._adapter = fetch_adapter(config.adapter)
            read_adapter(self._adapter, config.adapter)
        self._uses_adapter_tokenizer = bool(self._adapter and (self._adapter / "tokenizer_config.json").is_file())
        self.tokenizer = load_tokenizer(
            str(self._adapter) if self._uses_adapter_tokenizer else source.path,
            revision=source.revision,
            trust_remote_code=source.trust_remote_code,
        )
        self.generation_defaults = read_json(Path(self._small_files, GENERATION_FILE))
        """The content of generation_config.json."""
        if self._adapter:
            inherited = add_default_sampling(self.generation_defaults)
            self.generation_defaults = read_json(self._adapter / GENERATION_FILE) or inherited
        self.is_unloaded = False

    def unload(self) -> None:
        """Frees the weights, even if a traceback or an unfinished stream still refers to the model."""
        self.is_unloaded = True
        if (network := vars(self).pop("network", None)) is not None:
            for tensor in (*network.parameters(), *network.buffers()):
                tensor.data = tensor.new_empty(0)

    @property
    def end_token_ids(self) -> set[int]:
        """The tokens that end a reply whatever the chat template."""
        configured = getattr(self.hf_config.get_text_config(), "eos_token_id", None)
        ids = list_eos_token_ids(self.generation_defaults.get("eos_token_id", configured))
        return {*ids, *list_eos_token_ids(self.tokenizer.eos_token_id)}

    @cached_property
    @hide_transformers_warnings()
    def processor(self) -> "ProcessorMixin":
        """The processor of a vision-language model."""
        source = self.source
        processor = load_processor(source.path, revision=source.revision, trust_remote_code=source.trust_remote_code)
        if self._uses_adapter_tokenizer:
            processor.tokenizer = self.tokenizer
        return processor

    @cached_property
    @hide_transformers_warnings()
    def network(self) -> "PreTrainedModel | PeftModel":
        """The model with its weights and adapter. Raises ModelError."""
        torch.set_num_threads(min(torch.get_num_threads(), count_cores()))  # PyTorch ignores a container's quota
        if not find_original_files(self.source, download=False) and not is_converted(self.source):
            logger.info("downloading the weights of %s", self.source.path)
            find_original_files(self.source, download=True)  # with a progress bar, which loading hides
        if self._adapter:
            check_adapter_base(self._adapter, sample_base(self.source.path, self.source.revision), str(self._adapter))
        dtype = DTYPES[self._choose_precision()]
        if self.device.type == "cpu":
            self._check_host_memory(dtype)
        try:
            model = load_for_generation(self.source, self.device, dtype)
        except torch.OutOfMemoryError:
            remedy = "Set engine.tensor_parallel_size=N to spread it over several GPUs, or use a quantized export."
            raise ModelError(self.source.path, "does not fit in one GPU's free memory.", remedy) from None
        if self.device.type == "cpu":
            decompress_layers(model, dtype)  # once, rather than for every token
        if self._adapter is None:
            return model
        return attach_adapter(model, self._adapter, self.tokenizer if self._uses_adapter_tokenizer else None).eval()

    def _check_host_memory(self, dtype: torch.dtype) -> None:
        """Raises ModelError where the kernel's OOM killer would otherwise end the process."""
        num_bytes = build_meta_model(self.source, self.hf_config).num_parameters() * dtype.itemsize
        available = psutil.virtual_memory().available
        if num_bytes > available:
            problem = f"needs {num_bytes / 2**30:.1f} GiB of memory, but only {available / 2**30:.1f} GiB is free."
            halve = "Set dtype=bfloat16 to halve that, or set" if dtype == torch.float32 else "Set"
            raise ModelError(self.source.path, problem, f"{halve} cluster_address to run it on a Ray cluster.")

    def _choose_precision(self) -> str:
        if self._dtype == "auto":
            choices = [
                choose_inference_precision("auto", str(folder), self.hf_config, self.device)
                for folder in filter(None, (self._small_files, self._adapter))
            ]
            return max(choices, key=["bf16", "fp16", "fp32"].index)
        warn_if_change_is_lost(self._small_files, self._dtype, use_gpu=self.device.type == "cuda")
        return SHORT_NAMES[self._dtype]
