"""Measures which 16-bit precisions spoil a model. Pythia, for example, loses half a nat per token in bf16.

The model reads a few dozen tokens in fp32 and in bf16. The gap is the KL divergence between its two predictions: how
much bf16 raises the loss on text that the model predicts well. Comparing two losses gives the same number on average,
but needs thousands of tokens to be as certain.

The weights stay as they are, sharded or quantized. Each matrix is widened only while it's multiplied.
"""

import json
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from raylm.config.shared import ModelConfig
from raylm.errors import RunDirError, first_line
from raylm.models.experts.products import use_grouped_products
from raylm.models.files.weight_files import identify_files, resolve_weights_folder
from raylm.models.load import load_for_generation, read_stored_dtype
from raylm.models.precision import convert_weights, look_up_in_fp32
from raylm.models.quantized_layers import disable_input_quantization
from raylm.models.tokenizer import load_tokenizer
from raylm.storage.cache import Cache
from raylm.storage.files import get_user_cache
from raylm.utils.dtypes import DTYPES, get_matmul_dtype, has_native_bf16
from raylm.utils.keys import compute_key
from raylm.version import __version__

if TYPE_CHECKING:
    from transformers import PreTrainedModel

logger = logging.getLogger(__name__)

NUM_TOKENS = 64
MAX_GAP = 0.1
"""Nats per token. In bf16, SmolLM2 loses 0.001, GPT-2 0.01, and Pythia-160M 0.5."""
_MAX_TOKEN_GAP = 2.0
"""So that a single token can't rule out a precision."""
_CHUNK_ELEMENTS = 2**22
"""How much of a matrix is widened at once. A 70B model's whole output layer would take 4 GiB."""
_SAMPLE_TEXT = (
    "The library opens at nine on weekdays and closes at six. Visitors can borrow up to ten books at a time, and each "
    "loan lasts three weeks. Last year, the town added a reading room for children, a small garden and four computers. "
    "Since then, the number of visitors has almost doubled, and the staff are asking for longer opening hours."
)


def measure_unfit_precisions(
    model: "PreTrainedModel", input_ids: Tensor, name: str, *, agree: Callable[[float], float] = float
) -> tuple[str, ...] | None:
    """Returns the precisions whose gap exceeds MAX_GAP, or None if the model can't be measured. fp16 is only tried if
    bf16 is unfit.

    Args:
        model: A language model in evaluation mode, after `convert_weights` and `look_up_in_fp32`.
        input_ids: (1, tokens), on the device that it computes on.
        name: For messages.
        agree: Returns the same gap on all ranks, so that they make the same calls.
    """
    unfit = []
    try:
        exact = _predict(model, input_ids, "fp32")
        if not math.isfinite(agree(float(exact.exp().sum()))):  # no precision helps; the probe explains it
            return None
        for precision in ("bf16", "fp16"):
            gap = agree(_compute_gap(exact, _predict(model, input_ids, precision)))
            level = logging.DEBUG if gap <= MAX_GAP else logging.INFO
            logger.log(level, "%s raises the loss of %s by %.2g", precision, name, gap)
            if gap <= MAX_GAP:
                break
            unfit.append(precision)
    except Exception as error:  # a model's kernels or own code may work in only one precision
        logger.warning("Couldn't check whether bf16 suits %s: %s", name, first_line(error))
        return None
    return tuple(unfit)


def measure_model_files(config: ModelConfig) -> tuple[str, ...] | None:
    """Like `measure_unfit_precisions`, on a sample text, for a language model that isn't loaded. It runs on the CPU,
    from its memory-mapped files, and the result is cached."""
    folder = resolve_weights_folder(config)
    key = compute_key(identify_files(folder), config.rope)
    if (known := read_measurement(key)) is not None:
        return known
    model = load_for_generation(config, torch.device("cpu"), read_stored_dtype(config)).requires_grad_(False).eval()
    convert_weights(model, "bf16")
    look_up_in_fp32(model)
    use_grouped_products(model)
    tokenizer = load_tokenizer(folder, trust_remote_code=config.trust_remote_code)
    input_ids = torch.tensor([tokenizer.encode(_SAMPLE_TEXT, verbose=False)[:NUM_TOKENS]])
    unfit = measure_unfit_precisions(model, input_ids, config.path)
    store_measurement(key, unfit)
    return unfit


