"""Fits a command's models to the memory that they'll run in."""

from collections.abc import Sequence

from raylm.cluster.hardware import Hardware
from raylm.config.inference import InferenceConfig
from raylm.engines.tensor_parallel import has_own_layout, plan_split
from raylm.models.files.folder import resolve_model_folder
from raylm.models.resolved import ResolvedModel


def fit_models(
    models: Sequence[ResolvedModel],
    configs: Sequence[InferenceConfig],
    hardware: Hardware,
    *,
    is_here: bool,
    can_split: bool,
) -> list[InferenceConfig]:
    """Returns each model's settings with a form, a precision and a number of GPUs that fit.

    Args:
        configs: The models' settings, with their files and `use_gpu` resolved. In a comparison, the new model is last.
        is_here: Whether they run on this machine.
        can_split: Whether vLLM's tensor parallelism is an option.
    """
    fitted = []
    for config in configs:
        engine = config.engine
        if config.use_gpu and can_split and not has_own_layout(engine):
            arguments = {**config.engine_arguments, "dtype": config.dtype, "max_model_len": config.max_model_len}
            folder = resolve_model_folder(config.model)
            engine = engine | plan_split(folder, arguments, hardware, num_replicas=config.num_replicas).arguments
        fitted.append(config.model_copy(update={"engine": engine, "load_in_4bit": config.load_in_4bit is True}))
    return fitted
