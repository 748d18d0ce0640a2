"""Checks that the optimizer is compatible with a run's other settings."""

from typing import NoReturn

from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.optim.registry import get_optimizer_spec, supports_strategy


def check_optimizer_use(config: TrainConfig) -> None:
    """Raises ConfigError if the optimizer does not support the strategy, method, schedule, objective or weight
    averaging."""
    name = config.optimizer.name
    schedule = config.schedule_name
    spec = get_optimizer_spec(name)
    method = config.training.method

    def refuse(setting: str, remedy: str = "Set optimizer=adamw.") -> NoReturn:
        raise ConfigError("optimizer.name", f"{name} can't be combined with {setting}.", remedy)

    if not supports_strategy(name, config.strategy):
        remedy = "Set training.strategy to single, ddp or fsdp, or find another optimizer with `raylm optim list`."
        refuse(f"strategy={config.strategy}, which gives no access to its averaged weights", remedy)
    if spec.from_full_weight and config.fsdp.shard_size:
        refuse("fsdp.shard_size: it gathers full matrices from all ranks", "Set fsdp.shard_size=null, or use adamw.")
    if "rank" in spec.options and config.method.adapter and config.optimizer.learning_rate == "auto":
        refuse("LoRA's default learning rate: it's a low-rank alternative to adapters", "Set method=full.")
    if spec.averages and config.method.rotates_blocks:
        refuse(f"method={method}, which discards frozen blocks' averages")
    if spec.averages and config.training.ema_decay:
        refuse("training.ema_decay: it already averages weights", "Remove ema_decay.")
    if spec.averages and schedule != "constant":
        remedy = "Set schedule=constant. You can still use schedule.warmup_ratio."
        refuse(f"schedule={schedule}: averaging replaces learning rate decay", remedy)
    if spec.estimates_curvature and config.objective.name != "sft":
        refuse(f"objective={config.objective.name}: it estimates curvature from the next-token loss")
    if spec.paged and config.method.rotates_blocks:
        remedy = f"Set optimizer={name.removeprefix('paged_')}."
        refuse(f"method={method}: bitsandbytes never frees frozen blocks' paged memory", remedy)
    if spec.estimates_curvature and config.method.rotates_blocks:
        hessian_interval = int({**spec.options, **config.optimizer.options}["hessian_interval_steps"])
        interval = config.lisa.interval_steps
        if interval % hessian_interval:
            problem = f"{interval} is not a multiple of {name}'s hessian_interval_steps={hessian_interval}"
            raise ConfigError("lisa.interval_steps", f"{problem}: blocks would start without an estimate.")