def read_measurement(key: str) -> tuple[str, ...] | None:
    """Returns the unfit precisions that this machine has stored under a key, or None."""
    with suppress(RunDirError):
        if stored := _open_cache().read(key):
            return tuple(json.loads(stored))
    return None


def store_measurement(key: str, unfit: tuple[str, ...] | None) -> None:
    """Caches a successful measurement, if the cache can be written."""
    if unfit is not None:
        with suppress(RunDirError, OSError):
            _open_cache().write(key, json.dumps(unfit).encode())


@contextmanager
def compute_in(precision: str, model: nn.Module, device: torch.device) -> Iterator[None]:
    """Like `autocast`, for a model that was loaded for any precision, on any device. It's only for short forward
    passes without gradients."""
    dtype = DTYPES[precision]
    is_native = precision == "bf16" and has_native_bf16(device)
    with ExitStack() as stack:
        # `torch.autocast` refuses fp32, and bf16 on older GPUs, but it restores these settings when it exits.
        stack.enter_context(torch.autocast(device.type, enabled=False, cache_enabled=False))
        torch.set_autocast_dtype(device.type, dtype)
        torch.set_autocast_enabled(device.type, True)
        stack.enter_context(nullcontext() if is_native else _Fp32Products())
        for layer in model.modules():
            if hasattr(layer, "quant_state"):  # in 16 bits, bitsandbytes would round the layer's bias for good
                stack.callback(setattr, layer, "compute_dtype", layer.compute_dtype)
                layer.compute_dtype = torch.float32
                stack.enter_context(layer.register_forward_hook(lambda *call: call[-1].to(dtype)))
        yield


def _predict(model: "PreTrainedModel", input_ids: Tensor, precision: str) -> Tensor:
    """Returns the log-probabilities after each token, (tokens, vocab_size)."""
    with torch.no_grad(), disable_input_quantization(model), compute_in(precision, model, input_ids.device):
        logits: Tensor = model(input_ids=input_ids, use_cache=False).logits[0]
    return logits.float().log_softmax(-1)


def _compute_gap(exact: Tensor, rounded: Tensor) -> float:
    if rounded.isnan().any():
        return math.inf
    terms = (exact.exp() * (exact - rounded)).where(exact.isfinite(), 0)  # some models mask unused tokens
    return float(terms.sum(-1).clamp(max=_MAX_TOKEN_GAP).mean())


def _open_cache() -> Cache:
    return Cache(str(get_user_cache("precisions")), __version__)


class _Fp32Products(TorchFunctionMode):
    """Computes linear layers in fp32, and rounds their operands and results as autocast does. 16-bit hardware gives the
    same results, and without it, 16-bit products are up to 25 times slower."""

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        if function is functional.linear and not kwargs:
            return _multiply(*args)
        if function is torch.addmm and not kwargs and args[0].ndim == 1:  # GPT-2's linear layers
            bias, inputs, weight = args
            return _multiply(inputs, weight.T, bias)
        return function(*args, **(kwargs or {}))


def _multiply(inputs: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    dtype = get_matmul_dtype(inputs)
    num_rows = math.ceil(_CHUNK_ELEMENTS / weight.shape[-1])
    with torch.autocast(inputs.device.type, enabled=False):
        widened = inputs.to(dtype).float()
        parts = [functional.linear(widened, rows.to(dtype).float()) for rows in weight.split(num_rows)]
        product = torch.cat(parts, dim=-1)
        return (product if bias is None else product + bias.to(dtype)).to(dtype)
