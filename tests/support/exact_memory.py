"""The reference for the planner's estimate: a trace of the whole micro-batch, as the configured strategy runs it."""

from raylm.config.train import TrainConfig
from raylm.models.structure import get_decoder_blocks
from raylm.trainer.methods.base import load_method
from raylm.training.data.workload import MicroBatchShape
from raylm.training.planning.estimator import load_estimator
from raylm.training.planning.memory import Memory, estimate_memory
from raylm.training.planning.trace import trace_micro_batch


def trace_memory(config: TrainConfig, shape: MicroBatchShape, *, precision: str, accumulated: bool) -> Memory:
    """Returns a rank's memory on a GPU."""
    module = load_estimator(config, precision).module
    load_method(config).freeze_for_planning(module, precision)
    is_fsdp = config.strategy == "fsdp"
    scatters = is_fsdp or (config.strategy == "deepspeed" and config.deepspeed.stage > 1)
    block_weights = [weight for block in get_decoder_blocks(module.model) for weight in block.parameters()]
    traced = trace_micro_batch(
        module,
        shape,
        precision=precision,
        accumulated=accumulated or config.strategy == "ddp",  # DDP's buckets stay allocated between steps
        scattered=block_weights if scatters else (),
        converted=is_fsdp and precision != "fp32" and not config.method.merges,
    )
    return estimate_memory(config, module, traced, precision=precision, on_gpu=True, accumulated=accumulated)
