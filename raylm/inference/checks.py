"""Checks that a planned model can run, without reading its weights."""

from collections.abc import Sequence

from raylm.config.inference import InferenceConfig
from raylm.data.templates.resolve import (
    PLAIN,
    load_chat_template,
    log_fallback_template,
    warn_about_unknown_variables,
)
from raylm.engines.call_reader import ReferenceCalls
from raylm.engines.lora_support import check_vllm_lora_support
from raylm.engines.precision import warn_if_harmful
from raylm.engines.speculative import make_speculation_options
from raylm.engines.vllm_engine import (
    check_cpu_head_sizes,
    check_cpu_kernels,
    check_hub_weights,
    check_vllm,
    load_engine_tokenizer,
    load_rope_overrides,
)
from raylm.errors import ModelError
from raylm.inference.backends.codec import TextCodec, locate_tokenizer_files
from raylm.models.files.download import parse_model_path
from raylm.models.files.folder import is_embedding_model
from raylm.models.files.opened import open_model
from raylm.models.lora.base_model import check_adapter_base, sample_base
from raylm.models.lora.files import (
    check_adapter_folder,
    check_cpu_lora_support,
    read_adapter,
)
from raylm.models.rope import check_lengths


def check_engine(config: InferenceConfig, *, generates: bool, is_here: bool) -> None:
    """Raises RaylmError if a model, its adapter or its template can't be used with these planned settings.

    Args:
        generates: False if the model is only scored.
        is_here: Whether it runs on this machine, whose packages and CPU then count.
    """
    model = open_model(config.model, config.revision)
    model.check()
    if is_embedding_model(model.fetch()):
        raise ModelError(config.model, "is an embedding model, which predicts no tokens.", "Use it with raylm serve.")
    warn_if_harmful(config.model, config.dtype, revision=config.revision)
    if config.adapter:
        adapter = parse_model_path(config.adapter)
        read_adapter(adapter, config.adapter)
        check_adapter_base(adapter, sample_base(config.model, config.revision), config.adapter)
    if config.load_in_4bit:
        _check_4bit(config, is_here=is_here)
    if not generates:
        return
    if model.has_score_head:
        raise ModelError(config.model, "is a reward model, so it can't generate text.", "Use it with raylm score.")
    if config.backend == "vllm":
        check_vllm_support(config, is_here=is_here)
        arguments = config.engine_arguments
        rope_overrides = load_rope_overrides(config.model, config.rope, arguments)
        check_lengths(config.model, config.max_model_len, arguments, rope_overrides)
        files = str(model.fetch())
        make_speculation_options(config.speculation, files, use_gpu=bool(config.use_gpu), engine=config.engine)
    check_template(config)


def check_vllm_support(config: InferenceConfig, *, is_here: bool) -> None:
    """Raises ModelError if vLLM is known to fail on a model or its adapter, such as a DoRA one."""
    model = open_model(config.model, config.revision)
    check_hub_weights(config.model, config.engine_arguments)
    if config.adapter:
        check_vllm_lora_support(config.model, config.engine_arguments)
        if not config.use_gpu:
            check_cpu_lora_support(config.model, config.revision)
        check_adapter_folder(config.adapter, str(model.fetch()))
    if is_here:
        check_vllm(config.model, config.revision)
        if not config.use_gpu:
            check_cpu_kernels(model)
    if not config.use_gpu:
        check_cpu_head_sizes(config.source)


def check_template(config: InferenceConfig) -> None:
    """Raises RaylmError if the chat template can't be used, and warns about variables that it lacks."""
    tokenizer = load_engine_tokenizer(locate_tokenizer_files(config), config.engine_arguments)
    template = (config.template, tokenizer, config.model, config.chat_template_kwargs)
    if config.template != PLAIN and load_chat_template(*template).is_fallback:
        log_fallback_template(config.model)
    warn_about_unknown_variables(*template)


def check_call_parser(config: InferenceConfig, references: Sequence[ReferenceCalls]) -> None:
    """Raises ModelError unless a planned model's parser reads back the reference calls as its template writes them.

    Without references, no parser is needed. A server parses its own calls.
    """
    if references and not config.is_server:
        TextCodec(config).call_reader.check(references)


def _check_4bit(config: InferenceConfig, *, is_here: bool) -> None:
    from raylm.models.load import load_model_config
    from raylm.models.nf4 import check_bitsandbytes

    if getattr(load_model_config(config.source), "quantization_config", None):
        raise ModelError(config.model, "is already quantized.", "Use the original model, or set load_in_4bit=false.")
    if is_here:
        check_bitsandbytes("load_in_4bit")
