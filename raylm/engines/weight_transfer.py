"""Replaces the weights of a running AsyncLLM through vLLM's weight transfer, whose request classes it does not export.

The backend that reads the weights in vLLM's workers is in rollouts/weight_sync.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raylm.engines.vllm_types import AsyncLLM


async def init_weight_transfer(engine: "AsyncLLM", init_info: dict[str, str]) -> None:
    """Initializes each worker's transfer backend with `init_info`. Call it once, before the first update."""
    from vllm.distributed.weight_transfer.base import WeightTransferInitRequest

    await engine.init_weight_transfer_engine(WeightTransferInitRequest(init_info))


async def transfer_weights(engine: "AsyncLLM", update_info: dict[str, str], *, version: str) -> None:
    """Pauses generation, replaces the weights and resumes. Running requests continue with the new weights.

    Args:
        update_info: The backend's arguments.
        version: Reported in `weight_versions` for the tokens that these weights sample.
    """
    from vllm.distributed.weight_transfer.base import WeightTransferUpdateRequest

    await engine.pause_generation(mode="keep")
    await engine.start_weight_update()
    await engine.update_weights(WeightTransferUpdateRequest(update_info))
    await engine.finish_weight_update(version)
    await engine.resume_generation()
